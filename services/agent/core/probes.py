"""Parses a health check into the probe that it runs, and formats a probe's failure. Does no I/O."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct

from swarmbus.agent.core.driver_results import Observed
from swarmbus.kit.errors import Code, SwarmError
from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.text import truncate
from swarmbus.kit.model.validation.validate import PORT_MAX

REASON_CHARS_MAX = 200


class InvalidHealthCheck(SwarmError):
    """An invalid health check."""

    code = Code.INVALID_ARGUMENT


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
    return truncate(text, REASON_CHARS_MAX)
