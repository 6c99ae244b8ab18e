"""The control loop for local volume moves. It stops a volume's tasks and lets them resume on the target node.

The final stage of a move is a job that copies the remaining data (``VolumeCopy.moves_to`` and ``stop``). It works as
follows:

1. This loop marks the volume as moving, and stops the tasks that use it. Their replacements wait for the move.
2. When those tasks have stopped, the loop marks the volume as quiesced. The job's task waits for this mark (see
   ``dispatcher/core/local_volumes/placement.py``), and then copies the data.
3. When the job completes, one transaction pins the volume to the new copy.

If the job doesn't complete, the volume stays pinned to the original copy, and its tasks resume there.

Volumes that a task needs together move together (``plans.py``). Each has its own job. Step 1 waits
until all of those jobs exist, and step 3 until all have completed. Both steps first ask the scheduler whether the tasks
can start on the target node.

The command that started the move removes the move's other services. If that command dies, this loop removes them some
time after they finish. The loop's work queue is keyed by the service IDs of move jobs.

Invariant: nothing writes to the volume between the exit of its last task on the source node and the change of its
pinned node. To ensure this, a job can move a volume only once. Any transaction that lets tasks resume on the source
node also removes the job, unless the job has failed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import inf

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import (
    find_tasks_using_volume,
    mark_copy_old,
    may_use_local_volume,
    relocate_volume,
)
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    Key,
    PlannerView,
    ReconcilePlan,
    can_node_keep_tasks,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, with_desired_state
from swarmbus.dispatcher.core.tasks.replacement import build_replacement_task
from swarmbus.features.volume_moves.core.plans import (
    describe_destination_problem,
    describe_source_problem,
    find_move_group,
)
from swarmbus.features.volume_moves.system_tasks import MoveReceive, MoveSend
from swarmbus.kit.model.ids import LocalVolumeId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import get_task_finish_time, is_node_up, is_task_active
from swarmbus.kit.model.objects import LocalVolume, Object, Secret, Service, Task, VolumeMove
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.workloads.system_tasks import classify_system_task, list_own_secret_ids
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import get_node_name, get_task_spec

FINISHED_RETENTION_S = 600.0
"""How long a finished move service is retained, so that users can see its result."""


class VolumeMoveLoop:
    name = "volume moves"
    tables = frozenset({Table.NODE, Table.SERVICE, Table.TASK, Table.LOCAL_VOLUME})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id
        self._jobs: dict[ServiceId, None] = {}
        self._volumes: dict[ServiceId, LocalVolumeId] = {}
        """Maps the service ID of each move job to the volume that it is moving."""
        self._stopped: set[TaskId] = set()
        """The tasks that the current plan stops. A task with several moving volumes gets only one replacement."""

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        for services in iter_batches(view.services.values()):
            yield
            self._jobs.update({service.id: None for service in services if _is_move_service(service)})
        for volumes in iter_batches(view.local_volumes.values()):
            yield
            self._volumes.update({each.move.service: each.id for each in volumes if each.move is not None})
        return self._move_job_service_ids()

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return all moves, because any event may let a move advance."""
        obj = event.object
        if isinstance(obj, Service) and _is_move_service(obj):
            if event.new is None:
                self._jobs.pop(obj.id, None)
                return (obj.id,)
            self._jobs[obj.id] = None
        elif isinstance(obj, LocalVolume):
            self._track_move(event.old, event.new)
        return self._move_job_service_ids() if self._jobs or self._volumes else ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        if not self._jobs and not self._volumes:
            return ()
        # Ignore a newly created task, because it doesn't write to a volume yet.
        if old is None and not task.status.state.terminal:
            return ()
        template = get_task_spec(view, task)
        return self._move_job_service_ids() if template is None or may_use_local_volume(template.task) else ()

    def _track_move(self, old: Object | None, new: Object | None) -> None:
        if isinstance(old, LocalVolume) and old.move is not None:
            self._volumes.pop(old.move.service, None)
        if isinstance(new, LocalVolume) and new.move is not None:
            self._volumes[new.move.service] = new.id

    def _move_job_service_ids(self) -> list[Key]:
        return list(dict.fromkeys((*self._jobs, *self._volumes)))

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        self._stopped = set()
        for key in keys:
            yield
            service_id = ServiceId(str(key))
            service = view.services.get(service_id)
            volume_id = self._volumes.get(service_id)
            volume = None if volume_id is None else view.local_volumes.get(volume_id)
            if volume is not None and volume.move is not None:
                steps += self._advance_move(view, service, volume, volume.move, now)
            elif service is not None:
                remove_at = _get_idle_since(view, service) + FINISHED_RETENTION_S
                if now >= remove_at:
                    steps.append(AtomicWriteStep(key=key, removes=_move_job_and_receiver(view, service)))
                    continue
                steps += self._start_move(view, service)
                if remove_at < inf:
                    wakes[key] = remove_at
        return ReconcilePlan(steps=list(_add_move_secret_removal(view, steps)), wakes=wakes)

    def _start_move(self, view: PlannerView, service: Service) -> Iterator[AtomicWriteStep]:
        """Mark a volume and those that go with it as moving, if each has a new job and the move can succeed."""
        job = _get_unstarted_final_copy(view, service)
        volume = None if job is None else view.find_pinned_volume(job.volume)
        if job is None or volume is None or volume.node_id == job.target:
            return
        others = ((each, _get_unstarted_final_copy(view, view.services[each])) for each in self._jobs)
        jobs = {other.volume: each for each, other in others if other is not None and other.target == job.target}
        group = find_move_group(view, volume)
        ids = [each for volume in group.volumes if (each := jobs.get(get_volume_key(volume.held)))]
        # One job's key plans the step for the whole group.
        if len(ids) < len(group.volumes) or service.id != min(ids):
            return
        if not describe_source_problem(view, group) and not describe_destination_problem(view, group, job.target):
            moves = (VolumeMove(service=each, target=job.target) for each in ids)
            puts = tuple(replace(each, move=move) for each, move in zip(group.volumes, moves, strict=True))
            yield AtomicWriteStep(key=service.id, puts=puts)

    def _advance_move(
        self, view: PlannerView, service: Service | None, volume: LocalVolume, move: VolumeMove, now: float
    ) -> Iterator[AtomicWriteStep]:
        resumed = replace(volume, move=None)
        if service is None or _get_job_state(view, service.id) > TaskState.COMPLETE:
            # Keep a failed job, so that users can see why it failed.
            yield AtomicWriteStep(key=move.service, puts=(resumed,))
            return
        group, is_copied = find_move_group(view, volume), _get_job_state(view, service.id) is TaskState.COMPLETE
        moves = [each.move for each in group.volumes if each.move is not None and each.move.target == move.target]
        is_possible = volume.kept and len(moves) == len(group.volumes) and _can_move_volume(view, volume, move.target)
        jobs = [view.services[each.service] for each in moves if each.service in view.services]
        if (
            is_possible
            and len(jobs) == len(moves)
            and all(_get_job_state(view, each.id) is TaskState.COMPLETE for each in jobs)
        ):
            if view.nodes[move.target].status.state is NodeState.UNKNOWN:
                return  # The node hasn't registered with a new leader yet.
            # Check the destination again, because it can change during the copy. Otherwise, the volume could be pinned
            # to a node where its tasks can't start.
            is_possible = not describe_destination_problem(view, group, move.target)
            if is_possible and service.id == min(each.id for each in jobs):
                yield AtomicWriteStep(
                    key=service.id,
                    puts=tuple(*_copies_after_move(view, each, move.target) for each in group.volumes),
                    removes=tuple(*_move_job_and_receiver(view, job) for job in jobs),
                )
        if not is_possible:
            # Tasks resume on the source, so the finished copy becomes outdated. Unmarked, it could later pass for the
            # current data.
            old = mark_copy_old(view, volume, move.target) if is_copied else ()
            yield AtomicWriteStep(key=service.id, puts=(resumed, *old), removes=_move_job_and_receiver(view, service))
        elif not move.is_still:
            yield from self._quiesce_volume(view, service, volume, move, now)

    def _quiesce_volume(
        self, view: PlannerView, service: Service, volume: LocalVolume, move: VolumeMove, now: float
    ) -> Iterator[AtomicWriteStep]:
        """Stop the tasks that use the volume, and mark it as quiesced when none remain."""
        reason = f"volume {volume.name} is being moved to node {get_node_name(view, move.target)}"
        is_still = True
        for task, user in find_tasks_using_volume(view, volume.node_id, get_volume_key(volume.held)):
            if not is_task_active(task):
                is_still = is_still and task.status.state < TaskState.ASSIGNED
                continue
            is_still = False
            # Don't stop a job's task. It exits on its own, and stopping it would restart its work from scratch.
            if user is None or is_job(user.spec) or task.id in self._stopped:
                continue
            self._stopped.add(task.id)
            fresh = build_replacement_task(view, user, task, self._new_id, now, desired=TaskState.READY)
            yield AtomicWriteStep(key=service.id, puts=(with_desired_state(task, TaskState.SHUTDOWN, reason), fresh))
        if is_still:
            yield AtomicWriteStep(key=service.id, puts=(replace(volume, move=replace(move, is_still=True)),))


