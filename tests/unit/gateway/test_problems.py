"""Tests the published port problems that a gateway reports to the leader."""

from __future__ import annotations

from swarmbus.gateway.core.load_balancing.load_balancer import BackendPool, BackendTarget, RandomSource
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.messages import WorkerHealthReport, decode
from swarmbus.gateway.shell.port_problems import PortProblemTracker, collect_port_problems
from swarmbus.kit.messages.routes import CAUSE_CHARACTERS_MAX, PROBLEMS_MAX, PortProblem, Route
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from tests.support.fakes.clock_and_ids import ManualClock


def route(port: int, service: str, host: str = "") -> Route:
    http = HttpConfig(hosts=(host,)) if host else None
    return Route(service_id=ServiceId(service), published_port=port, ingress=IngressConfig(http=http))


def test_port_problems_are_attributed_to_their_service() -> None:
    routes = [route(80, "a", "a.org"), route(80, "b", "b.org"), route(81, "c"), route(82, "d")]
    found = collect_port_problems(
        routes, {"81/tcp": "taken"}, [{}, {"80/tcp/b": "silent", "81/tcp": "silent"}], "", refusing=()
    )
    assert found == (
        PortProblem(port="80/tcp", service_id="b", cause="silent"),
        PortProblem(port="81/tcp", service_id="c", cause="taken", is_closed=True),
    )


def test_refusal_that_one_worker_reports_is_cause_of_port_problem() -> None:
    tracker = PortProblemTracker(ManualClock(), lambda: None, "n1")
    tracker.apply(0, WorkerHealthReport(0, {"80/tcp": "timed out"}))
    tracker.apply(1, decode(b'["Health",0,{"80/tcp":"refused"},["80/tcp"]]'))
    tracker.refresh([route(80, "a")], {})
    assert tracker.found == (PortProblem(port="80/tcp", service_id="a", cause="refused", is_refused=True),)


def test_late_failure_of_task_that_left_route_is_not_recorded() -> None:
    port = PublishedPort("5432/tcp", BackendPool(RandomSource(1)))
    port.pool.replace([BackendTarget("new", "127.0.0.1", 2)])
    port.record_failure_reason("the old task refused", 0.0, "old", is_refused=True)
    assert not port.unserved
    port.record_failure_reason("the new task timed out", 0.0, "new")
    port.record_failure_reason("the old task refused", 0.0, "old", is_refused=True)
    assert (port.unserved, port.failed_task, port.is_refused) == ("the new task timed out", "new", False)


def test_port_problem_report_is_size_limited_and_lists_proxy_worker_failure_first() -> None:
    routes = [route(number, f"s{number}") for number in range(1, 200)]
    found = collect_port_problems(routes, {each.port_key: "x" * 5000 for each in routes}, [], "lost", refusing=())
    assert found[0] == PortProblem(cause="lost")
    assert len(found) == PROBLEMS_MAX
    assert all(len(each.cause) <= CAUSE_CHARACTERS_MAX for each in found)


def test_missing_certificate_is_not_reported_on_node_that_does_not_serve_port() -> None:
    unserved = {"443/tcp/s": "the certificate in its secret is invalid"}

    def problem_count(*nodes: str) -> int:
        board = PortProblemTracker(ManualClock(), lambda: None, "n1")
        board.apply(0, WorkerHealthReport(0, unserved))
        own, narrowed = IngressConfig(tls_secret="site"), tuple(map(NodeId, nodes)) or None
        board.refresh([Route(service_id=ServiceId("s"), published_port=443, ingress=own, nodes=narrowed)], {})
        return len(board.found)

    assert (problem_count(), problem_count("n1"), problem_count("n2")) == (1, 1, 0)
