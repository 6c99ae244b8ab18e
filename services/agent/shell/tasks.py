"""Runs the node's tasks: sends events to each task's state machine, runs its driver operations, and stores its
statuses.

This module contains no decision logic. Invariants:

- A status is on disk before it is reported to the dispatcher.
- A canceled driver operation has returned before the same task's next operation starts.
- After an agent restart, all tasks in the database are restored before a new assignment is accepted.
- No task starts while a stopping task or a foreign writer may still write to its data (``volume_gate``).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from pathlib import Path

import msgspec

from swarmbus.agent.core import worker
from swarmbus.agent.core.driver_results import Handle, build_node_exit
from swarmbus.agent.core.resources import find_resource_holder
from swarmbus.agent.core.task import (
    CancelOperation,
    DesiredStateChanged,
    DriverOperation,
    Event,
    EventTime,
    Exited,
    OperationFailed,
    Progress,
    Removed,
    ReportTaskStatus,
    RetryNow,
    RetryTimerExpired,
    RunOperation,
    StartManagingTask,
    Stopped,
    StopTrackingTask,
    TaskStateMachine,
    Unassigned,
)
from swarmbus.agent.core.task_bundle import NodeFacts, format_task_name, overlay_join_request, require_directories
from swarmbus.agent.core.templates import TemplateError
from swarmbus.agent.core.volume_inventory import mounted_volumes
from swarmbus.agent.core.volume_locks import WritableLocation, get_writable_locations
from swarmbus.agent.drivers import BUILT_IN, api
from swarmbus.agent.shell.app_directories.keeper import AppDirectoryKeeper
from swarmbus.agent.shell.app_directories.node_directories import is_running
from swarmbus.agent.shell.database import StoredTask, TaskDatabase, TaskStatusChange
from swarmbus.agent.shell.driver_calls import error_to_event, run_driver_operation
from swarmbus.agent.shell.drivers import NoSuchDriver, TaskDriverRegistry
from swarmbus.agent.shell.firewall import TaskFirewall
from swarmbus.agent.shell.health import HealthCheckRunner
from swarmbus.agent.shell.log_archive import LogArchive
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.shell.mount_gate import MountGate
from swarmbus.agent.shell.orphans import OrphanTaskTracker
from swarmbus.agent.shell.outbox import TaskStatusOutbox
from swarmbus.agent.shell.overlay import OverlayClient
from swarmbus.agent.shell.secrets import SecretDriverClient
from swarmbus.agent.shell.start_gate import TaskStartGate
from swarmbus.agent.shell.task_persistence import TaskPersistence
from swarmbus.agent.shell.task_sockets import TaskSockets
from swarmbus.agent.shell.volume_copy_tasks import VolumeCopyContext, VolumeCopyController
from swarmbus.agent.shell.volume_gate import VolumeGate
from swarmbus.kit.messages.overlay import JoinNetworks
from swarmbus.kit.messages.session import AssignedTask, Assignments
from swarmbus.kit.model.ids import TaskId, VolumeId
from swarmbus.kit.model.networking.network_rules import WITHOUT_ENGINE
from swarmbus.kit.model.objects import SpecVersion, Task, TaskStatus
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.previous_release.linked_paths import without_links
from swarmbus.kit.model.specs import VolumeCopy
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.storage.local_volumes import VolumeKey, is_background_copy
from swarmbus.kit.model.workloads.leases import has_lease
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

_NEEDS_FULL_BUNDLE = frozenset({DriverOperation.PREPARE, DriverOperation.START})


def _is_stopped_by_reboot(item: StoredTask) -> bool:
    """Return whether a task had started and can't outlive its host. A third-party driver may run tasks elsewhere."""
    task = item.spec.task
    has_started = item.handle is not None and not item.status.state.terminal
    return has_started and task.driver in BUILT_IN and not is_standalone(task)