def _is_move_service(service: Service) -> bool:
    """Return whether a service exists only for a volume move."""
    return isinstance(classify_system_task(service.spec), MoveSend | MoveReceive)


def _get_idle_since(view: PlannerView, service: Service) -> float:
    """Return since when a service has had nothing to do, or infinity if it may be working."""
    tasks = view.tasks_of_service(service.id).values()
    if any(view.find_service_by_name(each.service) is None for each in service.spec.depends_on):
        return 0.0  # A service that this one depends on was removed, so it can never run.
    if _get_unstarted_final_copy(view, service) is not None:
        return service.meta.created_at
    return max(map(get_task_finish_time, tasks)) if tasks and all(task.status.state.terminal for task in tasks) else inf


def _get_job_state(view: PlannerView, job: ServiceId) -> TaskState:
    """Return COMPLETE if a job's task has completed, and otherwise the latest state of its tasks."""
    states = {task.status.state for task in view.tasks_of_service(job).values()}
    return TaskState.COMPLETE if TaskState.COMPLETE in states else max(states, default=TaskState.NEW)


def _get_unstarted_final_copy(view: PlannerView, service: Service) -> MoveSend | None:
    job = classify_system_task(service.spec)
    if isinstance(job, MoveSend) and job.is_final and _get_job_state(view, service.id) is TaskState.NEW:
        return job
    return None


