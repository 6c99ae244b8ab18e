"""Parses user input: durations, sizes, CPU counts, ports, mounts, and key-value pairs.

Each function takes the text and the field path for error messages, and raises InvalidArgument with one problem.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable
from datetime import datetime

from msgspec.structs import replace

from swarmbus.kit.model.mount_parsing import mount as mount
from swarmbus.kit.model.networking.ingress import (
    ANY_ADDRESSES,
    HEADER_OPTIONS,
    OPTIONS,
    apply_ingress_options,
)
from swarmbus.kit.model.specs import IngressConfig, PortConfig, Ulimit
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.kit.model.syntax.value_parsing import make_enum_parser as make_enum_parser
from swarmbus.kit.model.syntax.value_parsing import parse_bool as parse_bool
from swarmbus.kit.model.syntax.value_parsing import parse_duration_s as parse_duration_s
from swarmbus.kit.model.syntax.value_parsing import parse_enum as parse_enum
from swarmbus.kit.model.syntax.value_parsing import parse_int as parse_int
from swarmbus.kit.model.syntax.value_parsing import parse_signed_int as parse_signed_int
from swarmbus.kit.model.syntax.value_parsing import parse_size_bytes as parse_size_bytes
from swarmbus.kit.model.syntax.value_parsing import reject_value as reject_value

RANGE_MAX = 1000
"""The maximum number of ports in a range."""
_PORT_MAX = 65535
_DIGITS_MAX = 9
_QUOTING_HINT = (
    'if a value contains a comma, quote the whole field: "response-header=Cache-Control: public, max-age=60"'
)
_PORT_FIELDS = ("published", "target", "protocol", "mode", "name")


def moment(text: str, path: str, *, now: float) -> float:
    """Parse a time into seconds since the epoch.

    The text can be a Unix timestamp, a date such as ``2026-01-31T12:00:00Z``, or a duration before now. As in Docker, a
    date without a time zone is local time.
    """
    if re.fullmatch(r"\d{9,}(\.\d+)?", text):
        return float(text)
    if not re.match(r"\d{4}-\d\d-\d\d", text):
        return now - parse_duration_s(text, path)
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        reject_value(path, "is not a time", text, "for example, 2026-01-31T12:00:00Z, or 10m for ten minutes ago")
    return found.timestamp()


def nano_cpus(text: str, path: str) -> int:
    """Parse a CPU count such as ``0.5`` or ``2`` into billionths of a CPU."""
    if not re.fullmatch(r"\d{1,9}(\.\d+)?|\.\d+", text.strip()):
        reject_value(path, "is not a number of CPUs", text, "for example, 0.5 or 2")
    return round(float(text) * 1e9)


def ratio(text: str, path: str) -> float:
    if not re.fullmatch(r"\d+(\.\d+)?|\.\d+", text.strip()) or float(text) > 1:
        reject_value(path, "is not a ratio", text, "use a number between 0 and 1, such as 0.25")
    return float(text)


def pair(text: str, path: str) -> tuple[str, str]:
    """Parse ``key=value``, ignoring spaces around ``=``. A key alone has an empty value."""
    key, _, value = text.partition("=")
    if not key.strip():
        reject_value(path, "needs a key", text, "use the form key=value")
    return key.strip(), value.lstrip() if key[-1].isspace() else value


def pairs(texts: Iterable[str], path: str) -> dict[str, str]:
    """Parse ``key=value`` strings into a mapping. If a key is repeated, the last value wins."""
    return dict(pair(text, path) for text in texts)


def port(text: str, path: str) -> PortConfig:
    """Parse a published port.

    The short forms are ``8080:80`` and ``8080:80/udp``. With ``80``, ``:80``, or ``0:80``, the cluster chooses the
    published port. A listen address comes first, as in ``127.0.0.1:8080:80`` or ``[::1]::80``. The long form is
    ``published=8080,target=80,protocol=tcp,mode=ingress,name=http``, plus the options in ``kit/model/ingress``.
    """
    if "=" in text:
        return _parse_long_port_syntax(text, path)
    ingress, published, target, protocol = _split_short_port_syntax(text, path)
    return PortConfig(
        target_port=_parse_port_number(target, path, text),
        published_port=_parse_published_port(published, path, text),
        protocol=protocol,
        ingress=ingress,
    )


def _split_short_port_syntax(text: str, path: str) -> tuple[IngressConfig, str, str, Protocol]:
    """Split ``[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]``."""
    numbers, _, protocol = text.partition("/")
    host, _, target = numbers.rpartition(":")
    address, _, published = host.rpartition(":")
    if "." in published or "]" in published:
        hint = "use ADDRESS:PUBLISHED:TARGET, or ADDRESS::TARGET for any free port"
        reject_value(path, "has a listen address, but only one port", text, hint)
    ingress = IngressConfig(addresses=parse_listen_address(address, path))
    return ingress, published, target, parse_enum(Protocol, protocol or "tcp", path)


def parse_listen_address(text: str, path: str) -> tuple[str, ...]:
    """Parse a port's address into ``IngressConfig.addresses``. An empty address means all addresses."""
    if not text:
        return ()
    from ipaddress import IPv6Address, ip_address  # noqa: PLC0415 - most commands parse no address

    hint = "use an address such as 127.0.0.1 or [::1], or omit it to listen on all addresses"
    try:
        address = ip_address(text[1:-1] if text.startswith("[") and text.endswith("]") else text)
    except ValueError:
        reject_value(path, "has a listen address that is not an IP address", text, hint)
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    if address.is_multicast or "%" in text or (isinstance(address, IPv6Address) and address.is_link_local):
        reject_value(path, "cannot listen on a multicast or link-local address", text, hint)
    return (str(address),)


