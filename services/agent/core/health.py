"""Health check logic for all drivers: parses a check, schedules probes, and interprets their results. Does no I/O.

A probe runs every ``interval_s``, and ``retries`` consecutive failures make the task unhealthy.

A task that has never been healthy has a grace period, which is the check's start period or one interval, whichever is
longer. Failed probes that started during the grace period don't count toward ``retries``. Probes also run more often
during that time: the delay is a tenth of the task's age, from 50 ms up to ``start_interval_s``. A task therefore receives
traffic as soon as it is up, even if its interval is long. The delay is longer if the probe is slow or if many tasks are
starting, so that probes don't take the CPU from those tasks.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct

from swarmbus.agent.core.driver_results import Observed
from swarmbus.kit.errors import Code, SwarmError
from swarmbus.kit.model.specs import ContainerSpec, HealthCheck
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.validation.validate import PORT_MAX

EARLY_DELAY_MIN_S = 0.05
EARLY_DELAY_SHARE = 0.1
"""The delay between early probes, as a fraction of the task's age."""
EARLY_PROBES_PER_S = 50
"""The rate of early probes that all starting tasks of a node share."""
THROTTLED_DELAY_FIRST_S = 0.25
"""Throttling extends a delay to at most the task's age plus this time, so the delays at most double."""
REASON_CHARS_MAX = 200
_DEFAULT = HealthCheck()


class InvalidHealthCheck(SwarmError):
    """An invalid health check."""

    code = Code.INVALID_ARGUMENT


# -- probes


class CommandProbe(Struct, frozen=True):
    """Passes if the command, run inside the task, exits with code 0."""

    command: tuple[str, ...]


class TcpProbe(Struct, frozen=True):
    """Passes if the task accepts a TCP connection."""

    port: str
    """A port's name, its target number, or empty for the task's first port."""


class HttpProbe(Struct, frozen=True):
    """Passes if a GET request returns a 2xx or 3xx status."""

    port: str
    path: str


Probe = CommandProbe | TcpProbe | HttpProbe


def parse_probe(container: ContainerSpec) -> Probe | None:
    """Return the probe for a container's health check, or None if the check is absent or disabled. Raises InvalidHealthCheck."""
    check = container.health_check
    match () if check is None else check.test:
        case () | ("NONE",):
            return None
        case ("CMD", program, *arguments):
            return CommandProbe((program, *arguments))
        case ("CMD-SHELL", line):
            return CommandProbe(("/bin/sh", "-c", line))
        case ("TCP", port):
            return TcpProbe(port.removeprefix(":"))
        case ("HTTP", target):
            return _parse_http_probe(target)
        case test:
            raise InvalidHealthCheck(
                f"invalid health check {test[0]!r}: use CMD with a command, CMD-SHELL with a command line, TCP "
                "with a port, or HTTP with :port/path"
            )


def _parse_http_probe(target: str) -> HttpProbe:
    """Parse ``/path``, ``:port/path``, or ``http://localhost:port/path``."""
    rest = target
    for prefix in ("http://localhost", "http://127.0.0.1", "http://"):
        if rest.startswith(prefix):
            rest = rest.removeprefix(prefix)
            break
    port, slash, path = rest.partition("/")
    if port and not port.startswith(":"):
        raise InvalidHealthCheck(
            "the HTTP health check names a host, but it always probes the task itself: use :port/path or /path"
        )
    if any(character <= " " for character in target):
        raise InvalidHealthCheck("the HTTP health check target contains whitespace or a control character")
    return HttpProbe(port.removeprefix(":"), f"{slash or '/'}{path}")


class TaskPort(NamedTuple):
    """The address and port number at which the node connects to one of a task's TCP ports."""

    host: str
    number: int
    is_assigned: bool = True
    """False if this is a host port that the driver didn't assign to the task, so another process may be listening on
    it.
    """


def find_port(port: str, observed: Observed, node_addr: str) -> TaskPort:
    """Return a task's TCP port by name or number, or its first one. Raises InvalidHealthCheck if there is no such port."""
    if not observed.has_network:
        missing = f"port {port!r}" if port else "ports"
        raise InvalidHealthCheck(f"the task has no {missing}: it has no network")
    matches = [known for known in observed.ports if port in {known.name, str(known.target_port), ""}]
    for known in matches:
        if known.protocol == Protocol.TCP:
            return TaskPort(known.address or node_addr, known.port)
    if matches:
        # The health check names a port that the task has only for a protocol other than TCP. Probe the same number over
        # TCP, because a server may use one number for both protocols. The TCP port wasn't assigned to the task, so
        # another process may own it.
        number = matches[0].target_port if observed.address else matches[0].port
    elif port.isdecimal() and len(port) <= len(str(PORT_MAX)) and 0 < int(port) <= PORT_MAX:
        number = int(port)
    else:
        raise InvalidHealthCheck(f"the task has no port {port!r}" if port else "the task publishes no port")
    return TaskPort(observed.address or node_addr, number, is_assigned=bool(observed.address))


