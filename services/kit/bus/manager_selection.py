"""Selects a manager to connect to, by a weighted random choice based on recent attempts. This module does no I/O.

It follows SwarmKit. Each manager's weight is a moving average of its successes and failures, clamped to a fixed range.

A manager is selected with a probability proportional to its weight. A small constant is added to every weight, so that
a failed manager is retried occasionally.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer

SUCCEEDED = 10.0
FAILED = -10.0
WEIGHT_MAX = 256.0
SMOOTHING = 0.5
BIAS = 0.001


class WeightedManagerSelector:
    def __init__(self, peers: Iterable[ManagerPeer]) -> None:
        self._peers: dict[NodeId, ManagerPeer] = {}
        self._weights: dict[NodeId, float] = {}
        self.replace(peers)

    @property
    def peers(self) -> tuple[ManagerPeer, ...]:
        """All managers, sorted by ID."""
        return tuple(self._peers.values())

    def replace(self, peers: Iterable[ManagerPeer]) -> None:
        """Replace the set of managers.

        Existing managers keep their weight. New ones start with the weight that results from one success.
        """
        self._peers = {peer.node_id: peer for peer in sorted(peers, key=lambda peer: peer.node_id)}
        self._weights = {node_id: self._weights.get(node_id, SUCCEEDED * SMOOTHING) for node_id in self._peers}

    def record_attempt(self, node_id: NodeId, observation: float) -> None:
        """Record the result of an attempt (``SUCCEEDED`` or ``FAILED``). Unknown managers are ignored."""
        if node_id in self._weights:
            smoothed = self._weights[node_id] * (1 - SMOOTHING) + observation * SMOOTHING
            self._weights[node_id] = max(-WEIGHT_MAX, min(smoothed, WEIGHT_MAX))

    def find(self, *, node_id: str = "", addr: str = "") -> ManagerPeer | None:
        """Return the manager with this ID, or else the manager with this address."""
        by_id = self._peers.get(NodeId(node_id))
        if by_id is not None:
            return by_id
        return next((peer for peer in self._peers.values() if addr and peer.addr == addr), None)

    def select_manager(self, rng: random.Random, excluding: Collection[NodeId] = ()) -> ManagerPeer | None:
        """Select a manager whose address and certificate are known, or return None."""
        candidates = [
            peer for peer in self._peers.values() if peer.node_id not in excluding and peer.addr and peer.certificate
        ]
        if not candidates:
            return None
        weights = [max(self._weights[peer.node_id], 0.0) + BIAS for peer in candidates]
        return rng.choices(candidates, weights)[0]
