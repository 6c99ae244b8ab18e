"""Evaluates firewall rules for the first packet of a connection from another host, for all ports together.

Invariant: a port counts as blocked only if no reading of the rules admits it. So a condition that this module can't
interpret may or may not match, and an action that it can't interpret may accept the packet.

A set of ports is an integer with one bit for each port.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from ipaddress import ip_network
from typing import Final, NamedTuple

ALL_PORTS: Final = (1 << 65536) - 2
DEVICE_PREFIX: Final = "sb"
"""The start of the name of each network device that swarmbus creates on a host."""
CONTAINER_DEVICES: Final = (DEVICE_PREFIX, "br-", "docker")
"""The prefixes of the overlay's devices and of Docker's bridges."""
NAMED_SET: Final = "@"
"""The value that stands for the addresses in a set whose elements weren't read."""
_INTERNAL_DEVICES: Final = (*CONTAINER_DEVICES, "veth", "virbr", "lxcbr", "lxdbr", "podman", "cni")
_PROTOCOL_NUMBERS: Final = {"6": "tcp", "17": "udp"}
_STATES: Final = {"new": True, "established": False, "related": False, "invalid": False}
_CLIENT_PORT: Final = 50_000
"""A source port in the ephemeral range of every common operating system."""


class Field(Enum):
    """A property of a packet, with the form of its values."""

    VERSION = auto()
    """``4`` or ``6``."""
    PROTOCOL = auto()
    """A lowercase name or a number."""
    PORT = auto()
    """The destination port: ``80`` or ``80-90``."""
    SOURCE_PORT = auto()
    SOURCE = auto()
    """An address, a network, or a range."""
    DESTINATION = auto()
    DESTINATION_TYPE = auto()
    """Such as ``local`` or ``broadcast``."""
    DEVICE = auto()
    """The name of the input interface. A final ``*`` makes it a prefix."""
    STATE = auto()
    """A lowercase state or status of connection tracking."""
    TCP_FLAGS = auto()
    """``MASK/SET``, each with lowercase flags and commas."""
    UNKNOWN = auto()


class Condition(NamedTuple):
    """Matches if the packet's fields have the values of any element."""

    fields: tuple[Field, ...]
    elements: tuple[tuple[str, ...], ...]
    is_negated: bool = False


def build_condition(field: Field, *values: str, is_negated: bool = False) -> Condition:
    return Condition((field,), tuple((each,) for each in values), is_negated)


UNKNOWN_CONDITION: Final = build_condition(Field.UNKNOWN, "")


class Verdict(Enum):
    ACCEPT = auto()
    DROP = auto()
    RETURN = auto()
    JUMP = auto()
    GOTO = auto()
    UNKNOWN = auto()


class Rule(NamedTuple):
    conditions: tuple[Condition, ...]
    verdict: Verdict
    chain: str = ""
    """The target of a jump or goto."""


class BaseChain(NamedTuple):
    """A chain that the kernel calls."""

    name: str
    drops_by_default: bool
    versions: tuple[int, ...]
    """The IP versions that it filters."""
    tool: str
    """The program that edits it, and its location: ``nft FAMILY TABLE CHAIN`` or ``iptables TABLE CHAIN``."""
    chains: Mapping[str, tuple[Rule, ...]]
    """All chains of its table."""
    hook: str
    """``prerouting``, ``input``, or ``forward``."""

    @property
    def is_forward(self) -> bool:
        """Whether it filters the packets that Docker's DNAT rules send to containers, instead of those for this host."""
        return self.hook == "forward"


class Client(NamedTuple):
    version: int
    protocol: str
    device: str | None
    """The interface of a client whose address no rule names. None stands for the most privileged remote client."""
    is_forwarded: bool = False
    """Whether DNAT has replaced the destination with a container's address and an unknown port."""
    is_redirected: bool = False
    """Whether DNAT has replaced the destination with another port of this host."""


class _Match(NamedTuple):
    """The ports for which a condition may be true, and those for which it certainly is."""

    possible: int
    certain: int


_YES, _NO, _MAYBE = _Match(ALL_PORTS, ALL_PORTS), _Match(0, 0), _Match(ALL_PORTS, 0)


def parse_port_range(text: str) -> int:
    """Return the ports of ``80`` or ``80-90``. Raises ValueError."""
    first, _, last = text.partition("-")
    low, high = int(first), int(last or first)
    if not 0 <= low <= high <= 65535:
        raise ValueError(f"invalid port range {text!r}")
    return ((2 << high) - (1 << low)) & ALL_PORTS