def combine_listen_addresses(given: Iterable[PortConfig]) -> tuple[PortConfig, ...]:
    """Combine ports that differ only in their addresses, such as one for IPv4 and one for IPv6.

    A port for 127.0.0.1 is never absorbed by one for all addresses. Both remain, so validation rejects them.
    """
    found: list[PortConfig] = []
    positions: dict[PortConfig, int] = {}
    for each in given:
        index = positions.setdefault(replace(each, ingress=replace(each.ingress, addresses=())), len(found))
        if index == len(found) or not (found[index].ingress.addresses or each.ingress.addresses):
            found.append(each)
            continue
        both = dict.fromkeys(*(one.ingress.addresses or ANY_ADDRESSES) for one in (found[index], each))
        if any(ANY_ADDRESSES[":" in address] in both for address in both.keys() - ANY_ADDRESSES):
            found.append(each)
        else:
            addresses = () if both.keys() == {*ANY_ADDRESSES} else tuple(both)
            found[index] = replace(each, ingress=replace(each.ingress, addresses=addresses))
    return tuple(found)


def ports(text: str, path: str) -> tuple[PortConfig, ...]:
    """Parse published ports in any form that ``port`` accepts, or as a range.

    ``8080-8082:80-82`` publishes three ports, and ``8080-8082:80`` maps three ports to one target. With ``80-82``, the
    cluster chooses the published ports.
    """
    if "=" in text or "-" not in text:
        return (port(text, path),)
    ingress, published, target, protocol = _split_short_port_syntax(text, path)
    targets = parse_port_range(target, path, text)
    sources = parse_port_range(published, path, text) if published not in {"", "0"} else [0] * len(targets)
    if len(targets) == 1:
        targets *= len(sources)
    if len(sources) != len(targets):
        reject_value(path, "has two ranges of different lengths", text)
    return tuple(
        PortConfig(target_port=to, published_port=source, protocol=protocol, ingress=ingress)
        for source, to in zip(sources, targets, strict=True)
    )


def parse_port_range(numbers: str, path: str, whole_text: str) -> list[int]:
    first, dash, last = numbers.partition("-")
    start = _parse_port_number(first, path, whole_text)
    end = _parse_port_number(last, path, whole_text) if dash else start
    if not start <= end < start + RANGE_MAX:
        reject_value(path, f"has a range that is reversed or longer than {RANGE_MAX} ports", whole_text)
    return list(range(start, end + 1))


def _split_csv(text: str, path: str) -> list[str]:
    """Split a flag's value at commas. As with Docker, a field that contains a comma is enclosed in double quotes."""
    try:
        return next(csv.reader([text], strict=True))
    except csv.Error:
        reject_value(path, "has invalid quotes or a line break", text, _QUOTING_HINT)


def _parse_long_port_syntax(text: str, path: str) -> PortConfig:
    given = [(key.lower(), value) for key, value in (pair(part, path) for part in _split_csv(text, path))]
    fields = {key: value for key, value in given if key in _PORT_FIELDS}
    options = [(key, value) for key, value in given if key not in _PORT_FIELDS]
    for key, _ in options:
        if key not in OPTIONS:
            hint = "fields are " + ", ".join((*_PORT_FIELDS, *OPTIONS))
            may_be_split = any(name in HEADER_OPTIONS for name, _ in options)
            reject_value(path, f"has an unknown field {key!r}", text, _QUOTING_HINT if may_be_split else hint)
    if "target" not in fields:
        reject_value(path, "has no target port", text, "add target=PORT")
    return PortConfig(
        name=fields.get("name", ""),
        target_port=_parse_port_number(fields["target"], path, text),
        published_port=_parse_published_port(fields.get("published", ""), path, text),
        protocol=parse_enum(Protocol, fields.get("protocol", "tcp"), path),
        publish_mode=parse_enum(PublishMode, fields.get("mode", "ingress"), path),
        ingress=apply_ingress_options(IngressConfig(), options, path),
    )


def port_number(text: str, path: str) -> int:
    return _parse_port_number(text, path, text)


def _parse_published_port(text: str, path: str, whole_text: str) -> int:
    """Parse a published port number. 0 means that the cluster chooses one."""
    return 0 if text in {"", "0"} else _parse_port_number(text, path, whole_text)


def _parse_port_number(text: str, path: str, whole_text: str) -> int:
    if not text.isdecimal() or len(text) > _DIGITS_MAX or not 0 < int(text) <= _PORT_MAX:
        if "-" in text:
            reject_value(path, "is a range of ports", whole_text, "publish each port separately")
        reject_value(path, f"has a port that is not between 1 and {_PORT_MAX}", whole_text, "for example, 8080:80")
    return int(text)


def ulimit(text: str, path: str) -> Ulimit:
    """Parse a ulimit such as ``nofile=1024:2048``. A single number sets both limits, and -1 means unlimited."""
    name, limits = pair(text, path)
    soft, colon, hard = limits.partition(":")
    soft_limit = parse_int(soft, path, least=-1)
    return Ulimit(name=name, soft=soft_limit, hard=parse_int(hard, path, least=-1) if colon else soft_limit)


def parse_optional[ValueT](parse: Callable[[str, str], ValueT], text: str | None, path: str) -> ValueT | None:
    return None if text is None else parse(text, path)
