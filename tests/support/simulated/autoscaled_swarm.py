"""A simulated cluster whose nodes send load reports through the leader's real intake."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.autoscaling.loop import AutoscaleLoop
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.listing import list_issues
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.metrics.intake import ReportIntake
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.routes import TrafficReport
from swarmbus.kit.messages.service_load import MetricValue, ServiceTraffic, ServiceUsage, pack_rows
from swarmbus.kit.messages.session import Heartbeat
from swarmbus.kit.model.ids import NodeId, SessionId
from swarmbus.kit.model.scaling_specs import Autoscale
from swarmbus.kit.model.specs import EndpointSpec, PortConfig, ServiceSpec
from swarmbus.kit.model.syntax.scaling_syntax import parse_target_value
from swarmbus.kit.model.workloads.scaling import get_desired_replicas, with_autoscale
from swarmbus.kit.state.state import ObjectChangeEvent
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.diagnosis import why


def an_autoscaled_spec(
    minimum: int,
    maximum: int,
    *targets: str,
    name: str = "web",
    delay_s: float = 300.0,
    port: int = 8080,
    **fields: object,
) -> ServiceSpec:
    """Return a spec with targets such as ``requests=20``, and with a published port unless ``port`` is 0."""
    parsed = tuple(parse_target_value(*target.split("="), "target") for target in targets)
    ports = (PortConfig(target_port=80, published_port=port),) if port else ()
    spec = replace(a_service_spec(name, endpoint=EndpointSpec(ports=ports)), **fields)
    autoscale = Autoscale(min_replicas=minimum, max_replicas=maximum, targets=parsed, scale_down_delay_s=delay_s)
    return with_autoscale(spec, autoscale)


class AutoscaledSwarm(MemorySwarm):
    intake: ReportIntake | None = None

    def become_leader(self) -> None:
        super().become_leader()
        self.intake = ReportIntake(self.state, self.planning, history=None)
        self.autoscaler = self.planning.loop(AutoscaleLoop)

    def on_store_events(self, events: Sequence[ObjectChangeEvent]) -> None:
        super().on_store_events(events)
        for event in events if self.intake is not None else ():
            self.intake.on_store_event(event)

    def report_traffic(self, node: str, rows: Sequence[ServiceTraffic], duration_s: float = 1.0) -> None:
        self.intake.record_traffic(
            NodeId(node), TrafficReport(duration_s=duration_s, services=pack_rows(rows)), self.now
        )

    def send_heartbeat(self, node: str, rows: Sequence[ServiceUsage], metrics: Sequence[MetricValue] = ()) -> None:
        heartbeat = Heartbeat(session_id=SessionId(""), usage=pack_rows(rows), metrics=tuple(metrics))
        self.intake.record_heartbeat(NodeId(node), heartbeat, self.now)

    def get_replicas(self, name: str = "web") -> int:
        return get_desired_replicas(self.service(name))

    def why(self, name: str = "web") -> WhyReply:
        return why(self.planning.pending, name, self.now, autoscaler=self.autoscaler)

    def list_issues(self) -> tuple[Issue, ...]:
        view = self.planning.pending
        placements = PlacementAnalyzer(view, None)
        context = IssueContext(
            state=self.state, view=view, now=self.now, placements=placements, autoscaler=self.autoscaler
        )
        return list(list_issues(context))[-1].issues