def find_admitted_ports(base: BaseChain, client: Client) -> int:
    """Return the ports on which a chain may admit a new connection."""
    results: dict[str, tuple[int, int]] = {}

    def evaluate(name: str) -> tuple[int, int]:
        """Return the ports that a chain may accept, and those that it may leave to its caller."""
        if name in results:
            return results[name]
        results[name] = ALL_PORTS, ALL_PORTS  # The result for a loop, or for a chain that wasn't listed.
        if name not in base.chains:
            return results[name]
        accepted, returned, remaining = 0, 0, ALL_PORTS
        for rule in base.chains[name]:
            possible, certain = _match_rule(rule, client)
            if not (matched := possible & remaining):
                continue
            accepts, returns = evaluate(rule.chain) if rule.chain else _OUTCOMES[rule.verdict]
            accepted |= matched & accepts
            if rule.verdict is Verdict.JUMP:
                remaining &= ~certain | returns
            else:
                returned |= matched & returns
                remaining &= ~certain
        results[name] = accepted, returned | remaining
        return results[name]

    accepted, returned = evaluate(base.name)
    return accepted if base.drops_by_default else accepted | returned


_OUTCOMES: Final = {
    Verdict.ACCEPT: (ALL_PORTS, 0),
    Verdict.UNKNOWN: (ALL_PORTS, 0),
    Verdict.DROP: (0, 0),
    Verdict.RETURN: (0, ALL_PORTS),
}


def _match_rule(rule: Rule, client: Client) -> _Match:
    possible = certain = ALL_PORTS
    for condition in rule.conditions:
        match = _match_condition(condition, client)
        possible, certain = possible & match.possible, certain & match.certain
        if not possible:
            break
    return _Match(possible, certain)


def _match_condition(condition: Condition, client: Client) -> _Match:
    any_possible = any_certain = 0
    for element in condition.elements:
        possible = certain = ALL_PORTS
        for field, value in zip(condition.fields, element, strict=True):
            try:
                match = _match_value(field, value, client)
            except ValueError:
                match = _MAYBE
            possible, certain = possible & match.possible, certain & match.certain
        any_possible, any_certain = any_possible | possible, any_certain | certain
    if condition.is_negated:
        return _Match(ALL_PORTS ^ any_certain, ALL_PORTS ^ any_possible)
    return _Match(any_possible, any_certain)


def _match_value(field: Field, value: str, client: Client) -> _Match:
    if field is Field.PORT and not client.is_forwarded:
        ports = parse_port_range(value)
        return _Match(ports, ports)
    is_match = _has_value(field, value, client)
    if is_match is None:
        return _MAYBE
    if is_match:
        return _YES
    return _NO


def _has_value(field: Field, value: str, client: Client) -> bool | None:
    """Return None if that is unknown."""
    is_match: bool | None = None
    match field:
        case Field.VERSION:
            is_match = int(value) == client.version
        case Field.PROTOCOL:
            is_match = _PROTOCOL_NUMBERS.get(value, value) == client.protocol
        case Field.SOURCE_PORT:
            is_match = bool(parse_port_range(value) >> _CLIENT_PORT & 1)
        case Field.SOURCE | Field.DESTINATION:
            is_match = _match_address(value, is_named=field is Field.DESTINATION or client.device is None)
        case Field.DESTINATION_TYPE:
            is_match = False if value in {"broadcast", "multicast", "anycast"} else None
        case Field.DEVICE:
            is_match = _match_device(value, client.device)
        case Field.STATE:
            is_match = (client.is_forwarded or client.is_redirected) if value == "dnat" else _STATES.get(value)
        case Field.TCP_FLAGS:
            mask, _, flags = (set(each.split(",")) for each in value.partition("/"))
            is_match = flags - {"none"} == ({"syn"} if mask & {"syn", "all"} else set())
        case Field.PORT | Field.UNKNOWN:
            pass
    return is_match


def _match_address(value: str, *, is_named: bool) -> bool | None:
    """``is_named`` is set if the packet's address may be one that a rule names."""
    if value != NAMED_SET and "-" not in value:
        network = ip_network(value, strict=False)
        if network.prefixlen == 0:
            return True
        if network.is_loopback or network.is_multicast or network.is_link_local or value.startswith("255.255.255.255"):
            return False
        if network.prefixlen <= 3:  # Such as 2000::/3, which has every public IPv6 address.
            return None
    return None if is_named else False


def _match_device(pattern: str, device: str | None) -> bool | None:
    if device is not None:
        return device.startswith(pattern[:-1]) if pattern.endswith("*") else device == pattern
    return False if pattern == "lo" or pattern.startswith(_INTERNAL_DEVICES) else None
