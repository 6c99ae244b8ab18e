"""The task table and its indexes. Running and finished tasks are stored in a compact form that takes half the memory.

Nearly all tasks in a large cluster are in these states, and they are rarely read until they change. ``State`` owns the
table and exposes it as a plain mapping. Invariant: a task that is read equals the task that was stored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, ValuesView
from itertools import chain, islice
from sys import intern
from typing import cast

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Meta, NetworkAddresses, PortStatus, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.tables import encode_object

TEMPLATES_MAX = 4096
"""Maximum number of cached templates, which similar tasks share. The cache is cleared when it is full."""

_RUNNING = TaskState.RUNNING


class _PerTaskFields(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The fields that differ between most tasks. The last four are omitted if they are all empty."""

    created_at: float
    updated_at: float
    timestamp: float
    applied_at: float
    version: int
    spec_version: int
    slot: int
    pid: int
    ran_s: float = 0.0
    container_id: str = ""
    networks: tuple[NetworkAddresses, ...] = ()
    ports: tuple[PortStatus, ...] = ()


_encode_into = msgspec.msgpack.Encoder().encode_into
_decode = msgspec.msgpack.Decoder(_PerTaskFields).decode


class CompactTask(msgspec.Struct, frozen=True, gc=False):
    """A task in compact form: its IDs, its encoded unique fields, and a template that it shares with similar tasks."""

    form: Task
    id: TaskId
    service_id: ServiceId
    node_id: NodeId | None
    own: bytes

    def expand(self) -> Task:
        own = _decode(self.own)
        return replace(
            self.form,
            id=self.id,
            meta=Meta(version=own.version, created_at=own.created_at, updated_at=own.updated_at),
            service_id=self.service_id,
            spec_version=own.spec_version,
            slot=own.slot,
            node_id=self.node_id,
            networks=own.networks,
            status=replace(
                self.form.status,
                timestamp=own.timestamp,
                applied_at=own.applied_at,
                ran_s=own.ran_s,
                pid=own.pid,
                ports=own.ports,
                container_id=own.container_id,
            ),
        )


StoredTask = Task | CompactTask


class LazyTaskCollection(ValuesView[Task]):
    """A view of tasks that expands each one during iteration."""

    def __init__(self, stored: Collection[StoredTask]) -> None:
        self._stored = stored

    def __len__(self) -> int:
        return len(self._stored)

    def __iter__(self) -> Iterator[Task]:
        return (stored if type(stored) is Task else stored.expand() for stored in self._stored)  # type: ignore[union-attr]

    def __contains__(self, task: object) -> bool:
        return any(task == each for each in self)

    def iter_task_summaries(self) -> Iterator[tuple[Task, ServiceId, NodeId | None]]:
        """Yield each task's shared fields (such as its states), service ID, and node ID, without expanding the task."""
        for stored in self._stored:
            yield (stored if isinstance(stored, Task) else stored.form), stored.service_id, stored.node_id

    def list_templates(self) -> Collection[Task]:
        """Return the tasks' shared fields, usually only once for all tasks that have the same ones."""
        templates = [stored if isinstance(stored, Task) else stored.form for stored in self._stored]
        return dict(zip(map(id, templates), templates, strict=True)).values()

    def filter_by_template(self, predicate: Callable[[Task], bool]) -> LazyTaskCollection:
        """Return the tasks whose shared fields satisfy the predicate."""
        found, checked, is_match = [], None, False
        for stored in self._stored:
            shared = stored if isinstance(stored, Task) else stored.form
            if shared is not checked:
                checked, is_match = shared, predicate(shared)
            if is_match:
                found.append(stored)
        return LazyTaskCollection(found)

    def iter_chunks(self, size: int) -> Iterator[LazyTaskCollection]:
        """Yield the tasks in chunks of at most ``size``."""
        rest = iter(self._stored)
        while chunk := list(islice(rest, size)):
            yield LazyTaskCollection(chunk)

    def group_by_service(self) -> dict[ServiceId, LazyTaskCollection]:
        """Group the tasks by service, without expanding them."""
        groups: defaultdict[ServiceId, list[StoredTask]] = defaultdict(list)
        for stored in self._stored:
            groups[stored.service_id].append(stored)
        return {service: LazyTaskCollection(group) for service, group in groups.items()}


class LazyTaskMapping(Mapping[TaskId, Task]):
    __slots__ = ("_stored",)

    def __init__(self, stored: Mapping[TaskId, StoredTask]) -> None:
        self._stored = stored

    def __getitem__(self, task_id: TaskId) -> Task:
        task = self.get(task_id)
        if task is None:
            raise KeyError(task_id)
        return task

    def get(self, task_id: TaskId, default: Task | None = None) -> Task | None:  # type: ignore[override]
        stored = self._stored.get(task_id)
        if stored is None:
            return default
        return stored if type(stored) is Task else stored.expand()  # type: ignore[union-attr]

    def values(self) -> LazyTaskCollection:
        return LazyTaskCollection(tuple(self._stored.values()))

    def __contains__(self, task_id: object) -> bool:
        """Return whether a task with this ID exists, without expanding it."""
        return task_id in self._stored

    def __iter__(self) -> Iterator[TaskId]:
        return iter(self._stored)

    def __len__(self) -> int:
        return len(self._stored)


