"""A packed task operation has exactly the same effect as the individual operations, on managers and on replicas."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import Node, PortStatus, SavedVolume, SpecVersion, Task, TaskStatus
from swarmbus.kit.model.specs import Annotations, GenericResource, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.packed_task_writes import PackedTasks, StatusColumns, TaskWritePacker, is_packable
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import (
    OPS_MAX,
    Action,
    ConflictReason,
    Op,
    Transaction,
    TxResult,
    build_update_op,
    create,
)
from swarmbus.kit.state.transaction import StoredObjectChange as Told
from tests.support.seeds import limit_examples

_replace = msgspec.structs.replace
SERVICES = tuple(ServiceId(f"s{number}") for number in range(3))
NODES = (None, NodeId("n0"), NodeId("n1"))

statuses = st.builds(
    TaskStatus,
    state=st.sampled_from([TaskState.NEW, TaskState.PENDING, TaskState.ASSIGNED, TaskState.RUNNING, TaskState.FAILED]),
    timestamp=st.sampled_from([0.0, 1.5]),
    message=st.sampled_from(["", "assigned", "started"]),
    error=st.sampled_from(["", "no suitable node"]),
    container_id=st.sampled_from(["", "c0"]),
    pid=st.sampled_from([0, 4711]),
    exit_code=st.sampled_from([None, 0, 137]),
    ports=st.sampled_from([(), (PortStatus(target_port=80, port=20000),)]),
    applied_by=st.sampled_from(["", "m0", "m1"]),
    applied_at=st.sampled_from([0.0, 2.5]),
    ran_s=st.sampled_from([0.0, 9.0]),
)
tasks = st.builds(
    Task,
    id=st.builds(lambda number: TaskId(f"t{number}"), st.integers(0, 7)),
    service_id=st.sampled_from(SERVICES),
    spec_version=st.integers(1, 2),
    slot=st.integers(0, 3),
    node_id=st.sampled_from(NODES),
    desired_state=st.sampled_from([TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN]),
    status=statuses,
    job_iteration=st.integers(0, 1),
    attempt=st.integers(0, 1),
    reason=st.sampled_from(["", "moved"]),
    generic=st.sampled_from([(), (GenericResource(kind="gpu", count=1, names=("g0",)),)]),
)


class Change(msgspec.Struct, frozen=True):
    """One write: the new task, and the fields that it keeps from the existing task."""

    task: Task
    keeps: frozenset[str]
    stale: bool


KEEPABLE_FIELDS = (
    "service_id",
    "spec_version",
    "slot",
    "job_iteration",
    "attempt",
    "status",
    "node_id",
    "generic",
    "reason",
)
changes = st.builds(
    Change,
    task=tasks,
    keeps=st.frozensets(st.sampled_from(KEEPABLE_FIELDS)),
    stale=st.sampled_from([False] * 9 + [True]),
)
scripts = st.lists(
    st.tuples(st.lists(changes, min_size=1, max_size=6, unique_by=lambda change: change.task.id), st.none() | statuses),
    max_size=10,
)


def initial_state() -> StoreState:
    """Return a state with nodes and the spec versions of two services."""
    state = StoreState()
    specs = [
        SpecVersion(id=build_spec_version_id(s, v), service_id=s, version=v, annotations=Annotations(), task=TaskSpec())
        for s in SERVICES[:2]
        for v in (1, 2)
    ]
    ops = (*map(create, specs), *(create(Node(id=NodeId(name))) for name in ("n0", "n1")))
    state.apply(Transaction(client="setup", sequence=1, at=0.5, ops=ops))
    return state


def writes(state: StoreState, script: tuple[list[Change], TaskStatus | None]) -> list[tuple[Task | None, Task]]:
    """Return each task before and after a write. ``script`` can set one status for all of them."""
    found: list[tuple[Task | None, Task]] = []
    for change in script[0]:
        before, after = state.tasks.get(change.task.id), change.task
        if script[1] is not None:
            after = _replace(after, status=script[1])
        if before is not None:
            after = _replace(after, meta=before.meta, **{name: getattr(before, name) for name in change.keeps})
            if change.stale:
                before = _replace(before, meta=_replace(before.meta, version=before.meta.version - 1))
        found.append((None if change.stale and change.task.slot == 3 else before, after))
    return found


def plain(pairs: list[tuple[Task | None, Task]]) -> tuple[Op, ...]:
    return tuple(create(new) if old is None else build_update_op(new, base=old.meta.version) for old, new in pairs)


def packed(pairs: list[tuple[Task | None, Task]]) -> tuple[Op, ...]:
    packer, rest = TaskWritePacker(), []
    for old, new in pairs:
        if old is None:
            packer.create(new)
        elif is_packable(old, new):
            packer.update(old, new)
        else:
            rest.append(build_update_op(new, base=old.meta.version))
    op = packer.build_operation()
    return (*rest, *(() if op is None else (op,)))


def snapshot(state: StoreState) -> tuple[object, ...]:
    """Return everything that can be read from a state."""
    return (
        state.version,
        dict(state.tasks),
        {service: dict(state.tasks_of_service(service)) for service in SERVICES},
        {node: dict(state.tasks_of_node(node)) for node in NODES if node is not None},
    )


def run(state: StoreState, number: int, ops: tuple[Op, ...]) -> tuple[TxResult, tuple[Told, ...]]:
    """Apply a transaction after a round trip through the log encoding."""
    transaction = Transaction(client="c", sequence=number, at=float(number), ops=ops)
    return state.apply(msgspec.msgpack.decode(msgspec.msgpack.encode(transaction), type=Transaction))


@settings(max_examples=limit_examples(100, ci=30))
@given(scripts)
def test_batched_task_writes_have_same_effect_as_individual_writes(
    script: list[tuple[list[Change], TaskStatus | None]],
) -> None:
    one, other, replica = initial_state(), initial_state(), initial_state()
    for number, part in enumerate(script):
        pairs = writes(one, part)
        expected, _ = run(one, number, plain(pairs))
        result, changes = run(other, number, packed(pairs))
        assert (result.conflict is None) == (expected.conflict is None)
        before = dict(replica.tasks)
        for event in replica.apply_committed_changes(result.version, changes, float(number)):
            assert event.old == before.get(TaskId(event.object.id))
            assert event.action is (Action.CREATE if event.old is None else Action.UPDATE)
        assert snapshot(one) == snapshot(other) == snapshot(replica)


@settings(max_examples=limit_examples(100, ci=30))
@given(scripts.filter(bool))
def test_rejected_transaction_with_batched_task_writes_has_no_effect(
    script: list[tuple[list[Change], TaskStatus | None]],
) -> None:
    state = initial_state()
    for number, part in enumerate(script):
        before = snapshot(state)
        ghost = Task(id=TaskId("ghost"), service_id=ServiceId("nobody"), spec_version=1)
        ops = (*packed(writes(state, part)), create(ghost))
        result, changes = state.apply(Transaction(client="c", sequence=2 * number, at=1.0, ops=ops))
        assert result.conflict is not None
        assert not changes
        assert snapshot(state) == before
        state.apply(Transaction(client="c", sequence=2 * number + 1, at=1.0, ops=packed(writes(state, part))))


def test_task_batch_encoding_accounts_for_every_task_status_field() -> None:
    others = {"applied_by", "applied_at", "saved", "reason"}  # shared by all rows, or never packed
    assert {*StatusColumns.__struct_fields__} | others == set(TaskStatus.__struct_fields__)
    task = Task(id=TaskId("t"), service_id=SERVICES[0], spec_version=1)
    saved = (SavedVolume(id="b", at=1.0),)
    assert not is_packable(task, _replace(task, status=_replace(task.status, saved=saved)))


def make_pack(tasks: int) -> Op:
    packer = TaskWritePacker()
    for number in range(tasks):
        packer.create(Task(id=TaskId(f"t{number}"), service_id=SERVICES[0], spec_version=1, node_id=NODES[1]))
    op = packer.build_operation()
    assert op is not None
    return op


def rejection_reason(state: StoreState, op: Op) -> ConflictReason | None:
    conflict = state.apply(Transaction(client="c", sequence=state.version, at=1.0, ops=(op,)))[0].conflict
    return None if conflict is None else conflict.reason


def test_each_task_in_batch_counts_toward_transaction_operation_limit() -> None:
    assert rejection_reason(initial_state(), make_pack(OPS_MAX)) is None
    state = initial_state()
    assert rejection_reason(state, make_pack(OPS_MAX + 1)) is ConflictReason.TOO_LARGE
    assert not state.tasks


def _damaged(field: str, value: object) -> bytes:
    pack = msgspec.msgpack.decode(make_pack(2).object, type=PackedTasks)
    created = _replace(pack.created[0], **{field: value})
    return msgspec.msgpack.encode(_replace(pack, created=(created,)))


@pytest.mark.parametrize(
    ("field", "value"), [("slots", (1,)), ("of", (0, 7)), ("of", (0, -1)), ("of", (0,)), ("services", ())]
)
def test_task_batch_with_inconsistent_columns_is_rejected(field: str, value: object) -> None:
    op = Op(action=Action.TASKS, table=Table.TASK, id="t0", object=_damaged(field, value))
    state = initial_state()
    assert rejection_reason(state, op) is ConflictReason.MALFORMED
    assert not state.tasks


def test_undecodable_task_batch_is_rejected() -> None:
    for junk in (b"", b"\xc1", msgspec.msgpack.encode({"births": 1})):
        op = Op(action=Action.TASKS, table=Table.TASK, id="t0", object=junk)
        assert rejection_reason(initial_state(), op) is ConflictReason.MALFORMED


def test_empty_task_batch_produces_no_store_operation() -> None:
    assert TaskWritePacker().build_operation() is None