def format_probe_failure(code: int | None, output: str) -> str:
    """Return the reason for a failed command probe, truncated to fit in a table row."""
    return truncate_reason(f"exit code {code}: {output}" if output.strip() else f"exit code {code}")


def truncate_reason(text: str) -> str:
    """Collapse a reason to one line, and truncate it if it is too long."""
    text = " ".join(text.split())
    return text if len(text) <= REASON_CHARS_MAX else f"{text[: REASON_CHARS_MAX - 1]}…"


# -- scheduling and results


class ProbeTimerExpired(Struct, frozen=True):
    """Timer event: the time returned by ``deadline()`` has been reached."""


class ProbeResult(Struct, frozen=True):
    reason: str = ""
    """Why the probe failed, or empty if it passed."""
    starting_tasks: int = 1
    """The number of tasks on the node that are waiting for their first successful probe."""


class ProbeSkipped(Struct, frozen=True):
    """The probe couldn't run because the container engine was unavailable. This doesn't affect the task's health."""


Event = ProbeTimerExpired | ProbeResult | ProbeSkipped


class RunProbe(Struct, frozen=True):
    timeout_s: float


class Healthy(Struct, frozen=True):
    """A probe passed for the first time."""


class Unhealthy(Struct, frozen=True):
    """Too many consecutive probes failed."""

    reason: str


Action = RunProbe | Healthy | Unhealthy


class HealthCheckStateMachine:
    """The health check state machine of one task.

    Pass ``healthy=True`` for a task that was already running and healthy when this agent process took it over.
    """

    def __init__(self, check: HealthCheck, now: float, *, healthy: bool) -> None:
        self._interval_s = check.interval_s or _DEFAULT.interval_s
        self._timeout_s = check.timeout_s or _DEFAULT.timeout_s
        self._retries = check.retries or _DEFAULT.retries
        self._early_max_s = min(check.start_interval_s or _DEFAULT.start_interval_s, self._interval_s)
        self._started_at = now
        self._counts_from = now + max(check.start_period_s, self._interval_s)
        self.healthy = healthy
        """Whether any probe has passed."""
        self._failures = 0
        self._probe_started_at: float | None = None
        self._next_probe_at: float | None = now

    def deadline(self) -> float | None:
        """Return the monotonic time at which the caller must send a ``ProbeTimerExpired`` event, or None while a probe is in
        progress.
        """
        return self._next_probe_at

    def step(self, now: float, event: Event) -> list[Action]:
        """Process one event. ``now`` is monotonic time."""
        match event:
            case ProbeTimerExpired():
                if self._next_probe_at is None or now < self._next_probe_at:
                    return []
                self._next_probe_at, self._probe_started_at = None, now
                return [RunProbe(self._timeout_s)]
            case ProbeResult(reason):
                assert self._probe_started_at is not None, "a result must follow a probe"
                started_at, self._probe_started_at = self._probe_started_at, None
                return self._on_probe_failed(now, started_at, event) if reason else self._on_probe_succeeded(now)
            case ProbeSkipped():
                self._probe_started_at = None
                self._next_probe_at = now + self._early_max_s
                return []

    def _on_probe_succeeded(self, now: float) -> list[Action]:
        self._next_probe_at = now + self._interval_s
        self._failures = 0
        if self.healthy:
            return []
        self.healthy = True
        return [Healthy()]

    def _on_probe_failed(self, now: float, started_at: float, result: ProbeResult) -> list[Action]:
        if not self.healthy and started_at < self._counts_from:
            self._next_probe_at = now + self._compute_early_delay(now, now - started_at, result.starting_tasks)
            return []
        self._failures = min(self._failures + 1, self._retries)
        self._next_probe_at = now + self._interval_s
        return [Unhealthy(result.reason)] if self._failures >= self._retries else []

    def _compute_early_delay(self, now: float, probe_s: float, starting_tasks: int) -> float:
        age_s = now - self._started_at
        throttled_s = min(max(probe_s, starting_tasks / EARLY_PROBES_PER_S), age_s + THROTTLED_DELAY_FIRST_S)
        return min(max(EARLY_DELAY_MIN_S, age_s * EARLY_DELAY_SHARE, throttled_s), self._early_max_s)
