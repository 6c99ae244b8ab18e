"""Manages this node's named local volumes: finds them, measures them, and removes them at the leader's request.

``core.volume_inventory`` decides what to report to the leader, and ``shell.session`` sends the report. Volumes that no
container engine manages are directories in ``<state-dir>/worker/volumes``. Other volumes are found by querying each
engine. ``<state-dir>/worker/volumes.json`` stores the results. The file remains when the node leaves its cluster, so that
a restored cluster can recognize the volumes.
"""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import mkdtemp

import msgspec

from swarmbus.agent.core.volume_inventory import (
    LocalVolumeInventory,
    LocalVolumeRecord,
    ScannedVolume,
    VolumeScanResult,
    needs_report,
)
from swarmbus.agent.drivers.api import EngineVolume, Rejected, SupportsHostVolumes, SupportsVolumes
from swarmbus.agent.shell.app_directories.directory import is_without_data
from swarmbus.agent.shell.directory_jobs import (
    DirectoryUsage,
    measure_disk_usage,
    remove_tree_incrementally,
    run_throttled,
)
from swarmbus.agent.shell.host_volumes import HostVolumeTracker
from swarmbus.kit.errors import InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.messages.session import ReportVolumes, VolumePin
from swarmbus.kit.model.storage.app_directories import NAME_SUFFIX, AppDirectoryReport, RetainedFiles
from swarmbus.kit.model.storage.local_volumes import VOLUMES_MAX, HeldVolume, VolumeKey, get_volume_key, is_volume_name
from swarmbus.kit.model.storage.volume_copies import REMOVED
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import make_directory, write_atomic
from swarmbus.kit.runtime.host.former_node_ids import VOLUME_RECORDS, read_former_node_ids
from swarmbus.kit.runtime.json_files import read_json_or_none
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier, wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner

CHECK_INTERVAL_S = 30.0
"""How often volumes are scanned when there is no change notification."""
PAUSE_S = 1.0
"""Minimum time between scans."""
FIRST_SCAN_TIMEOUT_S = 5.0
"""Maximum time that the first volume report of a dispatcher session waits for slow container engines to list volumes."""
INSPECT_TIMEOUT_S = 5.0
"""Maximum time to wait for the directories of an engine's volumes, which may be on a file system that hangs."""
MEASURE_AFTER_S = 60.0
"""Delay before volume sizes are first measured, so that measuring doesn't slow the node's startup."""
MEASURE_S = 600.0
MEASURE_SHARE = 0.02
REMOVE_SHARE = 0.5


