"""Holds back the start of a task while anything else may write to its data. ``core.volume_locks`` has the rules."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from swarmbus.agent.core.volume_locks import NO_ASSIGNMENT_MESSAGE, VolumeWriterTask, reason_to_wait
from swarmbus.agent.core.worker import AssignmentTracker
from swarmbus.agent.drivers.api import Controller, Rejected, Temporary
from swarmbus.agent.shell.driver_calls import Blocked
from swarmbus.agent.shell.drivers import TaskDriverRegistry
from swarmbus.agent.shell.foreign_writers import POLL_INTERVAL_S
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.shell.orphans import OrphanTaskTracker
from swarmbus.agent.shell.volume_copy_tasks import VolumeCopyContext
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    find_local_volume_mounts,
    get_source_engine,
    get_volume_key,
)


class VolumeGate:
    def __init__(
        self,
        entries: Mapping[TaskId, ManagedTask],
        assignments: Callable[[], AssignmentTracker],
        drivers: TaskDriverRegistry,
        orphans: OrphanTaskTracker,
        copies: VolumeCopyContext,
    ) -> None:
        self._entries = entries
        self._assignments = assignments
        self._drivers = drivers
        self._orphans = orphans
        self._copies = copies
        self._blocked: set[TaskId] = set()
        """Tasks that are waiting for other tasks of this node to exit."""

    async def check(self, entry: ManagedTask, controller: Controller) -> None:
        """Verify that a task may start now. Raises Temporary or Rejected."""
        if entry.was_running:
            return
        if not entry.write_targets:
            await self._check_volumes_exist(entry, controller)
            self._check_other_hooks(entry)
            return
        entry.is_held_back = entry.is_held_back or not entry.was_released
        self._check_own_tasks(entry)
        pinned = self._assignments().get_pinned_volumes(entry.task.id) or ()
        # The node's own tasks aren't the only writers. Without this check, a task can start a second database on a
        # volume that another container or a host process is writing to.
        wait = await self._copies.foreign_writers.find_before_start(entry, pinned)
        if wait is not None and not await _has_started(controller):
            entry.is_held_back = True
            raise Blocked(wait.reason, retry_after_s=POLL_INTERVAL_S)
        # Check again, because an empty directory can replace the volume during a restart delay or an image download.
        await self._check_volumes_exist(entry, controller)
        self._check_own_tasks(entry)  # A backup may have started while the host was inspected.
        entry.is_held_back, entry.was_released = False, True

    def _check_other_hooks(self, entry: ManagedTask) -> None:
        """Raise Blocked while another backup of a task's volume is between its hooks, if the task has hooks too.

        Otherwise, the ``after`` hook of one would delete the dump or end the pause that the other still needs.
        """
        if (key := _find_hook_volume(entry)) is None or entry.was_released:
            return
        for other in self._entries.values():
            state = other.machine.status.state
            has_started = other.was_released or other.was_running or state is TaskState.RUNNING
            if other is not entry and has_started and not state.terminal and _find_hook_volume(other) == key:
                reason = f"blocked until task {other.task.id} has finished another backup of volume {key.name}"
                raise Blocked(reason, retry_after_s=POLL_INTERVAL_S)
        entry.was_released = True

    async def check_before_prepare(self, entry: ManagedTask) -> None:
        """Verify that a task's required volumes exist, and let it create the others. Raises Temporary or Rejected."""
        await self._check_volumes_exist(entry)
        required = self._assignments().get_required_volumes(entry.task.id)
        if entry.spec.task.copies is None:
            for each in entry.write_targets:
                if required is not None and each.name not in required:
                    self._copies.volumes.allow_empty(VolumeKey(engine=each.engine, name=each.name))

    async def _check_volumes_exist(self, entry: ManagedTask, prepared: Controller | None = None) -> None:
        """Raise Rejected if a pinned volume has just disappeared, because the task would start with an empty one."""
        spec, required = entry.spec.task, self._assignments().get_required_volumes(entry.task.id)
        # After an agent restart, the required volumes are unknown until the assignment arrives. Skipping the check
        # until then would let the task start on an empty volume.
        if required is None and any(find_local_volume_mounts(spec)):
            self._blocked.add(entry.task.id)
            raise Temporary(NO_ASSIGNMENT_MESSAGE)
        for name in required or ():
            is_absent = await self._copies.volumes.is_absent(VolumeKey(engine=get_source_engine(spec, name), name=name))
            if is_absent and (prepared is None or not await _has_started(prepared)):
                raise Rejected(f"its volume {name} is missing on this node")

    def take_unblocked_tasks(self) -> Iterator[ManagedTask]:
        """Yield the tasks that no longer wait for another task of this node."""
        for task_id in sorted(self._blocked):
            entry = self._entries.get(task_id)
            if entry is None or not self._describe_conflicting_writer(entry):
                self._blocked.discard(task_id)
                if entry is not None:
                    yield entry

    def _check_own_tasks(self, entry: ManagedTask) -> None:
        if reason := self._describe_conflicting_writer(entry):
            self._blocked.add(entry.task.id)
            entry.is_held_back = True
            raise Temporary(reason)

    def _describe_conflicting_writer(self, entry: ManagedTask) -> str:
        """Return a message about another task that may still write to this task's data, or an empty string."""
        others = (
            each for each in self._entries.values() if each.write_targets and not each.machine.status.state.terminal
        )
        copied = entry.spec.task.copies
        driver = entry.spec.task.driver if copied is None else copied.engine
        return reason_to_wait(
            self._build_volume_writer_info(entry),
            map(self._build_volume_writer_info, others),
            unknown_tasks=self._orphans.running(),
            unrecovered_driver=driver
            if any(each.driver.name == driver for each in self._drivers.get_drivers_pending_recovery())
            else "",
            has_assignment=self._assignments().get_pinned_volumes(entry.task.id) is not None,
        )

    def _build_volume_writer_info(self, entry: ManagedTask) -> VolumeWriterTask:
        copied = entry.spec.task.copies
        return VolumeWriterTask(
            task_id=entry.task.id,
            slot=(entry.task.service_id, entry.task.slot),
            targets=entry.write_targets,
            desired=self._assignments().desired_state(entry.task.id),
            has_started=self._may_use_volumes(entry),
            needs_quiescence=copied is not None and copied.stop,
            template=entry.spec,
        )

    def _may_use_volumes(self, entry: ManagedTask) -> bool:
        """Return whether a task may be using its volumes.

        A backup task uses its volume from the time that its start is requested until it has read all the data.
        """
        if not TaskState.STARTING <= entry.machine.status.state <= TaskState.RUNNING:
            return False
        if entry.spec.task.copies is not None:
            return not self._copies.has_finished_reading_volume(entry.task.id)
        return not entry.is_held_back


def _find_hook_volume(entry: ManagedTask) -> VolumeKey | None:
    copy = entry.spec.task.copies
    if copy is None or not copy.is_backup or not (copy.before or copy.after):
        return None
    return get_volume_key(copy)


async def _has_started(controller: Controller) -> bool:
    """Return whether an earlier attempt started the task, whose own processes then look like foreign writers."""
    try:
        await controller.inspect()
    except SwarmError:
        return False
    return True
