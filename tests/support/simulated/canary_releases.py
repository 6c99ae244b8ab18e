"""A simulated cluster whose gateways report random traffic to the real canary loop, in virtual time.

The gateways draw each second's counts directly, so the cost doesn't depend on the request rate.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from itertools import accumulate, pairwise
from math import erf, exp, log, sqrt

from msgspec.structs import replace

from swarmbus.dispatcher.core.canary.loop import CanaryLoop
from swarmbus.kit.messages.service_load import CanaryCounts, ResponseCounts, ServiceTraffic
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.ingress_specs import HttpConfig, IngressConfig
from swarmbus.kit.model.objects import Task, UpdateStatus
from swarmbus.kit.model.releases.canary_results import CheckOutcome, CheckResult
from swarmbus.kit.model.scaling_specs import CanaryStatus
from swarmbus.kit.model.specs import EndpointSpec, PortConfig, UpdateConfig
from swarmbus.kit.model.states import BalanceAlgorithm
from swarmbus.kit.model.status.latency import BOUNDS_S
from swarmbus.kit.model.syntax.scaling_syntax import parse_canary_steps
from swarmbus.kit.model.workloads.scaling import get_canary_status
from tests.support.simulated.convergence import MemorySwarm

SIGMA = 0.6
"""The spread of the log-normal latency. The p99 is four times the median."""
HEARTBEAT_S = 5


@dataclass(frozen=True)
class Behavior:
    """How one version responds during one second."""

    errors: float = 0.001
    slowdown: float = 1.0
    tail: float = 0.0
    """The share of responses that take ten times as long."""
    response_ratio: float = 1.0
    """The share of requests that ever get a response."""
    extra_errors_per_s: float = 0.0
    client_errors: float = 0.0
    """The share of responses with a 4xx status."""
    refuses: bool = False
    """Whether every connection is refused. Such an error has no latency."""


HEALTHY = Behavior()


@dataclass
class Traffic:
    """The requests to a service, and how reliably the gateways report them."""

    rate: Callable[[int], float] = lambda second: 100.0
    behavior: Callable[[int, int], tuple[Behavior, Behavior]] = lambda second, step_second: (HEALTHY, HEALTHY)
    """Returns the behavior of the stable and the canary version, given the age of the release and of its step."""
    actual_share: Callable[[float], float] = lambda share: share
    median_ms: float = 60.0
    interval_s: int = 1
    delay_max_s: int = 0
    loss: float = 0.0
    silent: set[str] = field(default_factory=set)
    """The nodes whose reports are all lost."""


def build_http_endpoint(algorithm: BalanceAlgorithm = BalanceAlgorithm.P2C, target_port: int = 8000) -> EndpointSpec:
    ingress = IngressConfig(algorithm=algorithm, http=HttpConfig())
    return EndpointSpec(ports=(PortConfig(target_port=target_port, published_port=8080, ingress=ingress),))


class CanarySwarm(MemorySwarm):
    """A cluster with the service ``web``, whose image is ``v1``."""

    def __init__(self, *, seed: int = 1, nodes: int = 3, replicas: int = 4, history: int = 5, **fields: object) -> None:
        super().__init__(nodes, seed=seed, history=history)
        self.traffic = Traffic()
        self.check_result: CheckResult | None = CheckResult(CheckOutcome.PASSED, "GET / returned 200")
        """The result of each check of the canary's ports. With None, nothing performs the checks."""
        self.seconds = 0
        self.canary_errors = 0
        """The number of errors that the canary has returned to clients."""
        self._step_seconds = 0
        self._step = -1
        self._in_transit: list[tuple[int, NodeId, list[ServiceTraffic]]] = []
        self._unsent: dict[NodeId, list[ServiceTraffic]] = {}
        self.create_service(replicas=replicas, **{"endpoint": build_http_endpoint(), **fields})
        self.settle()

    @property
    def loop(self) -> CanaryLoop:
        return self.planning.loop(CanaryLoop)

    @property
    def status(self) -> UpdateStatus:
        status = self.service().update_status
        assert status is not None
        return status

    @property
    def canary(self) -> CanaryStatus:
        assert self.status.canary is not None, self.status
        return self.status.canary

    def release(self, image: str = "v2", steps: str = "5%,25%,50%", **config: object) -> None:
        self.set_image("web", image, replace(UpdateConfig(canary=parse_canary_steps(steps, "steps")), **config))
        self.settle()

    def list_running_images(self) -> list[str]:
        return sorted(self.images(self.running()))

    def list_running(self, image: str) -> list[Task]:
        return [task for task in self.running() if self.images([task]) == [image]]

    def run_traffic(self, seconds: int) -> None:
        """Send traffic for this long, or until the canary is promoted or rolled back."""
        service_id = self.service().id
        for _ in range(seconds):
            canary = get_canary_status(self.state.services[service_id])
            if canary is None:
                return
            self._step_seconds = self._step_seconds + 1 if canary.step == self._step else 0
            self._step = canary.step
            self.now += 1
            self._draw_second(canary)
            self.seconds += 1
            self._deliver_reports()
            if self.check_result is not None:
                for check in self.loop.take_checks():
                    check.result = self.check_result
            self.settle(agents=False)
            if self.state.version != self._settled_version:
                self.settle()
                self._settled_version = self.state.version

    _settled_version = 0

    def send_requests(self, stable: ResponseCounts, canary: ResponseCounts) -> None:
        """Report exactly these responses, and let one second pass."""
        versions = CanaryCounts(version=self.canary.version, percent=self.canary.percent, stable=stable, canary=canary)
        self._unsent.setdefault(NodeId("n1"), []).append(
            ServiceTraffic(service_id=self.service().id, versions=versions)
        )
        self.run_traffic(1)

    def _draw_second(self, canary: CanaryStatus) -> None:
        traffic, rng, nodes = self.traffic, self.rng, sorted(self.responsive_nodes)
        behaviors = traffic.behavior(self.seconds, self._step_seconds)
        rate, share = traffic.rate(self.seconds) / len(nodes), traffic.actual_share(canary.percent / 100)
        for index, node in enumerate(nodes):
            stable, new = (
                _draw_responses(rng, rate * part, traffic.median_ms, behavior, has_extra_errors=index == 0)
                for part, behavior in zip((1 - share, share), behaviors, strict=True)
            )
            self.canary_errors += new.errors
            total = stable.total + new.total
            arrivals = total + draw_poisson(rng, rate * share * (1 - behaviors[1].response_ratio))
            if arrivals:
                row = ServiceTraffic(
                    service_id=self.service().id,
                    arrivals=arrivals,
                    responses=ResponseCounts(total=total, errors=stable.errors + new.errors),
                    versions=CanaryCounts(version=canary.version, percent=canary.percent, stable=stable, canary=new),
                )
                self._unsent.setdefault(node, []).append(row)
            if (self.seconds + index) % traffic.interval_s == 0:
                rows = self._unsent.pop(node, [])
                if node not in traffic.silent and rng.random() >= traffic.loss:
                    self._in_transit.append((self.seconds + rng.randint(0, traffic.delay_max_s), node, rows))

    def _deliver_reports(self) -> None:
        loop, interval_s = self.loop, self.traffic.interval_s
        arrived = [each for each in self._in_transit if each[0] < self.seconds]
        self._in_transit = [each for each in self._in_transit if each[0] >= self.seconds]
        for _, node, rows in arrived:
            self.planning.enqueue_keys(loop, loop.record_traffic(node, interval_s, rows, self.now, interval_s))
        for node in sorted(self.responsive_nodes) if self.seconds % HEARTBEAT_S == 0 else ():
            self.planning.enqueue_keys(loop, loop.record_contact(node, self.now))