class TaskTable(LazyTaskMapping):
    __slots__ = ("_buffer", "_by_node", "_by_service", "_templates")

    def __init__(self) -> None:
        self._stored: dict[TaskId, StoredTask] = {}
        self._by_service: defaultdict[ServiceId, dict[TaskId, StoredTask]] = defaultdict(dict)
        self._by_node: defaultdict[NodeId, list[TaskId]] = defaultdict(list)
        """The task IDs of each node, in lists, which take a third of the memory of dicts.

        A node has few enough tasks for a linear search. A service might not, so ``_by_service`` uses dicts.
        """
        self._templates: dict[bytes, Task] = {}
        self._buffer = bytearray()
        """A reusable encoding buffer.

        It saves memory, because the bytes objects that the encoder returns are overallocated.
        """

    def values(self) -> LazyTaskCollection:
        return LazyTaskCollection(self._stored.values())

    def get_service_tasks(self, service: ServiceId) -> LazyTaskMapping:
        return LazyTaskMapping(self._by_service.get(service, {}))

    def get_node_tasks(self, node: NodeId) -> LazyTaskMapping:
        return LazyTaskMapping({each: self._stored[each] for each in self._by_node.get(node, ())})

    def snapshot_all(self) -> LazyTaskCollection:
        """Return a snapshot of all tasks, which a slow reader can iterate over while the table changes."""
        return LazyTaskCollection(tuple(self._stored.values()))

    def snapshot_for_services(self, services: Iterable[ServiceId]) -> LazyTaskCollection:
        return self._snapshot_by_ids(self._by_service.get(each, {}) for each in dict.fromkeys(services))

    def snapshot_for_nodes(self, nodes: Iterable[NodeId]) -> LazyTaskCollection:
        return self._snapshot_by_ids(self._by_node.get(each, []) for each in dict.fromkeys(nodes))

    def get_many(self, ids: Iterable[TaskId]) -> list[Task | None]:
        """Return the tasks with these IDs, with None for each missing one."""
        found = list(map(self._stored.get, ids))
        if CompactTask not in set(map(type, found)):
            return cast("list[Task | None]", found)
        return [stored.expand() if isinstance(stored, CompactTask) else stored for stored in found]

    def put(self, pairs: Iterable[tuple[Task | None, Task]]) -> None:
        stored, by_service, by_node = self._stored, self._by_service, self._by_node
        for old, new in pairs:
            service, node = new.service_id, new.node_id
            task_id, old_service, old_node = (
                (new.id, None, None) if old is None else (old.id, old.service_id, old.node_id)
            )
            if old_service is not None and old_service != service:
                self._remove_from_service(old_service, task_id)
            compact = new if new.status.state < _RUNNING else self._to_compact_task(task_id, new)
            stored[task_id] = by_service[service][task_id] = compact
            if old_node != node:
                if old_node is not None:
                    self._remove_from_node(old_node, task_id)
                if node is not None:
                    by_node[node].append(task_id)

    def remove_task(self, task: Task) -> None:
        del self._stored[task.id]
        self._remove_from_service(task.service_id, task.id)
        if task.node_id is not None:
            self._remove_from_node(task.node_id, task.id)

    def _snapshot_by_ids(self, ids: Iterable[Iterable[TaskId]]) -> LazyTaskCollection:
        return LazyTaskCollection([self._stored[each] for each in chain.from_iterable(ids)])

    def _remove_from_service(self, service: ServiceId, task_id: TaskId) -> None:
        tasks = self._by_service[service]
        del tasks[task_id]
        if not tasks:
            del self._by_service[service]

    def _remove_from_node(self, node: NodeId, task_id: TaskId) -> None:
        tasks = self._by_node[node]
        tasks.remove(task_id)
        if not tasks:
            del self._by_node[node]

    def _to_compact_task(self, task_id: TaskId, task: Task) -> CompactTask:
        meta, status = task.meta, task.status
        times = meta.created_at, meta.updated_at, status.timestamp, status.applied_at
        more = status.ran_s, status.container_id, task.networks, status.ports
        own = (*times, meta.version, task.spec_version, task.slot, status.pid, *(more if any(more) else ()))
        _encode_into(own, self._buffer)
        return CompactTask(
            form=self._intern_shared_fields(task),
            id=task_id,
            service_id=ServiceId(intern(task.service_id)),
            node_id=None if task.node_id is None else NodeId(intern(task.node_id)),
            own=bytes(self._buffer),
        )

    def _intern_shared_fields(self, task: Task) -> Task:
        """Return a task without its unique fields. Tasks that are otherwise equal share one object.

        Of each port on which the task listens, the result has only the target and the protocol.
        """
        listening = (each for each in task.status.ports if 0 < each.port < 1 << 16)
        ports = tuple(PortStatus(target_port=each.target_port, protocol=each.protocol, port=0) for each in listening)
        status = replace(task.status, timestamp=0.0, applied_at=0.0, ran_s=0.0, pid=0, ports=ports, container_id="")
        template = replace(
            task,
            id=TaskId(""),
            meta=Meta(),
            service_id=ServiceId(""),
            spec_version=0,
            slot=0,
            node_id=None,
            networks=(),
            status=status,
        )
        key = encode_object(template)
        known = self._templates.get(key)
        if known is None:
            if len(self._templates) >= TEMPLATES_MAX:
                self._templates.clear()
            known = self._templates[key] = template
        return known