class LocalVolumeTracker:
    def __init__(
        self,
        *,
        clock: Clock,
        owner: TaskOwner,
        worker_dir: Path,
        engines: Callable[[], Mapping[str, SupportsVolumes]],
        mounted: Callable[[], Collection[VolumeKey]],
        cancel_copies: Callable[[VolumeKey], Awaitable[None]],
    ) -> None:
        """``engines`` returns the node's engines that manage volumes.

        ``mounted`` returns the volumes of unfinished tasks, except those that ``cancel_copies`` stops.
        """
        self._clock = clock
        self._owner = owner
        self._directory = worker_dir / "volumes"
        self._notes_file = worker_dir / VOLUME_RECORDS
        self._former_ids = read_former_node_ids(worker_dir)
        self._engines = engines
        self._mounted = mounted
        self._cancel_copies = cancel_copies
        self._log = Log("volumes")
        self._inventory = LocalVolumeInventory()
        self._saved_notes: tuple[LocalVolumeRecord, ...] = ()
        """The volume records that are currently saved in ``volumes.json``."""
        self._paths: dict[VolumeKey, str] = {}
        """The host paths of engine volumes."""
        self._pending_engines: set[str] = set()
        """Container engines whose volumes are currently being listed."""
        self._scan_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """Keeps an engine's slow scan from overwriting the result of a later one."""
        self._inspections: dict[str, asyncio.Future[tuple[ScannedVolume, ...]]] = {}
        self._first_scan_done = asyncio.Event()
        """Set once every engine has responded or failed."""
        self._wake = asyncio.Event()
        self._last_report: ReportVolumes | None = None
        self._changed = ChangeNotifier()
        self._is_truncated = False
        self._purge_lock = asyncio.Lock()
        self.host_volumes = HostVolumeTracker(worker_dir)
        self._app_directories: tuple[AppDirectoryReport, ...] = ()
        self._retained_files: tuple[RetainedFiles, ...] = ()
        self._acknowledged: set[VolumeKey] = set()
        self._released: set[VolumeKey] = set()
        self.has_urgent_report = asyncio.Event()

    def load_records_and_scan(self) -> None:
        """Load the previous agent's records, and scan the node's own volumes."""
        self._saved_notes = read_json_or_none(self._notes_file, tuple[LocalVolumeRecord, ...]) or ()
        self._inventory = LocalVolumeInventory(self._saved_notes)
        self.host_volumes.load()
        self._inventory.apply(self._scan_volume_directories())

    async def find(self, key: VolumeKey, *, create: bool = False, while_unused: bool = False) -> Path:
        """Return the path of a volume's data, or the path where a new volume will be created. Raises Rejected.

        With ``while_unused``, the data must also be at that path while no task uses the volume.
        """
        if not is_volume_name(key.name):
            raise Rejected(f"{key.name!r} is not a valid volume name")
        if not key.engine:
            directory = self._directory / key.name
            # Create the volumes directory only if it is missing, because the drivers manage the mode of an existing
            # one.
            if create and not self._directory.exists():
                make_directory(self._directory)
            if not create and not directory.is_dir():
                raise Rejected(f"this node has no volume {key.name}")
            # Resolve symbolic links, because an admin may have linked the volume to another disk. restic and cp would
            # otherwise copy only the link.
            return directory if create else directory.resolve()
        engine = self._engines().get(key.engine)
        if engine is None:
            raise Rejected(f"this node has no driver {key.engine!r}")
        found = next((each for each in (await engine.volumes()).volumes if each.name == key.name), None)
        # Once the tasks have stopped, such a volume's directory is empty. Without this check, a move copies the empty
        # directory and reports success.
        if while_unused and found is not None and found.is_mounted_on_demand:
            raise Rejected(
                f"volume {key.name} is mounted from another location (its `device` option) only while a container uses"
                " it: copy the data at that location instead"
            )
        if create:
            path = await engine.make_volume(key.name)
        elif found is None or not (path := found.path):
            raise Rejected(f"the {key.engine} engine has no volume {key.name} on this node")
        return _require_accessible_path(path, key)

    async def is_absent(self, key: VolumeKey) -> bool:
        """Scan for a volume now. Return False if it exists, or if its location can't be scanned."""
        await self._scan_now(key.engine)
        if is_absent := self._inventory.is_absent(key) and key not in self._released:
            self.request_scan()
        return is_absent

    def allow_empty(self, key: VolumeKey) -> None:
        """Let a task create a volume again, or use an empty one that has taken its place."""
        self._inventory.allow_empty(key)

    async def _scan_now(self, engine_name: str) -> None:
        if (engine := self._engines().get(engine_name)) is not None:
            await self._scan_engine_volumes(engine_name, engine)
        self._inventory.apply(self._scan_volume_directories())

    async def remove_if_empty(self, key: VolumeKey) -> None:
        """Remove an empty engine volume that was created for a failed restore."""
        engine = self._engines().get(key.engine)
        if engine is not None and not any((await self.find(key)).iterdir()):
            await engine.remove_volume(key.name)
        self.request_scan()

    def request_scan(self) -> None:
        """Trigger a scan, for example because a task was prepared or exited, or an engine reconnected."""
        self._wake.set()

    async def run(self) -> None:
        """Periodically scan and measure the volumes."""
        self._owner.spawn("removed volumes", self._purge_removed_volumes())
        self._owner.spawn("measure volumes", self._measure_sizes_periodically())
        while True:
            self._wake.clear()
            self._inventory.apply(self._scan_volume_directories())
            for name, engine in self._engines().items():
                if name not in self._pending_engines:
                    self._pending_engines.add(name)
                    self._owner.spawn(f"volumes of {name}", self._scan_engine_volumes(name, engine))
                if isinstance(engine, SupportsHostVolumes):
                    self._owner.spawn(f"host volumes of {name}", self.host_volumes.scan_engine(name, engine))
            if not self._pending_engines:
                self._first_scan_done.set()
            await self._save_volume_records()
            await asyncio.sleep(PAUSE_S)
            await wait_at_most(CHECK_INTERVAL_S, self._wake)

    # -- communication with the leader

    async def wait_for_next_report(self, *, is_first: bool) -> ReportVolumes:
        """Wait for and return the next report for the leader.

        A session's first report is returned even if nothing changed.
        """
        if is_first:
            self._last_report = None
            await wait_at_most(FIRST_SCAN_TIMEOUT_S, self._first_scan_done)
        while not needs_report(report := self._build_report(), self._last_report):
            await self._changed.wait()
        self._last_report = report
        self.has_urgent_report.clear()
        return report

    def on_report_acknowledged(self, report: ReportVolumes) -> None:
        self._inventory.on_report_acknowledged(report)
        self._acknowledged = set(map(get_volume_key, report.volumes))
        self._released = set(filter(self._inventory.is_absent, self._released))
        self._changed.notify_all()

    def report_app_directories(
        self, reports: tuple[AppDirectoryReport, ...], retained: tuple[RetainedFiles, ...]
    ) -> None:
        if (reports, retained) != (self._app_directories, self._retained_files):
            self._app_directories, self._retained_files = reports, retained
            self._inventory.apply(self._scan_volume_directories())
            self.has_urgent_report.set()
            self._changed.notify_all()
            self.request_scan()

    def release(self, key: VolumeKey) -> None:
        """Report an application's directory as removed, because it has no data. Its tasks may still require it."""
        self._inventory.remove(key)
        self._released.add(key)

    async def wait_until_reported(self, key: VolumeKey) -> None:
        """Wait a moment for the leader to learn of a volume. A new session reports volumes before any task."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_SCAN_TIMEOUT_S):
                while key not in self._acknowledged:
                    await self._changed.wait()

    def record_pins(self, pins: Collection[VolumePin]) -> None:
        for pin in pins:
            self._inventory.record_pin(pin)
        if self._inventory.records_to_persist != self._saved_notes:
            self.request_scan()  # A scan saves the records.

    def remove(self, volume: HeldVolume) -> None:
        """Remove a volume and its data unless a task uses it, and then report the resulting state to the leader."""
        self._owner.spawn(f"remove volume {volume.name}", self._remove_volume_if_unused(volume))

    def _build_report(self) -> ReportVolumes:
        is_truncated = len(self._inventory.volumes) > VOLUMES_MAX
        if is_truncated and not self._is_truncated:
            self._log.warning(
                "too many volumes to report to the cluster", volumes=len(self._inventory.volumes), told=VOLUMES_MAX
            )
        self._is_truncated = self._is_truncated or is_truncated
        report = self._inventory.build_report(self._mounted() if is_truncated else ())
        return msgspec.structs.replace(
            report,
            former_ids=self._former_ids,
            app_directories=self._app_directories,
            retained_files=self._retained_files,
        )

    # -- scanning

    def _scan_volume_directories(self) -> VolumeScanResult:
        try:
            parent = self._directory.stat()
            with os.scandir(self._directory) as entries:
                candidates = [entry for entry in entries if is_volume_name(entry.name)]
            candidates = [x for x in candidates if not (x.name.endswith(NAME_SUFFIX) and is_without_data(Path(x.path)))]
            self.host_volumes.scan_directories(entry.name for entry in candidates)
        except FileNotFoundError:
            # If the directory doesn't exist, the node has no volumes yet. If it is a dangling link, its disk may be
            # unmounted, so report the scan as failed.
            return VolumeScanResult(location_id="" if os.path.lexists(self._directory) else "none")
        except OSError as error:
            self._log.warning("failed to list volumes", directory=str(self._directory), reason=str(error))
            return VolumeScanResult()
        found, unreadable = [], []
        for entry in candidates:
            try:
                status = entry.stat()
            except OSError:
                unreadable.append(entry.name)
                continue
            if entry.is_dir():
                # The directory's creation time is unknown. Use its modification time, which is an upper bound.
                made_at = min(status.st_mtime, self._clock.wall())
                found.append(
                    ScannedVolume(
                        name=entry.name,
                        mark=str(status.st_ino),
                        made_at=made_at,
                        on_own_disk=status.st_dev != parent.st_dev,
                        is_empty=_is_empty(entry.path),
                    )
                )
            else:
                unreadable.append(entry.name)
        location_id = f"{parent.st_dev}:{parent.st_ino}"
        return VolumeScanResult(location_id=location_id, found=tuple(found), unreadable=tuple(unreadable))

    async def _scan_engine_volumes(self, name: str, engine: SupportsVolumes) -> None:
        async with self._scan_locks[name]:
            await self._list_engine_volumes(name, engine)
        self._pending_engines.discard(name)
        if not self._pending_engines:
            self._first_scan_done.set()
        await self._save_volume_records()

    async def _list_engine_volumes(self, name: str, engine: SupportsVolumes) -> None:
        try:
            listing = await engine.volumes()
        except Exception as error:  # noqa: BLE001 - a driver bug must affect only its volume report, not the agent
            if not isinstance(error, SwarmError):
                self._log.crash("driver crashed", error, driver=name)
            self._inventory.apply(VolumeScanResult(engine=name))
        else:
            found = await self._inspect_engine_volumes(name, listing.volumes)
            self._inventory.apply(VolumeScanResult(engine=name, location_id=listing.run, found=found))
            others = {key: path for key, path in self._paths.items() if key.engine != name}
            self._paths = others | {VolumeKey(engine=name, name=each.name): each.path for each in listing.volumes}

    async def _inspect_engine_volumes(self, name: str, volumes: Sequence[EngineVolume]) -> tuple[ScannedVolume, ...]:
        """Return an engine's volumes. While a directory doesn't respond, the state of all directories is unknown."""
        now = self._clock.wall()  # Use the current time as the creation time if the engine doesn't report one.
        found = tuple(
            ScannedVolume(name=each.name, mark=str(each.made_at), made_at=each.made_at or now) for each in volumes
        )
        if name in self._inspections and not self._inspections[name].done():
            return found
        inspection = self._inspections[name] = asyncio.get_running_loop().run_in_executor(
            None, lambda: tuple(map(_inspect_directory, volumes, found, strict=False))
        )
        await asyncio.wait([inspection], timeout=INSPECT_TIMEOUT_S)
        return inspection.result() if inspection.done() else found

    async def _save_volume_records(self) -> None:
        """Notify waiters that the volumes may have changed, and save the volume records for the next agent process."""
        self._changed.notify_all()
        notes = self._inventory.records_to_persist
        if notes == self._saved_notes:
            return
        self._saved_notes = notes
        try:
            await asyncio.to_thread(write_atomic, self._notes_file, msgspec.json.encode(notes))
        except OSError as error:
            self._saved_notes = ()
            self._log.warning("failed to store volume records", reason=str(error))

    # -- measuring

    async def _measure_sizes_periodically(self) -> None:
        # If this host has rejoined, a restored cluster may be waiting for the exact time of each volume's last write.
        is_exact = bool(self._former_ids)
        await (self._first_scan_done.wait() if is_exact else asyncio.sleep(MEASURE_AFTER_S))
        while True:
            for held in self._inventory.volumes:
                key, extent = get_volume_key(held), DirectoryUsage()
                if (path := self._data_path(key)) is not None:
                    await run_throttled(measure_disk_usage(path, extent), self._clock, share=MEASURE_SHARE)
                    # The last write to an unused volume shows whether a stopped database's backup is complete.
                    is_unused = key not in self._mounted()
                    self._inventory.record_usage(
                        key, size_bytes=extent.size_bytes, written_at=extent.written_at, is_exact=is_exact or is_unused
                    )
            is_exact = False
            await self._save_volume_records()
            await asyncio.sleep(MEASURE_S)

    def _data_path(self, key: VolumeKey) -> Path | None:
        """Return the path of a volume's data, or None if it isn't accessible."""
        path = Path(self._paths.get(key, "/nowhere")) if key.engine else self._directory / key.name
        return path if path.is_dir() else None

    # -- removing

    async def _remove_volume_if_unused(self, volume: HeldVolume) -> None:
        self._log.info("removing volume", volume=volume.name, engine=volume.engine)
        await self._scan_now(volume.engine)
        try:
            if not self._inventory.find_removal_blocker(volume, self._mounted()):
                await self._cancel_copies(get_volume_key(volume))
            reason = self._inventory.find_removal_blocker(volume, self._mounted())
            if not reason:
                await self._remove_from_engine_or_disk(volume)
                self._inventory.remove(get_volume_key(volume))
        except (SwarmError, OSError) as error:
            reason = str(error)
        if reason:
            self._log.warning("failed to remove volume", volume=volume.name, engine=volume.engine, reason=reason)
        self._last_report = None
        await self._save_volume_records()
        await self._purge_removed_volumes()

    async def _remove_from_engine_or_disk(self, volume: HeldVolume) -> None:
        if not is_volume_name(volume.name):
            raise InvalidArgument(f"{volume.name!r} is not a valid volume name")
        if volume.engine:
            engine = self._engines().get(volume.engine)
            if engine is None:
                raise Unavailable(f"this node has no driver {volume.engine!r}")
            await engine.remove_volume(volume.name)
            return
        # Move the volume aside, so that it disappears immediately even if deleting its data takes a long time. If the
        # volume is a symbolic link, only the link is removed.
        removed = self._directory / REMOVED
        make_directory(removed)
        with suppress(FileNotFoundError):
            (self._directory / volume.name).rename(Path(mkdtemp(dir=removed)) / volume.name)

    async def _purge_removed_volumes(self) -> None:
        """Permanently delete the volumes that were moved aside, including by a previous agent."""
        async with self._purge_lock:
            for each in sorted((self._directory / REMOVED).glob("*")):
                try:
                    await run_throttled(remove_tree_incrementally(each), self._clock, share=REMOVE_SHARE)
                except OSError as error:
                    self._log.error("failed to delete data of removed volume", directory=str(each), reason=str(error))


def _inspect_directory(volume: EngineVolume, found: ScannedVolume) -> ScannedVolume:
    path = volume.device if volume.is_mounted_on_demand else volume.path
    with suppress(OSError):
        if Path(path).is_absolute():
            return msgspec.structs.replace(found, inode=Path(path).stat().st_ino, is_empty=_is_empty(path))
    return found


def _is_empty(path: str) -> bool:
    """Return whether a directory is readable and has no more content than a new file system."""
    with suppress(OSError), os.scandir(path) as entries:
        return all(entry.name == "lost+found" for entry in entries)
    return False


def _require_accessible_path(path: str, key: VolumeKey) -> Path:
    if not Path(path).is_dir():
        raise Rejected(
            f"the {key.engine} engine stores volume {key.name} in {path}, which is not accessible on this node"
        )
    return Path(path)
