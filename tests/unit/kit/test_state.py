"""Tests the store's state machine: transactions are atomic and deterministic."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import Network, Node, Service, SpecVersion, Task, TaskStatus
from swarmbus.kit.model.specs import (
    Annotations,
    EndpointSpec,
    IpamConfig,
    NetworkSpec,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import PublishMode, TaskState
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import (
    ANY_VERSION,
    Action,
    ConflictReason,
    Op,
    Transaction,
    build_remove_op,
    build_update_op,
    create,
)


class Writer:
    """Applies transactions of one client to a state."""

    def __init__(self, state: StoreState) -> None:
        self.state = state
        self.sequence = 0

    def run(self, *ops: Op) -> ConflictReason | None:
        self.sequence += 1
        transaction = Transaction(client="writer", sequence=self.sequence, at=float(self.sequence), ops=ops)
        result, _ = self.state.apply(transaction)
        return None if result.conflict is None else result.conflict.reason


def service(name: str = "web", *ports: PortConfig) -> Service:
    spec = ServiceSpec(annotations=Annotations(name=name), endpoint=EndpointSpec(ports=ports))
    return Service(id=ServiceId(f"id-{name}"), spec=spec)


def template(of: Service, version: int = 1) -> SpecVersion:
    return SpecVersion(
        id=build_spec_version_id(of.id, version),
        service_id=of.id,
        version=version,
        annotations=of.spec.annotations,
        task=TaskSpec(),
    )


def task(of: Service, name: str = "t1", **fields: object) -> Task:
    return msgspec.structs.replace(Task(id=TaskId(name), service_id=of.id, spec_version=1), **fields)


def stored_task(state: StoreState, name: str = "t1") -> Task:
    return state.tasks[TaskId(name)]


@pytest.fixture
def writer() -> Writer:
    return Writer(StoreState())


def test_applied_transaction_increments_version_and_sets_object_metadata(writer: Writer) -> None:
    web = service()
    assert writer.run(create(web), create(template(web))) is None
    assert writer.run(create(task(web))) is None
    assert writer.state.version == 2
    assert stored_task(writer.state).meta.version == 2
    assert stored_task(writer.state).meta.created_at == 2.0


def test_update_preserves_creation_time(writer: Writer) -> None:
    writer.run(create(service()))
    stored = writer.state.services[ServiceId("id-web")]
    assert writer.run(build_update_op(stored)) is None
    again = writer.state.services[ServiceId("id-web")]
    assert (again.meta.created_at, again.meta.updated_at) == (1.0, 2.0)


def test_conflicting_transaction_changes_nothing(writer: Writer) -> None:
    web = service()
    before = list(writer.state.iter_objects_as_creates())
    assert writer.run(create(web), create(task(web))) is ConflictReason.REFERENCE
    assert list(writer.state.iter_objects_as_creates()) == before
    assert writer.state.version == 0
    assert writer.state.find_service_by_name("web") is None


def test_update_with_stale_version_is_rejected(writer: Writer) -> None:
    writer.run(create(service()))
    stored = writer.state.services[ServiceId("id-web")]
    assert writer.run(build_update_op(stored)) is None
    assert writer.run(build_update_op(stored)) is ConflictReason.VERSION
    assert writer.run(build_update_op(stored, base=ANY_VERSION)) is None


def test_update_and_remove_are_rejected_for_missing_object(writer: Writer) -> None:
    assert writer.run(build_update_op(service())) is ConflictReason.MISSING
    assert writer.run(build_remove_op(service())) is ConflictReason.MISSING


def test_names_are_case_insensitively_unique_until_removed(writer: Writer) -> None:
    first = service("web")
    assert writer.run(create(first)) is None
    other = Service(id=ServiceId("other"), spec=ServiceSpec(annotations=Annotations(name="WEB")))
    assert writer.run(create(other)) is ConflictReason.NAME
    assert writer.run(build_remove_op(first, base=ANY_VERSION)) is None
    assert writer.run(create(other)) is None


def test_duplicate_ingress_port_is_rejected(writer: Writer) -> None:
    port = PortConfig(target_port=80, published_port=8080)
    assert writer.run(create(service("web", port))) is None
    assert writer.run(create(service("shop", port))) is ConflictReason.PORT


def test_duplicate_host_mode_port_is_allowed(writer: Writer) -> None:
    port = PortConfig(target_port=80, published_port=8080, publish_mode=PublishMode.HOST)
    assert writer.run(create(service("web", port))) is None
    assert writer.run(create(service("shop", port))) is None


@pytest.mark.parametrize("field", ["status", "desired_state"])
def test_task_state_cannot_move_backward(writer: Writer, field: str) -> None:
    web = service()
    running = task(web, status=TaskStatus(state=TaskState.RUNNING), desired_state=TaskState.SHUTDOWN)
    writer.run(create(web), create(template(web)), create(running))
    back: dict[str, object] = {"status": TaskStatus(state=TaskState.READY), "desired_state": TaskState.RUNNING}
    older = msgspec.structs.replace(stored_task(writer.state), **{field: back[field]})
    assert writer.run(build_update_op(older)) is ConflictReason.BACKWARD


@pytest.mark.parametrize("node", [None, NodeId("n1")])
def test_task_spec_cannot_be_removed_while_task_references_it(writer: Writer, node: NodeId | None) -> None:
    web = service()
    writer.run(create(web), create(template(web)), create(task(web, node_id=node)))
    assert writer.run(build_remove_op(template(web), base=ANY_VERSION)) is ConflictReason.REFERENCE
    assert (
        writer.run(build_remove_op(task(web), base=ANY_VERSION), build_remove_op(template(web), base=ANY_VERSION))
        is None
    )


def test_duplicate_transaction_returns_cached_result_and_applies_once(writer: Writer) -> None:
    transaction = Transaction(client="c", sequence=7, at=1.0, ops=(create(service()),))
    first, changes = writer.state.apply(transaction)
    again, no_changes = writer.state.apply(transaction)
    assert first == again
    assert changes
    assert not no_changes
    assert writer.state.version == 1


def test_malformed_object_bytes_are_rejected(writer: Writer) -> None:
    junk = Op(action=Action.CREATE, table=Table.NODE, id="n", object=b"\xc1")
    assert writer.run(junk) is ConflictReason.MALFORMED
    liar = Op(action=Action.CREATE, table=Table.NODE, id="n", object=msgspec.msgpack.encode(Node(id=NodeId("m"))))
    assert writer.run(liar) is ConflictReason.MALFORMED
    twin = msgspec.structs.replace(template(service()), id=build_spec_version_id(ServiceId("other"), 1))
    assert writer.run(create(twin)) is ConflictReason.MALFORMED


def test_transaction_that_raises_during_apply_is_rejected_atomically(writer: Writer) -> None:
    def network(name: str, subnet: str) -> Network:
        spec = NetworkSpec(annotations=Annotations(name=name))
        return Network(id=NetworkId(name), spec=spec, ipam=(IpamConfig(subnet=subnet),))

    assert writer.run(create(network("a", "10.0.0.0/24"))) is None
    before = list(writer.state.iter_objects_as_creates())
    assert writer.run(create(service()), create(network("b", "nonsense"))) is ConflictReason.MALFORMED
    assert list(writer.state.iter_objects_as_creates()) == before


def test_replica_matches_store_after_applying_all_changes(writer: Writer) -> None:
    replica = StoreState()
    web = service()
    script = [
        (create(web), create(template(web))),
        (create(task(web)),),
        (build_remove_op(task(web), base=ANY_VERSION),),
    ]
    for sequence, ops in enumerate(script):
        result, changes = writer.state.apply(Transaction(client="c", sequence=sequence, at=0.0, ops=ops))
        events = replica.apply_committed_changes(result.version, changes, 0.0)
        assert [event.action for event in events] == [op.action for op in ops]
    assert list(replica.iter_objects_as_creates()) == list(writer.state.iter_objects_as_creates())
    assert replica.tasks_of_service(web.id) == {}


def test_tasks_are_indexed_by_service_and_node(writer: Writer) -> None:
    web = service()
    placed = task(web, node_id=NodeId("n1"))
    writer.run(create(web), create(template(web)), create(placed))
    assert set(writer.state.tasks_of_service(web.id)) == {TaskId("t1")}
    assert set(writer.state.tasks_of_node(NodeId("n1"))) == {TaskId("t1")}
    moved = msgspec.structs.replace(stored_task(writer.state), node_id=NodeId("n2"))
    writer.run(build_update_op(moved))
    assert not writer.state.tasks_of_node(NodeId("n1"))
    assert set(writer.state.tasks_of_node(NodeId("n2"))) == {TaskId("t1")}
    writer.run(build_remove_op(stored_task(writer.state)))
    assert not writer.state.tasks_of_node(NodeId("n2"))


def test_transaction_result_cache_is_size_limited_and_evicts_oldest_first() -> None:
    state = StoreState()
    for sequence in range(2100):
        state.apply(Transaction(client="c", sequence=sequence, at=0.0, ops=()))
    assert state.sessions.get_stored_result("c", 0) is None
    assert state.sessions.get_stored_result("c", 2099) is not None
    for client in range(1100):
        state.apply(Transaction(client=f"c{client}", sequence=1, at=0.0, ops=()))
    assert state.sessions.get_stored_result("c", 2099) is None
