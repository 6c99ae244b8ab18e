"""Tests the audit log: actors, old and new objects, persistence through snapshots, and the size limit."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.ids import ConfigId, NodeId, SecretId, ServiceId, TaskId
from swarmbus.kit.model.objects import Config, Node, Object, Secret, Service, Task
from swarmbus.kit.model.specs import Annotations, ConfigSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.audit import BLOCK_BYTES, pack_records_into_blocks
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import ANY_VERSION, Op, Transaction, build_remove_op, build_update_op, create
from swarmbus.raft.core.audit_log import LOOSE_MAX, AuditLog, FrozenAuditLog
from swarmbus.raft.core.commands import encode_transactions
from swarmbus.raft.core.entries import Entry
from swarmbus.raft.core.members import MembershipConfiguration
from swarmbus.raft.core.snapshot import Head, SnapshotAssembler, encode_parts
from swarmbus.raft.core.state_machine import ReplicatedStateMachine
from swarmbus.raft.shell.audit import compress_audit_records, iter_all_audit_blocks

WEB = Service(id=ServiceId("s1"), spec=ServiceSpec(annotations=Annotations(name="Web")))


class Member:
    """A state machine that applies one transaction per entry."""

    def __init__(self, machine: ReplicatedStateMachine | None = None) -> None:
        self.machine = machine or ReplicatedStateMachine()

    def do(self, *ops: Op, actor: str = "user ann", cause: str = "control.x") -> None:
        index = self.machine.applied_index + 1
        transaction = Transaction(client="c", sequence=index, at=float(index), ops=ops, actor=actor, cause=cause)
        self.machine.apply(Entry(encode_transactions([transaction]), index, 1))

    def stored(self, obj: Object) -> Object:
        found = next(
            held for table in self.machine.state.take_snapshot().tables for held in table[1] if held.id == obj.id
        )
        assert found is not None
        return found

    def audit(self) -> list[tuple[int, str, ObjectChangeEvent]]:
        """Return every audit event as (version, actor, event)."""
        blocks = tuple(iter_all_audit_blocks(self.machine.audit_log.freeze()))
        records = [record for block in blocks for record in block.records()]
        return [(version, origin.actor, event) for version, origin, events in records for event in events]


def with_label(service: Object, value: str) -> Service:
    assert isinstance(service, Service)
    return Service(id=service.id, spec=ServiceSpec(annotations=Annotations(name="Web", labels={"a": value})))


def member_with_history() -> Member:
    member = Member()
    member.do(create(WEB), actor="user ann")
    member.do(build_update_op(with_label(WEB, "1"), base=ANY_VERSION), actor="user bob")
    member.do(build_update_op(with_label(WEB, "2"), base=ANY_VERSION), actor="user ann")
    member.do(build_remove_op(member.stored(WEB)), actor="user bob")
    return member


def labels(obj: Object | None) -> str | None:
    return obj.spec.annotations.labels.get("a", "") if isinstance(obj, Service) else None


def test_audit_log_records_actor_and_old_and_new_object() -> None:
    changes = [
        (version, actor, labels(event.old), labels(event.new))
        for version, actor, event in member_with_history().audit()
    ]
    assert changes == [
        (1, "user ann", None, ""),
        (2, "user bob", "", "1"),
        (3, "user ann", "1", "2"),
        (4, "user bob", "2", None),
    ]


def test_audit_log_does_not_retain_config_data() -> None:
    member = Member()
    config = Config(id=ConfigId("c1"), spec=ConfigSpec(annotations=Annotations(name="large"), data=b"x" * 1000))
    member.do(create(config))
    member.do(build_remove_op(member.stored(config)))
    loose = member.machine.audit_log.freeze().loose
    touched = [obj for record in loose for touched in record.touched for obj in touched if obj is not None]
    assert [obj.spec.data for obj in touched if isinstance(obj, Config)] == [b"", b""]


def test_audit_log_records_net_effect_of_transaction() -> None:
    member = Member()
    member.do(create(WEB), build_update_op(with_label(WEB, "1"), base=ANY_VERSION))
    member.do(create(Node(id=NodeId("n1"))), build_remove_op(Node(id=NodeId("n1")), base=ANY_VERSION))
    assert [(version, labels(event.old), labels(event.new)) for version, _, event in member.audit()] == [(1, None, "1")]


def test_rejected_transaction_is_not_audited() -> None:
    member = Member()
    member.do(create(WEB))
    member.do(create(Node(id=NodeId("n1"))), create(WEB))
    assert [event.object.id for _, _, event in member.audit()] == [WEB.id]


def test_audit_log_survives_snapshot_and_continues() -> None:
    member = member_with_history()
    machine = member.machine
    head = Head(machine.applied_index, 1, machine.state.version, MembershipConfiguration())
    assembly = SnapshotAssembler()
    for payload in encode_parts(head, machine.state.take_snapshot(), iter_all_audit_blocks(machine.audit_log.freeze())):
        assembly.add_payload(payload)
    restarted = ReplicatedStateMachine()
    restarted.reset_to_snapshot(head.index, assembly.state, assembly.audit)
    successor = Member(restarted)
    for each in (member, successor):
        each.do(create(Node(id=NodeId("n1"))))
    assert successor.audit() == member.audit()
    assert len(successor.audit()) == 5


def test_audit_log_excludes_secret_data() -> None:
    member = Member()
    spec = SecretSpec(annotations=Annotations(name="password"), data=b"top secret")
    member.do(create(Secret(id=SecretId("x"), spec=spec)))
    (event,) = [event for _, _, event in member.audit()]
    assert isinstance(event.new, Secret)
    assert (event.new.spec.annotations.name, event.new.spec.data) == ("password", b"")


def test_audit_blocks_are_searchable_by_id_name_service_and_node() -> None:
    member = Member()
    node = Node(id=NodeId("n1"))
    member.do(create(WEB), create(node))
    (services,) = iter_all_audit_blocks(FrozenAuditLog((), member.machine.audit_log.freeze().loose))
    assert services.may_contain(["web"])
    assert services.may_contain(["nothing", "S1"])
    assert not services.may_contain(["nothing"])
    assert services.may_contain([])
    task = Task(id=TaskId("t1"), service_id=WEB.id, spec_version=0, node_id=node.id, desired_state=TaskState.RUNNING)
    (record,) = member.machine.audit_log.freeze().loose
    (tasks,) = pack_records_into_blocks([replace(record, touched=((None, task),))])
    assert tasks.may_contain([WEB.id])
    assert tasks.may_contain([node.id])


def test_large_transaction_spans_audit_blocks() -> None:
    large = [replace(with_label(WEB, "x" * (BLOCK_BYTES // 2)), id=ServiceId(f"large{n}")) for n in range(5)]
    (record, *_) = member_with_history().machine.audit_log.freeze().loose
    blocks = tuple(
        pack_records_into_blocks([record, replace(record, version=2, touched=tuple((each, None) for each in large))])
    )
    changes = [
        (version, event.object.id) for block in blocks for version, _, events in block.records() for event in events
    ]
    assert changes == [(1, WEB.id), *((2, each.id) for each in large)]
    assert [(block.first, block.last) for block in blocks] == [(1, 2), (2, 2), (2, 2)]


def test_oldest_audit_blocks_are_evicted_at_size_limit() -> None:
    member = member_with_history()
    records = member.machine.audit_log.freeze().loose
    audit_log = AuditLog(bytes_max=20_000)  # each block has at least 8 KiB for its search filter
    for record in records:
        audit_log.add(record)
        audit_log.replace_records_with_blocks((record,), compress_audit_records((record,)))
    assert [block.first for block in audit_log.freeze().blocks] == [3, 4]
    assert not audit_log.freeze().loose


def test_audit_compression_is_due_after_many_changes() -> None:
    member = member_with_history()
    (record, *_) = member.machine.audit_log.freeze().loose
    audit_log = AuditLog()
    for _ in range(LOOSE_MAX - 1):
        audit_log.add(record)
    assert not audit_log.needs_compression
    audit_log.add(record)
    assert audit_log.needs_compression
