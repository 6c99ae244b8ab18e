"""Holds the input data that is used to detect cluster problems that need a user's attention."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, cast

from msgspec.structs import replace

from swarmbus.dispatcher.core.autoscaling.loop import AutoscaleLoop
from swarmbus.dispatcher.core.canary.loop import CanaryLoop
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.local_volumes.writers import Writers, index_writers
from swarmbus.dispatcher.core.metrics.task_reports import TaskReports
from swarmbus.dispatcher.core.metrics.traffic import TrafficHistory
from swarmbus.dispatcher.core.planning.control_loop import Key, PlannerView
from swarmbus.dispatcher.core.planning.rejected_writes import RejectedWrite
from swarmbus.dispatcher.core.sessions.image_copies import ImageCopies
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.messages.session import DiskUsage, ReportVolumes
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.messages.volumes import VolumeProblem
from swarmbus.kit.model.firewall.blocked_ports import NodeFirewalls
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Node, Secret, Service, get_stack_name
from swarmbus.kit.model.states import UNREACHABLE_STATES
from swarmbus.kit.model.status.node_conditions import is_engine_down
from swarmbus.kit.model.status.node_status_messages import expected_by
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy, get_remedy
from swarmbus.kit.state.state import StoreState

STARTUP_OVERDUE_S = 600.0
"""A task that hasn't started within this many seconds is reported as an issue."""


@dataclass(frozen=True, kw_only=True)
class IssueContext:
    state: StoreState
    """The stored state, which determines whether an object has an issue."""
    view: PlannerView
    """The state as the leader's control loops see it, which is used to find the cause of an issue."""
    now: float
    placements: PlacementAnalyzer
    gateways: Mapping[NodeId, Sequence[PortProblem]] = field(default_factory=dict)
    """The port problems that each node's gateway reported. Only the leader has them."""
    is_access_change_pending: Callable[[ServiceId], bool] = lambda _service: False
    """Returns whether some gateways have yet to apply a service's access controls."""
    rejections: Mapping[Key, RejectedWrite] = field(default_factory=dict)
    """The writes that the store rejected. Only the leader has them."""
    disks: Mapping[NodeId, Sequence[DiskUsage]] = field(default_factory=dict)
    """The disk space that each node reported. Only the leader has it."""
    image_copies: ImageCopies | None = None
    """The nodes that have each uploaded image. Only the leader has them."""
    traffic: TrafficHistory | None = None
    """The services' recent HTTP responses. Only the leader has them."""
    task_reports: TaskReports | None = None
    """The results of status commands. Only the leader has them."""
    volume_reports: Mapping[NodeId, ReportVolumes] = field(default_factory=dict)
    """Each node's last report of its volumes. Only the leader has them."""
    autoscaler: AutoscaleLoop | None = None
    """The state of autoscaling. Only the leader has it."""
    canaries: CanaryLoop | None = None
    """The state of canary releases. Only the leader has it."""
    raft: RaftStatus | None = None
    feature_memory: Mapping[type, object] = field(default_factory=dict)
    """The values that features retain in the leader's memory, by their type."""
    _computed: dict[object, Any] = field(default_factory=dict, init=False)
    outages: dict[ServiceId, Issue | None] = field(default_factory=dict, init=False)
    """Caches the issue of each service that was suspected of causing another service's errors."""

    def get_memory[ResultT](self, kind: type[ResultT]) -> ResultT:
        found = self.feature_memory.get(kind)
        return found if isinstance(found, kind) else kind()

    def compute_once[ResultT](self, compute: Callable[[IssueContext], ResultT]) -> ResultT:
        """Return the cached result of a function. Features use this instead of a cached property."""
        if compute not in self._computed:
            self._computed[compute] = compute(self)
        return cast("ResultT", self._computed[compute])

    @cached_property
    def stack_services(self) -> Mapping[str, Sequence[Service]]:
        by_stack = defaultdict(list)
        for service in filter(get_stack_name, self.state.services.values()):
            by_stack[get_stack_name(service)].append(service)
        return by_stack

    @cached_property
    def volume_problems(self) -> Sequence[VolumeProblem]:
        return find_volume_problems(self.view)

    @cached_property
    def firewalls(self) -> NodeFirewalls:
        return NodeFirewalls(self.state.nodes.values())

    @cached_property
    def writers(self) -> Writers:
        return index_writers(self.view, self.view.services.values())

    @cached_property
    def failed_nodes(self) -> Mapping[NodeId | None, Node]:
        """The nodes that can't confirm that a task runs, because they or their Docker engines are down."""
        nodes = self.state.nodes.values()
        return {node.id: node for node in nodes if is_node_down(node) or is_engine_down(node)}

    @cached_property
    def secrets(self) -> Mapping[str, Secret]:
        """The current version of each secret, by lowercase name."""
        return {each.name.lower(): each for each in self.state.secrets.values() if not each.superseded_by}


def get_node_issue_key(node_id: NodeId | None) -> str:
    """Return the key that a node's issue has if the node is down, for use as ``caused_by``."""
    return f"node:{node_id}" if node_id else ""


def get_service_issue_key(service: Service) -> str:
    """Return the key that a service's issue has if its tasks aren't running, for use as ``caused_by``."""
    return f"service:{service.id}"


def is_node_down(node: Node) -> bool:
    """Return whether a node is gone, although it neither announced a restart nor was archived."""
    is_gone = node.status.state in UNREACHABLE_STATES
    return is_gone and not node.status.archived and not expected_by(node)


def find_unavailable_node_key(context: IssueContext, node_ids: Iterable[NodeId | None]) -> str:
    """Return the issue key of the first of these nodes that is down, or an empty string."""
    nodes = (context.state.nodes.get(node_id) for node_id in node_ids if node_id)
    return get_node_issue_key(next((node.id for node in nodes if node and is_node_down(node)), None))


def format_finding(finding: Issue) -> str:
    """Format a finding as one sentence."""
    return f"{finding.about}{':' if finding.is_final else ' waits for'} {finding.detail}"


def build_service_issue(
    kind: str,
    service: Service,
    severity: str,
    text: str,
    name: str = "",
    *,
    since: float = 0.0,
    remedy: Remedy = NO_REMEDY,
) -> Issue:
    """Return an issue of a service. ``name`` distinguishes it from the service's other issues of this kind."""
    return Issue(
        kind=kind,
        id=f"{service.id}:{name}" if name else service.id,
        name=service.name,
        stack=get_stack_name(service),
        severity=severity,
        since=since,
        text=text,
        **remedy.fields,
    )


def report_finding(kind: str, service: Service, severity: str, finding: Issue, name: str = "") -> Issue:
    """Return the issue of a service whose finding needs attention."""
    issue = build_service_issue(kind, service, severity, format_finding(finding), name)
    return replace(issue, since=finding.since, **get_remedy(finding).fields, task=finding.failed_task)