def _can_move_volume(view: PlannerView, volume: LocalVolume, target: NodeId) -> bool:
    """Return whether a volume can move from its node, which may be drained, to the target node."""
    return is_node_up(view.nodes.get(volume.node_id)) and can_node_keep_tasks(view.nodes.get(target))


def _copies_after_move(view: PlannerView, volume: LocalVolume, target: NodeId) -> tuple[LocalVolume, LocalVolume]:
    """Return the source and target copies of a volume as they are after the move.

    They must be written in this order, because only one copy can be pinned at a time.
    """
    return replace(volume, kept=False, slot=0, move=None, moved_to=target), relocate_volume(view, volume, target)


def _move_job_and_receiver(view: PlannerView, service: Service) -> tuple[Service, ...]:
    """Return a move job together with the service that receives its data.

    The job refers to the receiver only by name, and a user's service may have taken that name since. This function
    therefore checks that the service is this move's receiver.
    """
    job = classify_system_task(service.spec)
    receiver = MoveReceive(volume=job.volume) if isinstance(job, MoveSend) else None
    others = (view.find_service_by_name(each.service) for each in service.spec.depends_on)
    return (
        service,
        *(other for other in others if other and receiver and classify_system_task(other.spec) == receiver),
    )


def _add_move_secret_removal(view: PlannerView, steps: Iterable[AtomicWriteStep]) -> Iterator[AtomicWriteStep]:
    """Add a move's secret to the step that removes the last service that uses it."""
    removed: set[ServiceId] = set()
    for step in steps:
        services = [each for each in step.removes if isinstance(each, Service)]
        removed.update(each.id for each in services)
        unused: list[Secret] = []
        for secret_id in sorted({*list_own_secret_ids(service.spec) for service in services}):
            others = (each.spec.task.container for each in view.services.values() if each.id not in removed)
            is_used = any(each.secret_id == secret_id for container in others for each in container.secrets)
            if not is_used and (secret := view.secrets.get(secret_id)) is not None:
                unused.append(secret)
        yield replace(step, removes=(*step.removes, *unused))
