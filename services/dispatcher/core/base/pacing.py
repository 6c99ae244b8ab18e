"""Slows the exchanges between the leader and its nodes as a cluster grows, so that their cost per second is limited.

Small clusters aren't affected: heartbeats slow down above 500 nodes, and table updates above 20 nodes.
"""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.cluster_specs import DispatcherConfig
from swarmbus.kit.state.view import StoreView

LARGE_CLUSTER_NODES: Final = 256
HEARTBEATS_PER_S: Final = 100
MESSAGES_PER_S: Final = 200
"""The sustained rate at which a large cluster's nodes are sent assignments, and that at which they are sent routes.

Each message is followed by a node's calls. At a higher rate, those would delay the heartbeats until nodes were down.
"""
TABLE_UPDATES_PER_S: Final = 400
"""The rate at which nodes are sent changes of a route or overlay table. Changes in between are combined."""
URGENT_INTERVAL_MAX_S: Final = 1.5
"""ACME validation, a node's shutdown, and a task's start wait only a few seconds for the next table."""
TABLE_BYTES_PER_S: Final = 40 << 20
"""The rate at which a large cluster is sent route tables. Heartbeats share their connection to the leader's gateway."""
BUILT_BYTES_PER_S: Final = 8 << 20
"""The rate at which the variants of a route table are built. Each blocks the control loops while it is built."""
ACKS_PER_S: Final = 100
"""The rate at which a busy leader is assumed to deliver a table and receive its acknowledgments."""
RECONNECTS_PER_S: Final = 16
"""The rate at which nodes are assumed to notice a failed leader and reconnect, including their pauses between pings."""


def get_heartbeat_period_s(view: StoreView) -> float:
    configured = DispatcherConfig() if view.cluster is None else view.cluster.spec.dispatcher
    return max(configured.heartbeat_period_s, len(view.nodes) / HEARTBEATS_PER_S)


def get_reconnection_delay_s(view: StoreView) -> float:
    """Return the longest time that a worker waits for its turn after a failed reconnection (``kit/bus/session.py``)."""
    return 4 * max(0.0, len(view.nodes) / HEARTBEATS_PER_S - DispatcherConfig().heartbeat_period_s)


def get_table_interval_s(readers: int, *, is_urgent: bool) -> float:
    """Return the minimum time between two changes of a table."""
    interval_s = min(readers / TABLE_UPDATES_PER_S, URGENT_INTERVAL_MAX_S)
    return interval_s if is_urgent else max(interval_s, (readers - LARGE_CLUSTER_NODES) / MESSAGES_PER_S)


def get_table_turn_s(size: int, *, is_built: bool) -> float:
    """Return the time between sending a table of this many bytes to one node of a large cluster and to the next."""
    return max(1 / TABLE_UPDATES_PER_S, size / (TABLE_BYTES_PER_S if is_built else BUILT_BYTES_PER_S))
