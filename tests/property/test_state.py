"""Any sequence of transactions is atomic, produces the same state on every manager, and keeps the indexes correct."""

from __future__ import annotations

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import Node, Object, Service, SpecVersion, Task, TaskStatus
from swarmbus.kit.model.specs import Annotations, EndpointSpec, PortConfig, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import ANY_VERSION, Op, Transaction, build_remove_op, build_update_op, create

services = st.builds(
    lambda n, name, port: Service(
        id=ServiceId(f"s{n}"),
        spec=ServiceSpec(
            annotations=Annotations(name=name),
            endpoint=EndpointSpec(ports=(PortConfig(target_port=80, published_port=port),) if port else ()),
        ),
    ),
    st.integers(0, 3),
    st.sampled_from(["web", "Web", "shop"]),
    st.sampled_from([0, 80, 81]),
)
templates = st.builds(
    lambda n, v: SpecVersion(
        id=build_spec_version_id(ServiceId(f"s{n}"), v),
        service_id=ServiceId(f"s{n}"),
        version=v,
        annotations=Annotations(),
        task=TaskSpec(),
    ),
    st.integers(0, 3),
    st.integers(1, 2),
)
tasks = st.builds(
    lambda n, s, v, node, state, wanted: Task(
        id=TaskId(f"t{n}"),
        service_id=ServiceId(f"s{s}"),
        spec_version=v,
        node_id=node,
        status=TaskStatus(state=state),
        desired_state=wanted,
    ),
    st.integers(0, 5),
    st.integers(0, 3),
    st.integers(1, 2),
    st.sampled_from([None, NodeId("n0"), NodeId("n1")]),
    st.sampled_from([TaskState.NEW, TaskState.ASSIGNED, TaskState.RUNNING, TaskState.FAILED]),
    st.sampled_from([TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN, TaskState.REMOVE]),
)
nodes = st.builds(lambda n: Node(id=NodeId(f"n{n}")), st.integers(0, 1))
objects: st.SearchStrategy[Object] = st.one_of(services, templates, tasks, nodes)
bases = st.one_of(st.just(ANY_VERSION), st.integers(0, 12))
ops = st.one_of(
    objects.map(create),
    st.builds(lambda obj, base: build_update_op(obj, base=base), objects, bases),
    st.builds(lambda obj, base: build_remove_op(obj, base=base), objects, bases),
)
scripts = st.lists(st.lists(ops, min_size=1, max_size=4), max_size=14)


def transactions(script: list[list[Op]]) -> list[Transaction]:
    return [Transaction(client="c", sequence=n, at=float(n), ops=tuple(group)) for n, group in enumerate(script)]


@given(scripts)
def test_managers_and_replica_reach_same_state(script: list[list[Op]]) -> None:
    one, two, replica = StoreState(), StoreState(), StoreState()
    for transaction in transactions(script):
        result, changes = one.apply(transaction)
        assert two.apply(msgspec.msgpack.decode(msgspec.msgpack.encode(transaction), type=Transaction)) == (
            result,
            changes,
        )
        if result.conflict is None:
            replica.apply_committed_changes(result.version, changes, transaction.at)
    by_id = {(change.table, change.id): change for change in one.iter_objects_as_creates()}
    assert list(one.iter_objects_as_creates()) == list(two.iter_objects_as_creates())
    assert {(change.table, change.id): change for change in replica.iter_objects_as_creates()} == by_id


@given(scripts)
def test_rejected_transaction_has_no_effect(script: list[list[Op]]) -> None:
    state = StoreState()
    for transaction in transactions(script):
        before = {(change.table, change.id): change for change in state.iter_objects_as_creates()}, state.version
        result, changes = state.apply(transaction)
        if result.conflict is not None:
            assert not changes
            assert (
                {(change.table, change.id): change for change in state.iter_objects_as_creates()},
                state.version,
            ) == before


@given(scripts)
def test_indexes_match_full_scan(script: list[list[Op]]) -> None:
    state = StoreState()
    for transaction in transactions(script):
        state.apply(transaction)
    for service_id in {task.service_id for task in state.tasks.values()}:
        scanned = {task.id for task in state.tasks.values() if task.service_id == service_id}
        assert set(state.tasks_of_service(service_id)) == scanned
    for node_id in ("n0", "n1"):
        scanned = {task.id for task in state.tasks.values() if task.node_id == node_id}
        assert set(state.tasks_of_node(NodeId(node_id))) == scanned
    names = [service.spec.annotations.name.lower() for service in state.services.values()]
    assert len(names) == len(set(names))
    for service in state.services.values():
        assert state.find_service_by_name(service.spec.annotations.name) == service
        assert state.ports.find_conflict(service) is None
