"""Sets up and tears down cluster volumes on this node, as directed by ``core.volumes``.

Files in ``<state-dir>/worker/cluster-volumes``: ``<id>/volume.json`` records the volume before any driver call and
never contains secrets. ``<id>/staged`` and ``<id>/published`` are the drivers' staging and target paths.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import shutil
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import msgspec

from swarmbus.agent.core.volumes import RunSetupOrTeardown, SetupOrTeardown, VolumeStateMachine
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.messages.session import AssignedVolume, Assignments
from swarmbus.kit.model.ids import VolumeId
from swarmbus.kit.model.storage.volumes import VolumeDriverNode
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.drivers.volume_driver import VolumeDriverRegistry, VolumeDriverRequest
from swarmbus.kit.runtime.files import make_directory, write_atomic
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier, wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner

CONCURRENT_STEPS_MAX = 4


class ClusterVolumeMounter:
    def __init__(
        self,
        *,
        clock: Clock,
        owner: TaskOwner,
        programs: VolumeDriverRegistry,
        directory: Path,
        node_id: str,
        used: Callable[[], Collection[VolumeId]],
        secrets: Callable[[], Mapping[str, bytes]],
    ) -> None:
        """``used`` returns the volumes that local tasks use, and ``secrets`` returns the secrets delivered to the node."""
        self._clock = clock
        self._owner = owner
        self._programs = programs
        self._directory = directory
        self._node_id = node_id
        self._used = used
        self._secrets = secrets
        self._log = Log("volumes")
        self.machine = VolumeStateMachine()
        self._wake = asyncio.Event()
        self._step_slots = asyncio.Semaphore(CONCURRENT_STEPS_MAX)
        self._has_full_set = False
        self.drivers: tuple[VolumeDriverNode, ...] = ()
        """The drivers that responded at the last refresh."""
        self.changed = ChangeNotifier()
        """Notifies waiters when a volume's teardown must be reported to the dispatcher."""

    def load_recorded_volumes(self) -> None:
        """Load the volumes that a previous agent recorded."""
        recorded = []
        for file in sorted(self._directory.glob("*/volume.json")):
            with contextlib.suppress(OSError, msgspec.MsgspecError):
                recorded.append(msgspec.json.decode(file.read_bytes(), type=AssignedVolume))
        self.machine.restore_recorded_volumes(recorded)

    async def refresh_drivers(self) -> None:
        """Query every volume driver's info."""
        found: list[VolumeDriverNode] = []
        for name in self._programs.names():
            try:
                info = await self._programs.find(name).info()
            except SwarmError as error:
                self._log.warning("volume driver unavailable", driver=name, reason=str(error))
                continue
            found.append(
                VolumeDriverNode(name=name, node_id=info.node_id, volumes_max=info.volumes_max, topology=info.topology)
            )
        self.drivers = tuple(found)

    def apply(self, message: Assignments) -> None:
        self._has_full_set = self._has_full_set or message.full
        self.machine.assign(full=message.full, given=message.volumes, removed=message.removed_volumes)
        self.notify_tasks_changed()

    def notify_tasks_changed(self) -> None:
        """Signal that tasks were added or removed."""
        self._wake.set()
        if self.machine.get_pending_unpublish_reports():
            self.changed.notify_all()

    async def run(self) -> None:
        while True:
            self._wake.clear()
            if self._has_full_set:
                for action in self.machine.start_due_steps(self._clock.monotonic(), self._used()):
                    self._owner.spawn(f"volume {action.volume.id}", self._run_setup_or_teardown(action))
            if self.machine.get_pending_unpublish_reports():
                self.changed.notify_all()
            deadline = self.machine.deadline()
            await wait_at_most(None if deadline is None else max(0.0, deadline - self._clock.monotonic()), self._wake)

    # -- volume setup and teardown steps

    async def _run_setup_or_teardown(self, action: RunSetupOrTeardown) -> None:
        try:
            async with self._step_slots:
                path = await (
                    self._stage_and_publish(action.volume)
                    if action.step is SetupOrTeardown.UP
                    else self._unpublish_and_unstage(action.volume)
                )
        except (SwarmError, OSError) as error:
            self._log.warning(
                "volume driver operation failed", volume=action.volume.id, step=action.step.value, reason=str(error)
            )
            self.machine.on_step_failed(action.volume.id, self._clock.monotonic())
        else:
            self._log.info(
                "volume driver operation completed", volume=action.volume.id, step=action.step.value, path=path
            )
            self.machine.on_step_succeeded(action.volume.id, action.step, path)
        self.notify_tasks_changed()

    async def _stage_and_publish(self, volume: AssignedVolume) -> str:
        """Stage and publish a volume, and return its path."""
        directory = self._directory / volume.id
        make_directory(directory)
        write_atomic(directory / "volume.json", msgspec.json.encode(volume))
        driver = self._programs.find(volume.driver)
        request = self._build_driver_request(volume)
        if (await driver.info()).stages:
            make_directory(directory / "staged")
            await driver.run_operation("stage", request)
        make_directory(directory / "published")
        response = await driver.run_operation("publish", request)
        path = response.path or request.target_path
        if not Path(path).is_absolute():
            raise FailedPrecondition(
                f"volume driver {volume.driver} published the volume at {path!r}, which is not an absolute path"
            )
        return path

    async def _unpublish_and_unstage(self, volume: AssignedVolume) -> str:
        """Unpublish and unstage a volume, and delete its record."""
        driver = self._programs.find(volume.driver)
        request = self._build_driver_request(volume)
        await driver.run_operation("unpublish", request)
        if (await driver.info()).stages:
            await driver.run_operation("unstage", request)
        directory = self._directory / volume.id
        # Use rmdir, which fails on a nonempty directory, so that data that is still mounted is never deleted.
        for name in ("published", "staged"):
            with contextlib.suppress(FileNotFoundError):
                (directory / name).rmdir()
        shutil.rmtree(directory, ignore_errors=True)
        return ""

    def _build_driver_request(self, volume: AssignedVolume) -> VolumeDriverRequest:
        directory, known = self._directory / volume.id, self._secrets()
        return VolumeDriverRequest(
            volume_id=volume.volume_id,
            options=volume.driver_options,
            access_mode=volume.access_mode,
            secrets={
                each.key: base64.b64encode(known[each.secret_id]).decode()
                for each in volume.secrets
                if each.secret_id in known
            },
            node_id=next((each.node_id for each in self.drivers if each.name == volume.driver and each.node_id), "")
            or self._node_id,
            volume_context=volume.volume_context,
            publish_context=volume.publish_context,
            staging_path=str(directory / "staged"),
            target_path=str(directory / "published"),
        )
