"""Lists and counts tasks. The list is long in a large cluster, so it is produced in batches, at the reader's pace.

Invariants: all batches reflect the state at the time that the first one was requested.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, product

from swarmbus.dispatcher.core.control.filters import matches_any, matches_id_prefix, matches_labels
from swarmbus.dispatcher.core.planning.time_slicing import iter_batches
from swarmbus.kit.messages.control import Filters, ListRequest, TaskCount, TaskCounts, TaskList
from swarmbus.kit.model.ids import ServiceId, SpecVersionId, build_spec_version_id
from swarmbus.kit.model.liveness import is_task_running
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tasks import LazyTaskCollection

GROUPING_BATCH_SIZE = 5000
"""The number of tasks to group by service before yielding to other work. Grouping doesn't load the full tasks."""
EMPTY_BATCH = TaskList()
"""An empty batch. Yielding it lets the caller pause and run other work."""
TaskPredicate = Callable[[Task], bool]


def list_tasks(state: StoreState, request: ListRequest) -> Iterator[TaskList]:
    """Yield tasks sorted by service name, slot, and age (newest first), followed by the templates that they refer to.

    If the request has a limit, tasks that should be running but aren't come first, and finished tasks come last.
    """
    yield EMPTY_BATCH  # Always yield at least one batch, even if there are no tasks.
    services, templates = dict(state.services), dict(state.templates)
    groups: defaultdict[ServiceId, list[LazyTaskCollection]] = defaultdict(list)
    for chunk in _snapshot_tasks(state, request.filters).iter_chunks(GROUPING_BATCH_SIZE):
        for service_id, service_tasks in chunk.group_by_service().items():
            groups[service_id].append(service_tasks)
        yield EMPTY_BATCH
    owners = sorted(
        (_ServiceTaskLister(each, services.get(each)) for each in groups), key=lambda owner: (owner.name, owner.id)
    )
    predicates: tuple[TaskPredicate, ...] = (
        (_is_not_yet_running, is_task_running, _is_finished) if request.most > 0 else (_match_any_task,)
    )
    used: dict[SpecVersionId, None] = {}
    left = request.most if request.most > 0 else sys.maxsize
    for predicate, owner in product(predicates, owners):
        for batch in owner.tasks(groups[owner.id], request.filters, predicate):
            tasks = tuple(batch[:left])
            left -= len(tasks)
            used.update(dict.fromkeys(build_spec_version_id(task.service_id, task.spec_version) for task in tasks))
            yield TaskList(tasks=tasks)
        if not left:
            break
    for ids in iter_batches(() if request.bare else used):
        yield TaskList(specs=tuple(templates[each] for each in ids if each in templates))


def count_tasks(state: StoreState) -> Iterator[TaskCounts]:
    """Yield the number of tasks per service and state."""
    yield TaskCounts()  # Always yield at least one batch, even if there are no tasks.
    counts: Counter[tuple[ServiceId, TaskState]] = Counter()
    for chunk in state.tasks.snapshot_all().iter_chunks(GROUPING_BATCH_SIZE):
        counts.update((service_id, task.status.state) for task, service_id, _ in chunk.iter_task_summaries())
        yield TaskCounts()
    for batch in iter_batches(counts.items()):
        yield TaskCounts(
            counts=tuple(
                TaskCount(service_id=service_id, state=state, tasks=tasks) for (service_id, state), tasks in batch
            )
        )


def _is_finished(task: Task) -> bool:
    """Return whether a task has completed or is being shut down."""
    return task.desired_state > TaskState.COMPLETE or task.status.state is TaskState.COMPLETE


def _is_not_yet_running(task: Task) -> bool:
    return not _is_finished(task) and task.status.state is not TaskState.RUNNING


def _match_any_task(task: Task) -> bool:
    return True


def _snapshot_tasks(state: StoreState, filters: Filters) -> LazyTaskCollection:
    if filters.service_ids:
        return state.tasks.snapshot_for_services(filters.service_ids)
    if filters.node_ids:
        return state.tasks.snapshot_for_nodes(filters.node_ids)
    return state.tasks.snapshot_all()


class _ServiceTaskLister:
    """A service whose tasks are listed. The service may have been removed."""

    def __init__(self, service_id: ServiceId, service: Service | None) -> None:
        self.id = service_id
        self.name = service_id if service is None else service.name
        self._labels = {} if service is None else service.spec.annotations.labels

    def tasks(
        self, chunks: Iterable[LazyTaskCollection], filters: Filters, predicate: TaskPredicate
    ) -> Iterator[list[Task]]:
        """Yield the service's matching tasks in batches."""
        if not matches_labels(filters.labels, self._labels):
            return

        def is_selected(outline: Task) -> bool:
            return matches_any(outline.desired_state, filters.desired_states) and predicate(outline)

        found: list[Task] = []
        for batch in iter_batches(chain.from_iterable(chunk.filter_by_template(is_selected) for chunk in chunks)):
            found += [task for task in batch if self._matches_filters(task, filters)]
            yield []
        found.sort(key=lambda task: (task.slot, task.node_id or "", -task.meta.created_at, task.id))
        yield from iter_batches(found)

    def _matches_filters(self, task: Task, filters: Filters) -> bool:
        return (
            matches_any(task.node_id, filters.node_ids)
            and matches_id_prefix(filters, task.id)
            and self._matches_name(task, filters)
        )

    def _matches_name(self, task: Task, filters: Filters) -> bool:
        if not filters.names and not filters.name_prefixes:
            return True
        short = f"{self.name}.{task.slot or task.node_id or 0}"
        full = f"{short}.{task.id}"
        return full in filters.names or short in filters.names or any(map(full.startswith, filters.name_prefixes))
