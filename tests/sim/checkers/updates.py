"""Checks that an update replaces at most ``parallelism`` slots at a time."""

from __future__ import annotations

from swarmbus.kit.model.ids import ServiceId, TaskId, VolumeId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import Availability, NodeState, TaskState, UpdateState
from swarmbus.kit.model.storage.volumes import VolumeAvailability
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.state import StoreState
from tests.sim.promise import Checker
from tests.sim.reference import Commit

ROLLING = frozenset({UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED})


class Updates(Checker):
    """Tracks the tasks that replace one that didn't otherwise need replacing, and counts those that aren't running yet."""

    promise = "an update never exceeds its parallelism"

    def __init__(self) -> None:
        self._rolling: dict[ServiceId, dict[TaskId, int]] = {}
        """The tasks that updates created, with their spec versions."""

    def committed(self, commit: Commit) -> None:
        """Recount the services in which tasks were created."""
        before = {event.old.id: event.old for event in commit.events if isinstance(event.old, Task)}
        for event in commit.events:
            if event.old is None and isinstance(event.new, Task) and _replaces(commit.state, event.new, before):
                service = commit.state.services.get(event.new.service_id)
                if service is not None and get_canary_status(service) is not None:
                    continue  # A canary task replaces nothing.
                self._rolling.setdefault(event.new.service_id, {})[event.new.id] = event.new.spec_version
                if service is not None:
                    self._count(commit.state, service)

    def _count(self, state: StoreState, service: Service) -> None:
        if service.update_status is None or service.update_status.state not in ROLLING:
            return
        is_rollback = service.update_status.state is UpdateState.ROLLBACK_STARTED
        config = service.spec.rollback if is_rollback else service.spec.update
        known = self._rolling.get(service.id, {})
        in_progress = []
        for task_id, version in list(known.items()):
            task = state.tasks.get(task_id)
            over = task is None or task.status.state >= TaskState.RUNNING or task.desired_state > TaskState.RUNNING
            if over or version != service.spec_version:
                del known[task_id]
            else:
                in_progress.append(task_id)
        if config.parallelism and len(in_progress) > config.parallelism:
            raise self.broken(
                f"service {service.id} updates {', '.join(in_progress)} concurrently; the limit is {config.parallelism}"
            )


def _replaces(state: StoreState, new: Task, before: dict[TaskId, Task]) -> bool:
    """Return whether a task replaces one that didn't otherwise need replacing.

    A retry in the same slot doesn't count.
    """
    tasks = state.tasks_of_service(new.service_id).values()
    slot_key = new.slot or new.node_id
    # The transaction that creates the retry may also delete the first attempt.
    known = (*tasks, *(task for task in before.values() if task.service_id == new.service_id))
    if any((t.slot or t.node_id) == slot_key and t.spec_version == new.spec_version and t.id != new.id for t in known):
        return False
    for task in tasks:
        old = before.get(task.id, task)
        node = None if old.node_id is None else state.nodes.get(old.node_id)
        if (
            (old.slot or old.node_id) == slot_key
            and old.spec_version != new.spec_version
            and task.status.state <= TaskState.RUNNING
            and old.desired_state <= TaskState.RUNNING
            and node is not None
            and node.status.state is NodeState.READY
            and node.spec.availability is not Availability.DRAIN
            and not any(_must_leave(state, use.volume_id) for use in old.volumes)
        ):
            return True
    return False


def _must_leave(state: StoreState, volume_id: VolumeId) -> bool:
    """Return whether tasks must stop using a volume, because it is being drained or was removed."""
    volume = state.volumes.get(volume_id)
    return volume is None or volume.pending_delete or volume.spec.availability is VolumeAvailability.DRAIN
