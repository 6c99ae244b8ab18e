"""Compares the store with a dictionary model: each transaction's outcome, objects, watch events, and audit record.

Each run simulates a random user whose writes are mostly valid. Writes are based on the latest version, an old version,
or any version. Some are retried, and some violate a rule partway through. The model reimplements the rules without
indexes.
"""

from __future__ import annotations

import random
from collections.abc import Iterator

import msgspec
from hypothesis import given, note
from hypothesis import strategies as st

from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import Meta, Node, Object, Service, SpecVersion, Task, TaskStatus
from swarmbus.kit.model.specs import Annotations, EndpointSpec, PortConfig, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.audit import pack_records_into_blocks
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TABLE_OF, Table
from swarmbus.kit.state.transaction import (
    ANY_VERSION,
    Action,
    Op,
    Transaction,
    TxResult,
    build_remove_op,
    build_update_op,
    create,
)
from swarmbus.kit.store.replica import diff_against_snapshot
from swarmbus.raft.core.audit_log import AuditLog
from swarmbus.raft.core.commands import encode_transactions
from swarmbus.raft.core.entries import Entry
from swarmbus.raft.core.state_machine import ReplicatedStateMachine
from swarmbus.raft.core.watch_buffer import WatchRingBuffer
from swarmbus.raft.shell.audit import iter_all_audit_blocks

_replace = msgspec.structs.replace
TRANSACTIONS = 70
SERVICES, NODES = ("s1", "s2", "s3"), ("n1", "n2")
STATES = (TaskState.NEW, TaskState.ASSIGNED, TaskState.RUNNING, TaskState.FAILED)
WANTED = (TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN, TaskState.REMOVE)
Key = tuple[Table, str]
Touched = tuple[Table, Object | None, Object | None]


def key_of(obj: Object) -> Key:
    return TABLE_OF[type(obj)], obj.id


class StoreModel:
    """A simple, slow model of the store."""

    def __init__(self) -> None:
        self.version = 0
        self.objects: dict[Key, Object] = {}
        self.results: dict[int, TxResult] = {}
        self.history: list[tuple[int, str, tuple[Touched, ...]]] = []

    def apply(self, transaction: Transaction, writes: list[tuple[Op, Object]]) -> bool:
        """Apply a transaction atomically, and return whether it succeeded."""
        after = dict(self.objects)
        for op, obj in writes:
            old = after.get(key_of(obj))
            if violates_rule(after, op, old, obj):
                return False
            if op.action is Action.REMOVE:
                del after[key_of(obj)]
            else:
                created = transaction.at if old is None else old.meta.created_at
                meta = Meta(version=self.version + 1, created_at=created, updated_at=transaction.at)
                after[key_of(obj)] = _replace(obj, meta=meta)
        touched = {key_of(obj): (self.objects.get(key_of(obj)), after.get(key_of(obj))) for _, obj in writes}
        record = tuple((table, old, new) for (table, _), (old, new) in touched.items() if old is not new)
        self.version += 1
        self.objects = after
        self.history.append((self.version, transaction.actor, record))
        return True


def violates_rule(objects: dict[Key, Object], op: Op, old: Object | None, new: Object) -> bool:
    if (op.action is Action.CREATE) != (old is None):
        return True
    if old is not None and op.base not in (ANY_VERSION, old.meta.version):
        return True
    others = [each for each in objects.values() if each.id != new.id]
    tasks = [each for each in objects.values() if isinstance(each, Task)]
    match new:
        case SpecVersion() if op.action is Action.REMOVE:
            return any((task.service_id, task.spec_version) == (new.service_id, new.version) for task in tasks)
        case _ if op.action is Action.REMOVE:
            return False
        case Service():
            services = [each for each in others if isinstance(each, Service)]
            return any(each.spec.annotations.name == new.spec.annotations.name for each in services) or any(
                each.spec.endpoint.ports == new.spec.endpoint.ports != () for each in services
            )
        case Task() if isinstance(old, Task):
            return new.status.state < old.status.state or new.desired_state < old.desired_state
        case Task():
            return (Table.SPEC, build_spec_version_id(new.service_id, new.spec_version)) not in objects
        case _:
            return False


