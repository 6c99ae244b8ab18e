"""Tests that managers of different versions never continue with diverged state."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from swarmbus.kit.errors import DataLoss, Outdated
from swarmbus.kit.lifecycle.exit_codes import ExitCode, exit_code_from_error
from swarmbus.kit.model.extensions import ExtensionSpec
from swarmbus.kit.model.ids import ExtensionId, NodeId
from swarmbus.kit.model.objects import Extension, Node
from swarmbus.kit.model.specs import Annotations, NodeSpec
from swarmbus.kit.model.states import Availability
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import ConflictReason, Op, StoredObjectChange, Transaction, TxResult, create
from swarmbus.raft.core.commands import TRANSACTIONS, encode_transactions
from swarmbus.raft.core.members import MembershipChange, MembershipChangeKind, MembershipConfiguration
from swarmbus.raft.core.schema_compatibility import (
    SchemaCompatibility,
    collect_supported_schema_names,
    compress_schema_names,
    decompress_schema_names,
)
from swarmbus.raft.core.snapshot import Head, SnapshotAssembler, encode_parts
from swarmbus.raft.member.member import Member
from tests.support.components.raft_group import Group, record, transaction, use_clock
from tests.support.fakes.clock_and_ids import ManualClock

NEWER = collect_supported_schema_names() | {"Node.colour"}
"""The vocabulary of a simulated next version."""
SAMPLES = Path(__file__).parents[2] / "samples"


@pytest.fixture
def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Group]:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    group = Group(tmp_path, ["a", "b", "c"], clock=clock)
    group.start_all()
    yield group
    group.close()


@pytest.mark.parametrize("release", sorted(SAMPLES.glob("*/words.txt")), ids=lambda path: path.parent.name)
def test_schema_names_stored_by_earlier_releases_are_preserved(release: Path) -> None:
    """Otherwise, a partially upgraded cluster couldn't write anything."""
    lost = set(release.read_text().split("\n")) - {""} - collect_supported_schema_names()
    assert not lost, "add the original names of these classes to raft/core/schema_compatibility.py"


def set_vocabulary(group: Group, name: str, vocabulary: frozenset[str]) -> None:
    """Register a member as running a version with this vocabulary."""
    leader = group.leader()
    results: list[object] = []
    member = msgspec.structs.replace(record(name), vocabulary=compress_schema_names(vocabulary))
    leader.proposing.change_members(MembershipChange(kind=MembershipChangeKind.UPDATE, member=member), results.append)
    group.until(lambda: results)
    assert results == [None]
    group.run(0.2)


def with_extra_fields(op: Op, **fields: object) -> Op:
    """Return the operation as a version with additional fields would encode it."""
    return msgspec.structs.replace(op, object=msgspec.msgpack.encode(msgspec.msgpack.decode(op.object) | fields))


def proposed(member: Member, op: Op) -> list[TxResult | Exception]:
    result: list[TxResult | Exception] = []
    member.proposing.propose(Transaction(client="newer", sequence=1, at=1.0, ops=(op,)), result.append)
    return result


def extension() -> Op:
    spec = ExtensionSpec(annotations=Annotations(name="gizmo"))
    return create(Extension(id=ExtensionId("x1"), spec=spec))


def writes(*ops: Op) -> Transaction:
    return Transaction(client="c", sequence=1, at=1.0, ops=ops)


# -- Vocabulary


def test_schema_descriptor_lists_all_storable_types_fields_and_values() -> None:
    vocabulary = collect_supported_schema_names()
    assert {
        "Table extension",
        "Action tasks",
        "Extension",
        "Node.spec",
        "NodeSpec.availability",
        "Births.like",
    } <= vocabulary
    assert decompress_schema_names(compress_schema_names(vocabulary)) == vocabulary


# -- Checks on the leader


def test_leader_rejects_write_unsupported_by_older_member_and_names_that_member(group: Group) -> None:
    older = frozenset(term for term in collect_supported_schema_names() if "xtension" not in term)
    set_vocabulary(group, "b", older)
    versions = group.leader().versions
    rejection = versions.check_members_support(writes(create(Node(id=NodeId("n"))), extension()))
    assert rejection is not None
    assert rejection.reason is ConflictReason.TOO_NEW
    assert "manager b runs an older version, which does not know" in rejection.message
    assert versions.check_members_support(writes(create(Node(id=NodeId("n"))))) is None
    set_vocabulary(group, "b", collect_supported_schema_names())
    assert group.leader().versions.check_members_support(writes(extension())) is None


def test_retried_write_returns_cached_result_even_after_older_manager_joins(group: Group) -> None:
    leader = group.leader()
    written = proposed(leader, extension())
    group.until(lambda: written)
    set_vocabulary(group, "b", frozenset(term for term in collect_supported_schema_names() if "xtension" not in term))
    assert proposed(leader, extension()) == written