class TaskRunner:
    def __init__(
        self,
        *,
        clock: Clock,
        owner: TaskOwner,
        drivers: TaskDriverRegistry,
        database: TaskDatabase,
        node: NodeFacts,
        outbox: TaskStatusOutbox,
        health: HealthCheckRunner,
        secret_drivers: SecretDriverClient,
        volume_path: Callable[[VolumeId], str],
        on_finished: Callable[[], None],
        on_mount: Callable[[], None],
        on_change: Callable[[ManagedTask], None],
        overlay: OverlayClient,
        firewall: TaskFirewall,
        copies: VolumeCopyContext,
        log_archive: LogArchive,
        sockets: TaskSockets,
        free_space: Callable[[str, int], Awaitable[bool]],
    ) -> None:
        """Create the task runner.

        ``volume_path`` returns a cluster volume's path on this node. ``on_finished`` is called when a task finishes or is
        removed. ``on_mount`` is called when a task with mounts changes state, because it may have created a volume.
        ``on_change`` is called after each of a task's events. ``free_space`` gets the image and the missing bytes of a
        task that doesn't fit, and returns whether to try again.
        """
        self._clock = clock
        self._owner = owner
        self._drivers = drivers
        self._node = node
        self._outbox = outbox
        self._health = health
        self._secret_drivers = secret_drivers
        self._volume_path = volume_path
        self._on_finished = on_finished
        self._on_mount = on_mount
        self._on_change = on_change
        self._overlay = overlay
        self._firewall = firewall
        self.start_confirmation = TaskStartGate()
        self._copies = copies
        self._sockets = sockets
        self._free_space = free_space
        self.log_archive = log_archive
        self._log = Log("tasks")
        self._worker = worker.AssignmentTracker()
        self.entries: dict[TaskId, ManagedTask] = {}
        """The tasks on this node, including those that are being removed. Only this class modifies it."""
        self._persistence = TaskPersistence(database, self._report_stored_statuses)
        self._orphans = OrphanTaskTracker(drivers, owner, self.entries, self.retry_volume_blocked_tasks)
        self._volume_gate = VolumeGate(self.entries, lambda: self._worker, drivers, self._orphans, copies)
        self.files = AppDirectoryKeeper(Path(node.volumes_dir).parent, clock, self, copies.volumes)
        self._mount_gate = MountGate(lambda: self._worker, drivers, node, copies.volumes.host_volumes)

    # -- called by the app --

    async def resume_stored_tasks(self, stored: tuple[StoredTask, ...], *, has_rebooted: bool) -> None:
        """Resume managing the tasks that a previous agent process stored, using the state that the drivers found for
        them.
        """
        await self._orphans.collect_from_drivers()
        self._worker = worker.AssignmentTracker((item.task, item.spec) for item in stored if not item.unassigned)
        self._owner.spawn("keeper", self._persistence.run())
        entries = [self._add_task(x.task, x.spec, x.status, x.handle, self._orphans.pop(x.task.id)) for x in stored]
        self._owner.spawn("bind sources", self._mount_gate.adopt_sources(self._mount_gate.load(entries)))
        for item, entry in zip(stored, entries, strict=True):
            self.files.adopt(entry)
            if item.unassigned:
                self._dispatch_task_event(entry, Unassigned())
            elif has_rebooted and not entry.was_running and _is_stopped_by_reboot(item):
                # Don't ask the driver, which may have recorded a clean exit on SIGTERM, or whose engine may be down.
                self._dispatch_task_event(entry, Exited(build_node_exit(ReasonCode.HOST_RESTARTED)))
            else:
                self._dispatch_task_event(entry, StartManagingTask())
        self._log.info("resumed managing stored tasks after agent start", tasks=len(stored), orphans=len(self._orphans))

    async def release(self, driver: str) -> None:
        """Stop using a driver that is being unloaded. Its tasks keep running, and wait for it to be loaded again."""
        for entry in [entry for entry in self.entries.values() if entry.spec.task.driver == driver]:
            while (operation := entry.operation) is not None:
                operation.cancel()
                await asyncio.wait({operation})
                if entry.operation is operation:
                    entry.operation = None
                    self._dispatch_task_event(
                        entry, OperationFailed(f"the {driver} driver is being unloaded", retry_after_s=0.0)
                    )
            await self._close_controller(entry)

    def find_logins(self, task_id: TaskId) -> tuple[str, ...] | None:
        return self._worker.find_logins(task_id)

    def checks_registry(self, task_id: TaskId) -> bool:
        assigned = self._worker.get_assignment(task_id)
        return assigned is None or assigned.checks_registry

    def is_finished(self, task_id: TaskId) -> bool:
        entry = self.entries.get(task_id)  # Drivers also call this method from threads.
        return entry is not None and entry.machine.status.state.terminal

    async def recover_orphans(self) -> None:
        """List the tasks of drivers that just became healthy, discard unassigned ones, and resume tasks that were
        waiting.
        """
        returned = {each.driver.name for each in self._drivers.get_drivers_pending_recovery()}
        await self._orphans.collect_from_drivers()
        self._discard_orphans()
        self.retry_volume_blocked_tasks()
        for entry in list(self.entries.values()):
            driver = entry.spec.task.driver
            if driver in returned or (entry.waits_for_driver and self._drivers.is_loaded(driver)):
                entry.waits_for_driver = False
                self._dispatch_task_event(entry, RetryNow())

    def apply(self, message: Assignments) -> str | None:
        """Apply an assignments message.

        Returns None, or the reason that the complete list of assignments must be requested again.
        """
        self.log_archive.record_stack_changes(each.task.id for each in message.tasks if each.has_changed_stack)
        actions = self._worker.apply(message)
        added: list[tuple[Task, SpecVersion]] = []
        removed: list[TaskId] = []
        for action in actions:
            match action:
                case worker.ResyncAssignments(reason):
                    return reason
                case worker.AddTask(task, spec):
                    added.append((task, spec))
                case worker.ChangeDesiredState(task, _):
                    added.append((task, self.entries[task.id].spec))
                case worker.RemoveAssignedTask(task_id):
                    removed.append(task_id)
        self._persistence.store_assignments(removed, added)
        for action in actions:
            self._apply_assignment_action(action)
        for assigned in message.tasks:
            if (entry := self.entries.get(assigned.task.id)) is not None:
                self._apply_port_access(entry)
                self._firewall.set_allowed_hosts(entry.task.id, assigned.allowed_hosts)
        self._discard_orphans()
        self.retry_volume_blocked_tasks()
        self._overlay.notify_tasks_changed()
        return None

    def get_latest_statuses(self) -> list[tuple[TaskId, TaskStatus]]:
        """Return the latest stored status of every task that is assigned to this node."""
        return [(task_id, entry.stored_status) for task_id, entry in self.entries.items() if task_id in self._worker]

    def get_images_in_use(self) -> set[str]:
        """Return the images of unfinished tasks."""
        return {x.spec.task.container.image for x in self.entries.values() if not x.machine.status.state.terminal}

    def get_cluster_volumes_in_use(self) -> set[VolumeId]:
        """Return the cluster volumes that have been passed to unfinished tasks."""
        return {
            use.volume_id
            for entry in self.entries.values()
            if entry.task.volumes and not entry.machine.status.state.terminal
            if entry.controller is not None or entry.machine.status.state > TaskState.PREPARING
            for use in entry.task.volumes
        }

    def get_local_volumes_in_use(self) -> set[VolumeKey]:
        """Return the local volumes of unfinished tasks, other than background copies."""
        return {
            *mounted_volumes(entry.task, entry.spec, self._node)
            for entry in self.entries.values()
            if not entry.machine.status.state.terminal and not is_background_copy(entry.spec.task)
        }

    async def cancel_background_copies(self, key: VolumeKey) -> None:
        """Stop the background copies of a volume that is about to be removed."""
        for entry in list(self.entries.values()):
            is_copying = is_background_copy(entry.spec.task) and not entry.machine.status.state.terminal
            is_affected = is_copying and key in mounted_volumes(entry.task, entry.spec, self._node)
            if is_affected and isinstance(entry.controller, VolumeCopyController):
                await entry.controller.cancel()

    def overlay_join_requests(self) -> dict[TaskId, JoinNetworks]:
        """Return the overlay join requests of the tasks that are between PREPARING and RUNNING."""
        found: dict[TaskId, JoinNetworks] = {}
        for entry in self.entries.values():
            state = entry.machine.status.state
            if entry.task.networks and TaskState.PREPARING <= state <= TaskState.RUNNING:
                request = self._build_overlay_join_request(entry)
                if request is not None:
                    found[entry.task.id] = request
        return found

    def _build_overlay_join_request(self, entry: ManagedTask) -> JoinNetworks | None:
        driver = entry.spec.task.driver
        # If the driver is temporarily unloaded, use its name to decide whether it uses a container engine, so that its
        # tasks stay on their networks.
        is_loaded = self._drivers.is_loaded(driver)
        has_engine = self._drivers.find(driver).capabilities().networks if is_loaded else driver not in WITHOUT_ENGINE
        networks = self._worker.get_task_networks(entry.spec)
        request = overlay_join_request(entry.task, entry.spec, networks, makes_namespace=not has_engine)
        # Include a container's PID, which lets the overlay process prevent other containers from using its addresses.
        return (
            request
            if request is None or not has_engine
            else msgspec.structs.replace(request, pid=entry.machine.status.pid)
        )

    def secret_values_by_id(self) -> Mapping[str, bytes]:
        return self._worker.secret_values_by_id()

    def find(self, task_id: TaskId) -> tuple[Task, TaskState] | None:
        entry = self.entries.get(task_id)
        return None if entry is None else (entry.task, entry.machine.status.state)

    async def controller(self, task_id: TaskId) -> api.Controller:
        """Wait until a task has started, and return its controller. Raises TaskGone if it never will."""
        while True:
            entry = self.entries.get(task_id)
            if entry is None:
                raise api.TaskGone(f"task {task_id} is not on this node")
            if entry.machine.handle is not None:
                return await self._get_or_create_controller(entry, partial=True)
            if entry.machine.status.state.terminal:
                raise api.TaskGone(f"task {task_id} never started")
            await entry.changed.wait()

    async def find_volume_user(self, volume: VolumeCopy) -> tuple[str, api.Controller] | None:
        """Return the name of a running task that uses a local volume, and its controller."""
        target = WritableLocation(volume.engine, volume.name)
        for entry in list(self.entries.values()):
            if (
                entry.machine.status.state is TaskState.RUNNING
                and entry.spec.task.copies is None
                # Exclude the tasks of `swarmctl run`, because they don't run the application.
                and ONE_OFF_LABEL not in entry.spec.annotations.labels
                and target in entry.write_targets
            ):
                return format_task_name(entry.task, entry.spec), await self._get_or_create_controller(
                    entry, partial=True
                )
        return None

    @asynccontextmanager
    async def hold_volume_writers(self, volume: VolumeCopy) -> AsyncGenerator[list[ManagedTask]]:
        """Yield the started tasks that write to a local volume. Meanwhile, no release changes the volume's files."""
        target = WritableLocation(volume.engine, volume.name)
        async with self.files.get_lock(volume.name):
            writers = (x for x in self.entries.values() if target in x.write_targets and x.spec.task.copies is None)
            yield list(filter(is_running, writers))

    async def get_controller(self, entry: ManagedTask) -> api.Controller:
        """Return the controller of a task that has been prepared."""
        return await self._get_or_create_controller(entry, partial=True)

    def get_assignment(self, task_id: TaskId) -> AssignedTask | None:
        return self._worker.get_assignment(task_id)

    def get_driver(self, name: str) -> api.Driver:
        return self._drivers.find(name)

    async def close(self) -> None:
        """Cancel all operations, store pending changes, and close the controllers. The tasks keep running."""
        operations: set[asyncio.Task[None]] = set()
        for entry in self.entries.values():
            if entry.timer is not None:
                entry.timer.cancel()
            if entry.operation is not None:
                entry.operation.cancel()
                operations.add(entry.operation)
            operations |= entry.cancelled
        await asyncio.gather(*operations, return_exceptions=True)
        # Save the task statuses one last time. A failure is harmless: unsaved statuses were never reported, and the
        # next agent process observes the same task states.
        self._persistence.write()
        for entry in self.entries.values():
            await self._close_controller(entry)

    async def _close_controller(self, entry: ManagedTask) -> None:
        controller, entry.controller = entry.controller, None
        if controller is not None:
            try:
                await controller.close()
            except Exception as error:  # noqa: BLE001 - a driver bug must not interrupt the shutdown or stop the agent
                self._log.crash("driver crashed", error, task=entry.task.id)

    # -- assignments --

    def _apply_assignment_action(self, action: worker.WorkerAction) -> None:
        match action:
            case worker.AddTask(task, spec):
                # Add the task only if it isn't tracked yet. A task that is still tracked is being removed, and
                # ``_stop_tracking_task`` adds it again afterward.
                if task.id not in self.entries:
                    # The driver may have found this task even though it isn't in the agent's database.
                    found = self._orphans.pop(task.id)
                    self._dispatch_task_event(self._add_task(task, spec, task.status, None, found), StartManagingTask())
            case worker.ChangeDesiredState(task, grace_s):
                entry = self.entries[task.id]
                entry.task = task
                entry.grace_s = max(entry.grace_s, grace_s)
                self._dispatch_task_event(entry, DesiredStateChanged(task.desired_state))
            case worker.RemoveAssignedTask(task_id):
                self._dispatch_task_event(self.entries[task_id], Unassigned())
            case worker.ResyncAssignments():
                raise AssertionError("internal error: a Resync action must be handled before task changes are applied")

    def _apply_port_access(self, entry: ManagedTask) -> None:
        assigned = None if self._firewall.is_supported else self._worker.get_assignment(entry.task.id)
        controller: object = entry.controller
        if assigned is not None and isinstance(controller, api.SupportsPortAccess):
            controller.set_port_access(assigned.port_access)

    def _add_task(
        self,
        task: Task,
        spec: SpecVersion,
        status: TaskStatus,
        handle: Handle | None = None,
        found: tuple[api.Driver, api.Recovered] | None = None,
    ) -> ManagedTask:
        """Add a task to the table. ``found`` is the driver's record of the task, if it has one.

        The handle in that record is used only if the task is past STARTING. Otherwise, the start operation returns the
        handle.
        """
        if handle is None and found is not None and status.state > TaskState.STARTING:
            handle = found[1].handle
        targets = get_writable_locations(task, spec, self._node)
        copy = spec.task.copies
        machine = TaskStateMachine(
            task.id,
            desired=task.desired_state,
            status=status,
            handle=handle,
            writes=bool(targets) or has_lease(spec.task),  # A terminal state frees the task's lease immediately.
            prepares_late=copy is not None
            and copy.is_backup
            and copy.stop,  # Preparing such a task tests the backup destination, so prepare it after any retry delay.
        )
        entry = self.entries[task.id] = ManagedTask(task, spec, machine, status, write_targets=targets)
        entry.was_running = found is not None and found[1].running
        return entry

    def _discard_orphans(self) -> None:
        if self._worker.complete:
            self._orphans.discard_all()

    # -- state machines --

    def _dispatch_task_event(self, entry: ManagedTask, event: Event) -> None:
        now = EventTime(self._clock.monotonic(), self._clock.wall())
        for action in entry.machine.step(now, event):
            match action:
                case CancelOperation():
                    if entry.operation is not None:
                        entry.operation.cancel()
                        entry.cancelled.add(entry.operation)
                case RunOperation(operation):
                    entry.operation = self._owner.spawn(
                        f"{operation} {entry.task.id}", self._run_operation_and_dispatch(entry, operation)
                    )
                case ReportTaskStatus(status, handle):
                    self._persistence.queue_status_write(TaskStatusChange(entry.task.id, status, handle))
                    self._log.debug(
                        "task status changed",
                        task=entry.task.id,
                        state=status.state.name,
                        message=status.message,
                        error=status.error,
                    )
                    self._notify_task_state_listeners(entry, ended=status.state.terminal)
                case StopTrackingTask(left_behind):
                    self._stop_tracking_task(entry, left_behind)
        entry.changed.notify_all()
        self._sockets.on_task_change(entry)
        self.files.on_task_change(entry)
        self._on_change(entry)
        self._reset_retry_timer(entry)

    def _notify_task_state_listeners(self, entry: ManagedTask, *, ended: bool) -> None:
        """Notify the parts of the agent that depend on task states."""
        if ended:
            self._firewall.release(entry.task.id)
        if entry.task.volumes and ended:
            self._on_finished()
        if entry.task.networks and ended:
            self._overlay.on_task_finished(entry.task.id)
        elif entry.task.networks and entry.machine.status.pid:
            self._overlay.notify_tasks_changed()
        if entry.spec.task.container.mounts or entry.spec.task.copies is not None:
            self._on_mount()
        if entry.write_targets and ended:
            self.retry_volume_blocked_tasks()

    def _reset_retry_timer(self, entry: ManagedTask) -> None:
        if entry.timer is not None:
            entry.timer.cancel()
            entry.timer = None
        deadline = entry.machine.deadline()
        if deadline is not None and self.entries.get(entry.task.id) is entry:
            delay_s = max(0.0, deadline - self._clock.monotonic())
            entry.timer = asyncio.get_running_loop().call_later(
                delay_s, self._dispatch_task_event, entry, RetryTimerExpired()
            )

    def _stop_tracking_task(self, entry: ManagedTask, left_behind: str) -> None:
        if left_behind:
            self._log.error("failed to remove task", task=entry.task.id, reason=left_behind)
        else:
            self.log_archive.discard_stack_change(entry.task.id)
        del self.entries[entry.task.id]
        self._notify_task_state_listeners(entry, ended=True)
        if (returned := self._worker.find(entry.task.id)) is None:
            self._persistence.queue_task_deletion(entry.task.id)
        else:
            self._persistence.discard_unsaved_status(entry.task.id)
            task, spec = returned
            self._dispatch_task_event(self._add_task(task, spec, task.status), StartManagingTask())

    # -- operations --

    async def _run_operation_and_dispatch(self, entry: ManagedTask, operation: DriverOperation) -> None:
        if entry.cancelled:
            await asyncio.wait(entry.cancelled)
            entry.cancelled.clear()
        event = await self._call_driver_operation(entry, operation)
        if isinstance(event, Exited | Stopped) or (isinstance(event, OperationFailed) and event.exit is not None):
            await self.files.after_exit(entry)
        entry.operation = None
        self._dispatch_task_event(entry, event)

    async def _call_driver_operation(self, entry: ManagedTask, operation: DriverOperation) -> Event:
        """Run an operation through the driver, and convert any exception into an event."""
        task = entry.spec.task
        try:
            if operation in _NEEDS_FULL_BUNDLE and has_lease(task):
                self._open_task_socket(entry)
            controller = await self._get_or_create_controller(entry, partial=operation not in _NEEDS_FULL_BUNDLE)
            if operation is DriverOperation.START:
                if not entry.was_running:
                    await self.start_confirmation.wait()
                await self._volume_gate.check(entry, controller)
                self._check_resources_released(entry)
            elif operation is DriverOperation.PREPARE:
                await self._volume_gate.check_before_prepare(entry)
                await self.files.before_prepare(entry)
            elif operation is DriverOperation.REMOVE:
                await entry.retain_log(controller, self.log_archive)
                await self.files.before_removal(entry, controller)
            await self._update_firewall(entry, operation)
            started = entry.machine.status.state >= TaskState.STARTING
            async with self._mount_gate.admit(entry) if operation in _NEEDS_FULL_BUNDLE else nullcontext():
                if operation is DriverOperation.START:
                    await self.files.before_start(entry)
                return await run_driver_operation(
                    operation,
                    controller,
                    self._health,
                    task,
                    started=started,
                    grace_s=entry.grace_s,
                    on_stop=lambda: entry.on_stopping(self._clock.wall()),
                )
        except (NoSuchDriver, TemplateError) as error:
            return self._handle_missing_controller(entry, operation, error)
        except Exception as error:  # noqa: BLE001 - a driver bug must fail only the task, not the node
            is_preparing = operation is DriverOperation.PREPARE
            if (
                is_preparing
                and isinstance(error, api.NoSpace)
                and await self._free_space(task.container.image, error.missing_bytes)
            ):
                return OperationFailed("freeing disk space", retry_after_s=0.0)
            event = error_to_event(error, operation)
            if event is None:
                self._log.crash("driver crashed", error, task=entry.task.id, driver=task.driver, verb=operation.value)
                event = OperationFailed(
                    f"the {task.driver} driver crashed in {operation}: {type(error).__name__}: {error}"
                )
            return event

    def _open_task_socket(self, entry: ManagedTask) -> None:
        driver = entry.spec.task.driver
        if not self._drivers.find(driver).capabilities().task_socket:
            raise api.Rejected(f"the {driver} driver cannot give a task the socket for its lease: use another driver")
        self._sockets.open(entry.task.id)

    async def _update_firewall(self, entry: ManagedTask, operation: DriverOperation) -> None:
        """Protect a task's ports before it starts, and update the rules once it has started or was adopted."""
        if operation is DriverOperation.START:
            if entry.firewall_source is not None:
                await self._firewall.protect(entry.task.id, entry.firewall_source)
            await self._block_connections(entry)
        elif operation in {DriverOperation.READY, DriverOperation.WAIT}:
            self._firewall.refresh(entry.task.id, entry.firewall_source, entry.packet_source)

    async def _block_connections(self, entry: ManagedTask) -> None:
        """Keep a rehearsal's task from connecting to hosts outside the cluster. Raises Temporary if that fails."""
        assigned = self._worker.get_assignment(entry.task.id)
        if assigned is None and not entry.was_running:
            raise api.Temporary("waiting for the task's assignment")
        if assigned is None or assigned.allowed_hosts is None:
            return
        problem = await self._firewall.block(entry.task.id, entry.packet_source, assigned.allowed_hosts)
        # A managed database has to run to restore its data.
        if problem and not (entry.was_running or get_data_store_name(entry.spec.annotations)):
            raise api.Temporary(Reason(code=ReasonCode.CONNECTIONS_OPEN, detail=problem))
        if latest := self._worker.get_assignment(entry.task.id):  # It can have changed while the rules were loaded.
            self._firewall.set_allowed_hosts(entry.task.id, latest.allowed_hosts)

    def _handle_missing_controller(
        self, entry: ManagedTask, operation: DriverOperation, error: NoSuchDriver | TemplateError
    ) -> Event:
        if operation is DriverOperation.REMOVE:
            # Treat the task as removed. If the driver is loaded again, it finds the task, which is then discarded as
            # unassigned.
            return Removed()
        never_ran = entry.machine.status.state < TaskState.STARTING
        if isinstance(error, TemplateError) or never_ran:
            return OperationFailed(str(error), is_stopped=never_ran)
        # Retry instead of failing, because the task may still be running. If it were reported as finished, the cluster
        # would start a replacement alongside it.
        entry.waits_for_driver = True
        return OperationFailed(f"{error}; the task may still be running", retry_after_s=0.0)

    def _check_resources_released(self, entry: ManagedTask) -> None:
        """Verify that no other task still holds the task's generic resources. Raises Temporary."""
        started = (
            (other.task.id, other.task.generic)
            for other in self.entries.values()
            if other is not entry and TaskState.STARTING <= other.machine.status.state <= TaskState.RUNNING
        )
        if (held := find_resource_holder(entry.task.generic, started)) is not None:
            raise api.Temporary(
                f"cannot start the task yet: generic resource {held[0]} is still held by task {held[1]}"
            )

    def retry_volume_blocked_tasks(self) -> None:
        """Retry the blocked tasks that have no conflicting writer anymore."""
        for entry in self._volume_gate.take_unblocked_tasks():
            self._dispatch_task_event(entry, RetryNow())

    async def _get_or_create_controller(self, entry: ManagedTask, *, partial: bool) -> api.Controller:
        if entry.is_partial and not partial:
            await self._close_controller(entry)
        if entry.controller is None:
            driver = self._drivers.find(entry.spec.task.driver)
            driver_secrets = () if partial else self._worker.get_driver_backed_secrets(entry.spec)
            bundle = self._worker.build_task_bundle(
                entry.task,
                msgspec.structs.replace(entry.spec, task=without_links(entry.spec.task)),
                self._node,
                volume_path=self._volume_path,
                provided=await self._secret_drivers.values(entry.task, entry.spec, driver_secrets)
                if driver_secrets
                else {},
                partial=partial,
            )
            if not partial:
                bundle = require_directories(bundle, self._mount_gate.list_required_directories(entry))
            if not partial and (request := self._build_overlay_join_request(entry)) is not None:
                bundle = replace(bundle, overlay=await self._overlay.join(request))
            if has_lease(entry.spec.task):
                bundle = replace(bundle, task_socket=self._sockets.get_path(entry.task.id))
            checkout, uid = self.files.describe_for_bundle(entry)
            bundle, copy = replace(bundle, checkout=checkout, app_uid=uid), entry.spec.task.copies
            entry.controller = await driver.controller(bundle, entry.machine.handle)
            entry.is_partial, entry.required_directories = partial, bundle.required_directories
            self._apply_port_access(entry)
            if self._firewall.is_enabled and bundle.ports and isinstance(entry.controller, api.SupportsFirewall):
                entry.firewall_source = entry.controller
            if self._firewall.is_enabled and isinstance(entry.controller, api.SupportsTaskSource):
                entry.packet_source = entry.controller
            if copy is not None:
                entry.controller = VolumeCopyController(
                    entry.controller, bundle, copy, self._copies, is_background=is_background_copy(entry.spec.task)
                )
            if isinstance(entry.controller, api.SupportsProgress):
                entry.controller.on_progress(lambda message: self._dispatch_task_event(entry, Progress(message)))
        return entry.controller

    def _report_stored_statuses(self, stored: Mapping[TaskId, TaskStatusChange]) -> None:
        """Report the statuses that have been stored."""
        for task_id, write in stored.items():
            if (entry := self.entries.get(task_id)) is not None:
                entry.stored_status = write.status
        self._outbox.put((task_id, write.status) for task_id, write in stored.items() if task_id in self._worker)
