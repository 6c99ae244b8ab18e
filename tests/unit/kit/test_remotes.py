"""Tests weighted selection of a manager."""

from __future__ import annotations

import random
from collections import Counter

from swarmbus.kit.bus.manager_selection import FAILED, SUCCEEDED, WeightedManagerSelector
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer

SEED = 20


def peer(number: int, certificate: bytes = b"pem") -> ManagerPeer:
    return ManagerPeer(node_id=NodeId(f"m{number}"), addr=f"10.0.0.{number}:4242", certificate=certificate)


def picks(remotes: WeightedManagerSelector, count: int = 2000) -> Counter[str]:
    rng = random.Random(SEED)
    return Counter(chosen.node_id for _ in range(count) if (chosen := remotes.select_manager(rng)) is not None)


def test_managers_with_equal_weight_are_selected_equally() -> None:
    counts = picks(WeightedManagerSelector([peer(1), peer(2), peer(3)]))
    assert min(counts.values()) > 500


def test_healthy_manager_is_preferred_over_failed_manager() -> None:
    remotes = WeightedManagerSelector([peer(1), peer(2)])
    for _ in range(4):
        remotes.record_attempt(NodeId("m1"), SUCCEEDED)
        remotes.record_attempt(NodeId("m2"), FAILED)
    assert remotes._weights[NodeId("m2")] < 0
    assert picks(remotes)["m1"] > 1950


def test_all_managers_are_tried_when_all_have_failed() -> None:
    remotes = WeightedManagerSelector([peer(1), peer(2)])
    for number in (1, 2):
        for _ in range(number * 3):
            remotes.record_attempt(NodeId(f"m{number}"), FAILED)
    assert min(picks(remotes).values()) > 800


def test_manager_weights_are_smoothed_and_clamped() -> None:
    remotes = WeightedManagerSelector([peer(1)])
    assert remotes._weights[NodeId("m1")] == 5.0
    remotes.record_attempt(NodeId("m1"), SUCCEEDED)
    assert remotes._weights[NodeId("m1")] == 7.5
    for _ in range(20):
        remotes.record_attempt(NodeId("m1"), -10_000)
    assert remotes._weights[NodeId("m1")] == -256


def test_replacing_manager_list_preserves_existing_weights() -> None:
    remotes = WeightedManagerSelector([peer(1), peer(2)])
    remotes.record_attempt(NodeId("m1"), FAILED)
    remotes.replace([peer(3), peer(1)])
    assert [known.node_id for known in remotes.peers] == ["m1", "m3"]
    assert remotes._weights[NodeId("m1")] < remotes._weights[NodeId("m3")]
    assert remotes._weights.get(NodeId("m2"), 0) == 0


def test_connection_result_for_unknown_manager_is_ignored() -> None:
    remotes = WeightedManagerSelector([peer(1)])
    remotes.record_attempt(NodeId("m9"), SUCCEEDED)
    assert remotes._weights.get(NodeId("m9"), 0) == 0


def test_manager_selection_skips_excluded_managers_and_those_without_certificate() -> None:
    remotes = WeightedManagerSelector([peer(1), peer(2, certificate=b"")])
    rng = random.Random(SEED)
    assert remotes.select_manager(rng, {NodeId("m1")}) is None
    assert remotes.select_manager(rng) == peer(1)
    assert WeightedManagerSelector(peers=()).select_manager(rng) is None


def test_find_manager_prefers_id_over_address() -> None:
    remotes = WeightedManagerSelector([peer(1), peer(2)])
    assert remotes.find(node_id="m1", addr="10.0.0.2:4242") == peer(1)
    assert remotes.find(node_id="gone", addr="10.0.0.2:4242") == peer(2)
    assert remotes.find(addr="") is None