def _draw_responses(
    rng: random.Random, rate: float, median_ms: float, behavior: Behavior, *, has_extra_errors: bool
) -> ResponseCounts:
    if behavior.refuses:
        refused = draw_poisson(rng, rate)
        return ResponseCounts(total=refused, errors=refused)
    rate *= behavior.response_ratio
    parts, sums = _compute_latency_shares(round(median_ms * behavior.slowdown), behavior.tail)
    latencies: dict[int, int] = {}
    if rate > 20:
        latencies = {i: n for i, part in enumerate(parts) if part > 1e-6 and (n := draw_poisson(rng, rate * part))}
        errors = min(sum(latencies.values()), draw_poisson(rng, rate * behavior.errors))
    else:
        errors = 0
        for _ in range(draw_poisson(rng, rate)):
            bucket = min(len(parts) - 1, bisect_left(sums, rng.random()))
            latencies[bucket] = latencies.get(bucket, 0) + 1
            errors += rng.random() < behavior.errors
    if has_extra_errors and (extra := draw_poisson(rng, behavior.extra_errors_per_s)):
        latencies[0], errors = latencies.get(0, 0) + extra, errors + extra
    total = sum(latencies.values())
    rejected = (
        sum(rng.random() < behavior.client_errors for _ in range(total - errors)) if behavior.client_errors else 0
    )
    return ResponseCounts(total=total, errors=errors, latencies=latencies, client_errors=rejected)


@cache
def _compute_latency_shares(median_ms: int, tail: float) -> tuple[list[float], list[float]]:
    """Return the probability of each latency bucket, and the running sums of those probabilities."""

    def compute_share_below(seconds: float, median: float) -> float:
        return 0.5 * (1 + erf(log(seconds * 1000 / median) / SIGMA / sqrt(2)))

    below = [
        (1 - tail) * compute_share_below(bound, median_ms) + tail * compute_share_below(bound, 10 * median_ms)
        for bound in BOUNDS_S
    ]
    parts = [upper - lower for lower, upper in pairwise([0.0, *below, 1.0])]
    return parts, list(accumulate(parts))


def draw_poisson(rng: random.Random, mean: float) -> int:
    if mean <= 0:
        return 0
    if mean > 15:
        return max(0, round(rng.gauss(mean, sqrt(mean))))
    count, limit, product = 0, exp(-mean), rng.random()
    while product > limit:
        count, product = count + 1, product * rng.random()
    return count