class Run:
    """The store and its model, driven by the same user, with a watcher that often disconnects."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.machine = ReplicatedStateMachine()
        self.machine.ring = WatchRingBuffer(bytes_max=4000)
        self.machine.audit_log = AuditLog(bytes_max=40_000)
        self.model = StoreModel()
        self.done: list[Transaction] = []
        self.watcher = StoreState()

    def run(self) -> None:
        for sequence in range(TRANSACTIONS):
            if self.done and self.rng.random() < 0.1:
                self._repeat(self.rng.choice(self.done))
            self._write(sequence)
            self._compare()
            if self.rng.random() < 0.2:
                self._watch()
            if self.rng.random() < 0.1:
                loose = self.machine.audit_log.freeze().loose
                self.machine.audit_log.replace_records_with_blocks(loose, tuple(pack_records_into_blocks(loose)))
        self._compare_audit_log()

    # -- the user

    def _write(self, sequence: int) -> None:
        writes = [self._op() for _ in range(self.rng.choice((1, 1, 2, 4)))]
        ops = tuple(op for op, _ in writes)
        actor = self.rng.choice(("ann", "bob"))
        transaction = Transaction(client="c", sequence=sequence, at=float(sequence), ops=ops, actor=actor)
        before = self.model.version
        is_done = self.model.apply(transaction, writes)
        result = self._apply(transaction)
        assert (result.conflict is None) == is_done, result
        assert result.version == before + is_done
        self.model.results[sequence] = result
        self.done.append(transaction)

    def _repeat(self, transaction: Transaction) -> None:
        assert self._apply(transaction) == self.model.results[transaction.sequence], (
            "a repeated transaction must return its original result"
        )
        self._compare()

    def _apply(self, transaction: Transaction) -> TxResult:
        entry = Entry(encode_transactions([transaction]), self.machine.applied_index + 1, 1)
        ((_, _, result),) = self.machine.apply(entry)
        return result

    def _op(self) -> tuple[Op, Object]:
        rng = self.rng
        obj = rng.choice((self._service, self._spec, self._task, self._task, self._task, self._node))()
        known = self.model.objects.get(key_of(obj))
        if known is None and rng.random() < 0.95:
            return create(obj), obj
        newest = 0 if known is None else known.meta.version
        base = rng.choice((newest, newest, newest, newest, ANY_VERSION, newest - 1, newest + 1))
        match rng.randrange(8):
            case 0:
                return create(obj), obj
            case 1 | 2:
                return build_remove_op(obj, base=base), obj
            case _:
                return build_update_op(obj, base=base), obj

    def _service(self) -> Service:
        ports = self.rng.choice(((), (80,), (81,)))
        name = Annotations(name=self.rng.choice(("web", "shop", "mail")))
        endpoint = EndpointSpec(ports=tuple(PortConfig(target_port=80, published_port=port) for port in ports))
        return Service(id=ServiceId(self.rng.choice(SERVICES)), spec=ServiceSpec(annotations=name, endpoint=endpoint))

    def _spec(self) -> SpecVersion:
        service, version = ServiceId(self.rng.choice(SERVICES)), self.rng.choice((1, 2))
        return SpecVersion(
            id=build_spec_version_id(service, version),
            service_id=service,
            version=version,
            annotations=Annotations(),
            task=TaskSpec(),
        )

    def _task(self) -> Task:
        name = TaskId(f"t{self.rng.randrange(6)}")
        known = self.model.objects.get((Table.TASK, name))
        state, wanted = self.rng.choice(STATES), self.rng.choice(WANTED)
        if isinstance(known, Task):
            if self.rng.random() < 0.7:
                state, wanted = max(state, known.status.state), max(wanted, known.desired_state)
            return _replace(known, status=TaskStatus(state=state), desired_state=wanted)
        return Task(
            id=name,
            service_id=ServiceId(self.rng.choice(SERVICES)),
            spec_version=self.rng.choice((1, 2)),
            node_id=self.rng.choice((None, *map(NodeId, NODES))),
            status=TaskStatus(state=state),
            desired_state=wanted,
        )

    def _node(self) -> Node:
        return Node(id=NodeId(self.rng.choice(NODES)), remote_addr=self.rng.choice(("a", "b")))

    # -- invariants

    def _compare(self) -> None:
        state, objects = self.machine.state, self.model.objects
        assert state.version == self.model.version
        assert {key_of(obj): obj for obj in all_objects(state)} == objects
        tasks = [each for each in objects.values() if isinstance(each, Task)]
        for service in map(ServiceId, SERVICES):
            assert dict(state.tasks_of_service(service)) == {t.id: t for t in tasks if t.service_id == service}
        for node in map(NodeId, NODES):
            assert dict(state.tasks_of_node(node)) == {t.id: t for t in tasks if t.node_id == node}

    def _watch(self) -> None:
        """Reconnect the watcher, which resumes from its version or, if that is too old, loads the full state."""
        ring, watcher = self.machine.ring, self.watcher
        if not ring.can_resume_from(watcher.version):
            full = list(self.machine.state.iter_objects_as_creates())
            watcher.apply_committed_changes(
                self.machine.state.version, tuple(diff_against_snapshot(watcher, full)), 0.0
            )
        while watcher.version < ring.newest_version:
            version, changes, origin = ring.get_transaction_after(watcher.version)
            watcher.apply_committed_changes(version, changes, origin.at)
        assert watcher.version == self.model.version
        assert {key_of(obj): obj for obj in all_objects(watcher)} == self.model.objects

    def _compare_audit_log(self) -> None:
        records = [
            (version, origin.actor, tuple((event.table, event.old, event.new) for event in events))
            for block in iter_all_audit_blocks(self.machine.audit_log.freeze())
            for version, origin, events in block.records()
        ]
        assert records, "the history limit must allow some records"
        assert records == self.model.history[-len(records) :], "only the oldest records may be evicted"


def all_objects(state: StoreState) -> Iterator[Object]:
    return (obj for _, objects in state.take_snapshot().tables for obj in objects)


@given(seed=st.integers(0, 2**32))
def test_store_matches_dictionary_model(seed: int) -> None:
    note(f"seed {seed}")
    Run(seed).run()