def test_field_that_older_member_does_not_know_can_be_written_only_with_default_value(group: Group) -> None:
    set_vocabulary(group, "b", collect_supported_schema_names() - {"NodeSpec.availability"})
    versions = group.leader().versions
    assert versions.check_members_support(writes(create(Node(id=NodeId("n"), spec=NodeSpec())))) is None
    drained = create(Node(id=NodeId("n"), spec=NodeSpec(availability=Availability.DRAIN)))
    assert "NodeSpec.availability" in str(versions.check_members_support(writes(drained)))


# -- Checks on an older member


def test_member_exits_when_log_entry_has_field_from_newer_release(group: Group) -> None:
    set_vocabulary(group, "a", NEWER)
    result = proposed(group.leader(), with_extra_fields(create(Node(id=NodeId("n"))), colour="blue"))
    with pytest.raises(
        Outdated, match=r"node n in entry \d+ of the Raft log was written by a newer version.*no field colour"
    ) as ended:
        group.until(lambda: result)
    assert exit_code_from_error(ended.value) is ExitCode.OUTDATED


def test_unknown_field_with_default_value_is_tolerated(group: Group) -> None:
    set_vocabulary(group, "a", NEWER | {'colour is "plain"'})
    result = proposed(group.leader(), with_extra_fields(create(Node(id=NodeId("n"))), colour="plain"))
    group.until(lambda: result)
    assert isinstance(result[0], TxResult)
    assert result[0].conflict is None


def test_member_exits_on_undecodable_object_when_peer_is_newer(group: Group) -> None:
    set_vocabulary(group, "a", NEWER)
    result = proposed(group.leader(), with_extra_fields(create(Node(id=NodeId("n"))), spec={"availability": "resting"}))
    with pytest.raises(Outdated, match="resting"):
        group.until(lambda: result)


@pytest.mark.parametrize(
    "command",
    [
        b"\x77something",
        TRANSACTIONS + encode_transactions([transaction("c", 1, "n")])[1:].replace(b"\xa4node", b"\xa4gizm"),
    ],
    ids=["kind", "table"],
)
def test_member_exits_on_undecodable_entry(group: Group, command: bytes) -> None:
    group.leader().consensus.enqueue_command(command)
    with pytest.raises(Outdated, match=r"entry \d+ of the Raft log was written by a newer version"):
        group.run(1)


def test_snapshot_with_unknown_content_is_rejected() -> None:
    state = StoreState()
    state.apply(transaction("c", 1, "n"))
    configuration = group_of(NEWER)
    head, *parts = encode_parts(Head(5, 1, 1, configuration), state.take_snapshot(), audit=())
    assembly = SnapshotAssembler()
    assembly.add_payload(head)
    raw = msgspec.msgpack.decode(parts[0])
    raw[1][0]["object"] = with_extra_fields(create(Node(id=NodeId("n"))), colour="blue").object
    with pytest.raises(Outdated, match=r"node n in the snapshot.*colour"):
        assembly.add_payload(msgspec.msgpack.encode(raw))


def group_of(vocabulary: frozenset[str]) -> MembershipConfiguration:
    member = msgspec.structs.replace(record("a"), vocabulary=compress_schema_names(vocabulary))
    return MembershipConfiguration().with_change(MembershipChange(kind=MembershipChangeKind.ADD, member=member))


def test_compatibility_checks_are_skipped_when_versions_match() -> None:
    versions = SchemaCompatibility()
    versions.update_members(group_of(collect_supported_schema_names()))
    assert not versions.is_local_schema_outdated
    versions.update_members(group_of(NEWER))
    assert versions.is_local_schema_outdated


# -- Divergence detection


def test_diverged_follower_exits(group: Group) -> None:
    leader = group.leader()
    diverged = next(member for _, member in sorted(group.members.items()) if member is not leader)
    make_diverge(diverged)
    group.write(leader, "disputed")
    greet_all(group)
    with pytest.raises(
        DataLoss,
        match=r"state differs from that of the other managers: entry \d+ produced version 0 on this member but version 1 on",
    ) as ended:
        diverged.check_state_divergence()
    assert exit_code_from_error(ended.value) is ExitCode.STORE_DAMAGED
    for member in group.members.values():
        if member is not diverged:
            member.check_state_divergence()


def test_diverged_leader_exits_and_followers_continue(group: Group) -> None:
    leader = group.leader()
    make_diverge(leader)
    group.write(leader, "disputed")
    greet_all(group)
    with pytest.raises(DataLoss):
        leader.check_state_divergence()
    for member in group.members.values():
        if member is not leader:
            member.check_state_divergence()


def make_diverge(member: Member) -> None:
    """Make only this member reject the next write."""
    disputed = create(Node(id=NodeId("disputed")))
    change = StoredObjectChange(action=disputed.action, table=disputed.table, id=disputed.id, object=disputed.object)
    member.machine.state.apply_committed_changes(0, (change,), 1.0)


def greet_all(group: Group) -> None:
    group.run(0.3)
    for name, member in group.members.items():
        member.keep_in_touch(NodeId(other) for other in group.members if other != name)
    group.run(0.1)
