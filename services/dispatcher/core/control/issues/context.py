"""Holds the input data that is used to detect cluster problems that need a user's attention."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from swarmbus.dispatcher.core.autoscaling.loop import AutoscaleLoop
from swarmbus.dispatcher.core.canary.loop import CanaryLoop
from swarmbus.dispatcher.core.control.diagnosis.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.planning.control_loop import Key, PlannerView
from swarmbus.dispatcher.core.planning.rejected_writes import RejectedWrite
from swarmbus.dispatcher.core.sessions.traffic import TrafficHistory
from swarmbus.kit.messages.diagnosis import Finding
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.messages.session import DiskUsage
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.status.health_summary import BAD, compute_node_health
from swarmbus.kit.state.state import StoreState

STARTUP_OVERDUE_S = 600.0
"""A task that hasn't started within this many seconds is reported as an issue."""


class IssueContext(Struct, frozen=True, kw_only=True):
    state: StoreState
    """The stored state, which determines whether an object has an issue."""
    view: PlannerView
    """The state as the leader's control loops see it, which is used to find the cause of an issue."""
    now: float
    placements: PlacementAnalyzer
    gateways: Mapping[NodeId, Sequence[PortProblem]] = {}
    """The port problems that each node's gateway reported. Only the leader has them."""
    rejections: Mapping[Key, RejectedWrite] = {}
    """The writes that the store rejected. Only the leader has them."""
    disks: Mapping[NodeId, Sequence[DiskUsage]] = {}
    """The disk space that each node reported. Only the leader has it."""
    traffic: TrafficHistory | None = None
    """The services' recent HTTP responses. Only the leader has them."""
    autoscaler: AutoscaleLoop | None = None
    """The state of autoscaling. Only the leader has it."""
    canaries: CanaryLoop | None = None
    """The state of canary releases. Only the leader has it."""
    raft: RaftStatus | None = None


def get_node_issue_key(node_id: NodeId | None) -> str:
    """Return the key that a node's issue has if the node is down, for use as ``caused_by``."""
    return f"node:{node_id}" if node_id else ""


def get_service_issue_key(service: Service) -> str:
    """Return the key that a service's issue has if its tasks aren't running, for use as ``caused_by``."""
    return f"service:{service.id}"


def find_unavailable_node_key(context: IssueContext, node_ids: Iterable[NodeId | None]) -> str:
    """Return the issue key of the first of these nodes that is down, or an empty string."""
    nodes = (context.state.nodes.get(node_id) for node_id in node_ids if node_id)
    return get_node_issue_key(next((node.id for node in nodes if node and compute_node_health(node) == BAD), None))


def format_finding(finding: Finding) -> str:
    """Format a finding as one sentence."""
    nothing, _, why = finding.waits_for.partition("nothing: ")
    return f"{finding.about}: {why}" if why and not nothing else f"{finding.about} waits for {finding.waits_for}"
