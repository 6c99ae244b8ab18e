"""The networking fields of the service form: the rows of ports, and the public domain.

Invariant: an edited port keeps its name, mode, and options, including those that are stored as labels.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.networking.ingress import LABELS, apply_ingress_options, effective_port
from swarmbus.kit.model.spec_edits import replace_labels, replace_ports, without_keys
from swarmbus.kit.model.specs import PortConfig, ServiceSpec
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.kit.model.syntax.value_parsing import parse_enum, parse_int, reject_value
from swarmbus.spec.flags.lists import with_existing_certificate
from swarmbus.web.core.form_changes import Cells, Changes, Values, apply_row_changes, edit_cell

_HTTP_PORT: Final = 80
_HTTPS_PORT: Final = 443


def read_port_values(spec: ServiceSpec) -> Values:
    """``certificate`` is the port option that selects one, or empty for none."""
    ports, at = spec.endpoint.ports, _find_site(spec)
    host, certificate = "", "tls=auto"
    if at is not None:
        ingress = effective_port(ports[at], spec.annotations.labels).ingress
        host = ", ".join(ingress.http.hosts if ingress.http else ())
        certificate = "tls=auto" if ingress.tls_auto else ingress.tls_secret and f"tls-secret={ingress.tls_secret}"
    return {
        "reach": "kept",
        "ports": [_format_cells(port) for port in ports],
        "host": host,
        "certificate": certificate,
        "inside": str(ports[at or 0].target_port) if ports else "",
    }


def apply_port_changes(spec: ServiceSpec, changes: Changes, text: Mapping[str, str]) -> ServiceSpec:
    """``text`` has the text of every field, whether or not it was edited."""
    if text["reach"] == "site":
        return _apply_site_changes(spec, changes, text)
    if text["reach"] == "inside":
        return _with_ports(spec, ())
    if "ports" in changes:
        return _with_ports(spec, apply_row_changes(spec.endpoint.ports, changes["ports"], _edit_port, 3))
    return spec


def _format_cells(port: PortConfig) -> list[str]:
    return [str(port.published_port or ""), str(port.target_port), port.protocol.value]


def _edit_port(old: PortConfig | None, cells: Cells) -> PortConfig:
    old = old or PortConfig(target_port=_HTTP_PORT)
    published, target, protocol = map(edit_cell, _format_cells(old), cells, strict=True)
    return replace(
        old,
        published_port=parse_int(published or "0", "Published port"),
        target_port=parse_int(target or str(_HTTP_PORT), "Target port"),
        protocol=parse_enum(Protocol, protocol, "Protocol"),
    )


def _with_ports(spec: ServiceSpec, ports: Sequence[PortConfig | None]) -> ServiceSpec:
    """Replace each port with the one in its position. Its labels follow it to a new target, or are removed with it."""
    before, remaining = spec.annotations.labels, [port for port in ports if port is not None]
    names = {name for port in remaining for name in (str(port.target_port), port.name)}
    gone = {name for port in spec.endpoint.ports for name in (str(port.target_port), port.name)} - names
    pairs = [(old, new) for old, new in zip_longest(spec.endpoint.ports, ports) if old and new]
    labels = without_keys(before, *(*_select_options(before, name) for name in gone))
    vacated = {old.target_port for old, _ in pairs} - {
        old.target_port for old, new in pairs if old.target_port == new.target_port
    }
    labels = without_keys(labels, *(*_select_options(before, str(each)) for each in vacated))  # Ports can swap targets.
    for old, new in pairs:
        for key, option in _select_options(before, str(old.target_port)).items():
            labels[f"{LABELS}{new.target_port}.{option}"] = before[key]
    for old, new in pairs:
        if effective_port(old, before).ingress != effective_port(new, labels).ingress:
            reason = "belongs to another port, and the two would share the options in the service's labels"
            reject_value("Target port", reason, new.target_port)
    return replace_labels(replace_ports(spec, remaining), labels)


def _select_options(labels: Mapping[str, str], port: str) -> dict[str, str]:
    """Return the name of the option that each of a port's labels sets."""
    prefix = f"{LABELS}{port}."
    return {key: key.removeprefix(prefix) for key in labels if key.startswith(prefix)}


def _list_routed_ports(spec: ServiceSpec) -> dict[int, PortConfig]:
    ports = enumerate(effective_port(port, spec.annotations.labels) for port in spec.endpoint.ports)
    return {
        at: port for at, port in ports if port.protocol is Protocol.TCP and port.publish_mode is PublishMode.INGRESS
    }


def _find_site(spec: ServiceSpec) -> int | None:
    """Return the position of the port that the domain's fields show. One with TLS comes first."""
    sites = {at: port for at, port in _list_routed_ports(spec).items() if port.ingress.http and port.ingress.http.hosts}
    return min(sites, key=lambda at: not sites[at].ingress.tls_secret, default=None)


def _apply_site_changes(spec: ServiceSpec, changes: Changes, text: Mapping[str, str]) -> ServiceSpec:
    """Edit the port that has a domain. A first domain takes over a port with its target, and so its protections."""
    ports, routed, at = list(spec.endpoint.ports), _list_routed_ports(spec), _find_site(spec)
    target = parse_int(text["inside"] or str(_HTTP_PORT), "Target port")
    published, other = (_HTTPS_PORT, _HTTP_PORT) if text["certificate"] else (_HTTP_PORT, _HTTPS_PORT)
    edited = changes.keys() & {"host", "certificate"}
    if at is None:
        edited = {"host", "certificate"}
        found = [each for each, port in routed.items() if port.target_port == target]
        found.sort(key=lambda each: ports[each].published_port != published)
        at = found[0] if found else len(ports)
        ports += [] if found else [PortConfig(target_port=target)]
        ports[at] = replace(ports[at], published_port=published)
    elif "certificate" in edited and ports[at].published_port == other:
        ports[at] = replace(ports[at], published_port=published)
    ports[at] = replace(ports[at], target_port=target)
    result = _with_ports(spec, ports)
    port, labels = ports[at], result.annotations.labels
    if "host" in edited:
        hosts = text["host"].replace(",", " ").split() or [""]
        port, labels = _set_options(port, labels, ["host"], [("host", each) for each in hosts])
    if "certificate" in edited:
        option, _, value = text["certificate"].partition("=")
        if option not in {"", "tls", "tls-secret"}:
            reject_value("Certificate", "must be tls=auto or tls-secret=NAME", text["certificate"])
        port = replace(port, ingress=replace(port.ingress, tls_auto=False, tls_secret=""))
        port, labels = _set_options(port, labels, ["tls", "tls-secret"], [(option, value)] if option else [])
    ports[at] = with_existing_certificate(port, spec) if edited else port
    return replace_labels(replace_ports(result, ports), labels)


def _set_options(
    port: PortConfig, labels: dict[str, str], names: Sequence[str], options: Sequence[tuple[str, str]]
) -> tuple[PortConfig, dict[str, str]]:
    """Replace the options with these names where they are stored: in labels, which take precedence, or in the port."""
    for prefix in (f"{LABELS}{port.target_port}.", f"{LABELS}{port.name}."):
        if any(prefix + name in labels for name in names):
            written = {prefix + name: ",".join(value for _, value in options) for name, _ in options}
            return port, without_keys(labels, *(prefix + name for name in names)) | written
    return replace(port, ingress=apply_ingress_options(port.ingress, options, "Public domain")), labels
