"""Tests that a full resync is converted to ordinary change events."""

from __future__ import annotations

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Action, Op, Transaction, build_remove_op, build_update_op, create
from swarmbus.kit.store.replica import diff_against_snapshot


def state_of(*steps: Op) -> StoreState:
    state = StoreState()
    for sequence, step in enumerate(steps):
        result, _ = state.apply(Transaction(client="c", sequence=sequence, at=1.0, ops=(step,)))
        assert result.conflict is None
    return state


def node(name: str, addr: str = "") -> Node:
    return Node(id=NodeId(name), remote_addr=addr)


def test_full_resync_diff_yields_create_update_and_remove_events() -> None:
    old = state_of(create(node("gone")), create(node("same")), create(node("changed")))
    new = state_of(
        create(node("gone")),
        create(node("same")),
        create(node("changed")),
        build_remove_op(node("gone"), base=1),
        build_update_op(node("changed", "elsewhere"), base=3),
        create(node("fresh")),
    )
    changes = diff_against_snapshot(old, list(new.iter_objects_as_creates()))
    assert {(change.action, change.id) for change in changes} == {
        (Action.REMOVE, "gone"),
        (Action.UPDATE, "changed"),
        (Action.CREATE, "fresh"),
    }
    events = old.apply_committed_changes(new.version, tuple(changes), 0.0)
    assert sorted(old.iter_objects_as_creates(), key=lambda c: c.id) == sorted(
        new.iter_objects_as_creates(), key=lambda c: c.id
    )
    assert {event.action for event in events} == {Action.REMOVE, Action.UPDATE, Action.CREATE}


def test_full_resync_diff_is_empty_when_states_are_equal() -> None:
    state = state_of(create(node("a")))
    assert diff_against_snapshot(state, list(state.iter_objects_as_creates())) == []
