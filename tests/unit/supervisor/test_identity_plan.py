"""Tests how a node's identity is derived from its state directory: loaded, completed, or rejected, but never replaced."""

from __future__ import annotations

from itertools import product

import pytest

from swarmbus.supervisor.core.identity import (
    BootstrapClusterPlan,
    ExistingStateFiles,
    IdentityPlan,
    JoinClusterPlan,
    LoadIdentityPlan,
    NodeHistory,
    RejectStartupPlan,
    RequireJoinTokenPlan,
    choose_identity_source,
    force_new_cluster_error,
    lost_store_error,
    new_node_error,
)

COMPLETE = ExistingStateFiles(root_certificate=True, node_certificate=True, node_key=True, root_digest="ours")


def plan(found: ExistingStateFiles, token_digest: str = "", *, names_manager: bool = False) -> IdentityPlan:
    return choose_identity_source(found, token_digest=token_digest, has_join_addr=names_manager or bool(token_digest))


def test_empty_state_directory_bootstraps_or_joins() -> None:
    assert plan(ExistingStateFiles()) == BootstrapClusterPlan()
    assert plan(ExistingStateFiles(), "ours") == JoinClusterPlan()


def test_node_with_join_address_never_bootstraps() -> None:
    for flags in product((False, True), repeat=5):
        root, root_key, certificate, key, store = flags
        found = ExistingStateFiles(
            root_certificate=root,
            root_key=root_key,
            node_certificate=certificate,
            node_key=key,
            store=store,
            root_digest="ours" if root else "",
        )
        assert plan(found, names_manager=True) != BootstrapClusterPlan()
    assert plan(ExistingStateFiles(), names_manager=True) == RequireJoinTokenPlan()


def test_existing_identity_is_loaded_despite_join_address() -> None:
    assert plan(COMPLETE, names_manager=True) == LoadIdentityPlan()


def test_existing_identity_is_loaded_with_or_without_matching_join_token() -> None:
    assert plan(COMPLETE) == plan(COMPLETE, "ours") == LoadIdentityPlan()


def test_join_token_for_other_cluster_is_rejected() -> None:
    rejection = plan(COMPLETE, "theirs")
    assert isinstance(rejection, RejectStartupPlan)
    assert "different clusters" in rejection.reason


def test_interrupted_bootstrap_is_resumed() -> None:
    assert plan(ExistingStateFiles(root_key=True)) == BootstrapClusterPlan()
    assert plan(ExistingStateFiles(root_key=True, root_certificate=True, root_digest="ours")) == BootstrapClusterPlan()


def test_interrupted_join_is_resumed_only_with_join_token() -> None:
    half = ExistingStateFiles(root_certificate=True, root_digest="ours")
    assert plan(half, "ours") == JoinClusterPlan()
    assert isinstance(plan(half), RejectStartupPlan)


@pytest.mark.parametrize(
    "found",
    [
        ExistingStateFiles(root_certificate=True, node_certificate=True, root_digest="ours"),
        ExistingStateFiles(node_certificate=True, node_key=True),
        ExistingStateFiles(store=True),
        ExistingStateFiles(root_certificate=True, root_key=True, store=True, root_digest="ours"),
    ],
)
def test_incomplete_identity_is_rejected(found: ExistingStateFiles) -> None:
    rejection = plan(found)
    assert isinstance(rejection, RejectStartupPlan)
    assert "missing" in rejection.reason or "without" in rejection.reason


def test_node_with_existing_raft_store_never_gets_new_identity() -> None:
    for flags in product((False, True), repeat=4):
        root, root_key, certificate, key = flags
        found = ExistingStateFiles(
            root_certificate=root,
            root_key=root_key,
            node_certificate=certificate,
            node_key=key,
            store=True,
            root_digest="ours" if root else "",
        )
        for token in ("", "ours", "theirs"):
            assert isinstance(plan(found, token), LoadIdentityPlan | RejectStartupPlan)


def test_manager_without_raft_store_fails_to_start_unless_it_can_rejoin_or_bootstrap() -> None:
    whole = {"root_certificate": True, "node_certificate": True, "node_key": True}
    lost = ExistingStateFiles(**whole)  # type: ignore[arg-type]
    assert "raft/ is empty" in lost_store_error(lost, is_manager=True, knows_others=False)
    assert not lost_store_error(lost, is_manager=False, knows_others=False)
    assert not lost_store_error(lost, is_manager=True, knows_others=True)
    assert not lost_store_error(ExistingStateFiles(**whole, root_key=True), is_manager=True, knows_others=False)  # type: ignore[arg-type]
    assert not lost_store_error(ExistingStateFiles(**whole, store=True), is_manager=True, knows_others=False)  # type: ignore[arg-type]


def test_force_new_cluster_requires_manager_directory() -> None:
    assert not force_new_cluster_error(LoadIdentityPlan(), is_manager=True)
    assert "contains no node" in force_new_cluster_error(BootstrapClusterPlan(), is_manager=False)
    assert "worker" in force_new_cluster_error(LoadIdentityPlan(), is_manager=False)
    assert "requires an existing cluster" in force_new_cluster_error(JoinClusterPlan(), is_manager=False)


def test_join_token_from_before_root_ca_rotation_still_matches_its_cluster() -> None:
    found = ExistingStateFiles(
        root_certificate=True,
        node_certificate=True,
        node_key=True,
        root_digest="ours",
        former_digests=frozenset({"former"}),
    )
    assert plan(found, "former") == LoadIdentityPlan()
    assert isinstance(plan(found, "another"), RejectStartupPlan)


def test_new_node_never_replaces_missing_one() -> None:
    def explain(*, has_token: bool = False, **history: object) -> str:
        return new_node_error(NodeHistory(state_dir="/s", **history), has_token=has_token, has_join_addr=has_token)

    assert not explain()
    assert not explain(is_unattended=True)
    assert not explain(record="/r", has_token=True), "a user who passes a token requests a new node"
    assert "delete /r" in explain(record="/r")
    assert "delete /r" in explain(record="/r", is_unattended=True)
    assert "delete /r" in explain(record="/r", is_unattended=True, has_token=True)
    assert "never starts a new node" in explain(is_unattended=True, can_record=False)
    assert "has left its cluster" in explain(record="/r", has_left=True, is_unattended=True)
    assert not explain(record="/r", has_left=True, is_unattended=True, has_token=True)
    assert not explain(record="/r", has_left=True)
