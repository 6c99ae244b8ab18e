"""Finds the protections that a change to a service's ports would remove, and keeps them in a rollback.

A protection is an option that restricts or identifies a port's clients, or that encrypts its traffic. Closing a port
removes none.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import product
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.networking.ingress import LABELS, is_tls
from swarmbus.kit.model.networking.port_coverage import list_covered_ports, list_written_ports
from swarmbus.kit.model.networking.port_policies import format_access_options
from swarmbus.kit.model.networking.port_sharing import find_port_sharing_conflict
from swarmbus.kit.model.spec_edits import add_labels, replace_labels, replace_ports
from swarmbus.kit.model.specs import HttpConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL, MAINTENANCE_LABEL, without_maintenance

DROP_FLAG: Final = "--drop-settings"
DROP_LABEL: Final = "swarmbus.drop-settings"
"""In a Docker API request, the label that names the protections to remove, separated by commas. It isn't stored."""
_PORT_FIELDS: Final = {"address": "addresses", "allow": "allow", "node": "nodes", "proxy-from": "proxy_from"}
_HTTP_FIELDS: Final = {
    "basic-auth": "basic_auth_secret",
    "forward-auth": "forward_auth",
    "forward-auth-header": "forward_auth_headers",
    "maintenance": "maintenance",
    "trusted-proxy": "trusted_proxies",
}
_LOGINS: Final = frozenset({"basic-auth", "forward-auth"})
_MATCHES: Final[Sequence[Callable[[PortConfig], object]]] = (
    lambda port: port.published_port,
    lambda port: port.target_port,
)


class ProtectionChange(NamedTuple):
    port: PortConfig
    """The port that has the protection."""
    option: str
    value: str
    new_value: str
    """Empty if the protection is removed."""

    def describe(self) -> str:
        return f"{self.option}{'' if self.value == 'true' else f'={self.value}'} on port {self.port.target_port}"


def format_protections(port: PortConfig) -> dict[str, str]:
    """Return the protections of a port, with their values. Host mode bypasses the gateways, and leaves only one."""
    ingress = port.ingress
    options = {"node": ",".join(sorted(ingress.nodes)), "tls": "true" if is_tls(ingress) else ""}
    found = format_access_options(ingress) | {name: value for name, value in options.items() if value}
    is_host_mode = port.publish_mode is PublishMode.HOST
    return {name: value for name, value in found.items() if name == "address" or not is_host_mode}


def list_enforced_ports(spec: ServiceSpec) -> list[PortConfig]:
    """Return a spec's ports, each with the controls of its target, and without the addresses that restrict nothing."""
    return _without_ignored_addresses(spec, list_covered_ports(spec))


def list_changed_protections(old: ServiceSpec, new: ServiceSpec) -> list[ProtectionChange]:
    """Return each protection that a port's successor lacks, or has with another value."""
    return list(dict.fromkeys(*_compare(pair.covered, pair.result) for pair in _pair_ports(old, new)))


def list_removed_protections(old: ServiceSpec, new: ServiceSpec) -> list[ProtectionChange]:
    """Return the protections that an update can remove only on request.

    Setting ``public`` is such a request, and so is replacing one login with another. An application's maintenance mode
    has its own command.
    """
    old = old if MAINTENANCE_LABEL in new.annotations.labels else without_maintenance(old)
    pairs = ((each.own if each.result.ingress.public else each.covered, each.result) for each in _pair_ports(old, new))
    return list(dict.fromkeys(*_list_removals(*pair) for pair in pairs))


def is_taken_over(held: PortConfig, ports: Iterable[PortConfig]) -> bool:
    """Return whether one of these ports can be published only instead of ``held``."""
    same = (each for each in ports if (each.published_port, each.protocol) == (held.published_port, held.protocol))
    return bool(held.published_port) and any(find_port_sharing_conflict(held, each) for each in same)


def list_protections_lost_in_move(covered: Iterable[PortConfig], taker: ServiceSpec) -> list[ProtectionChange]:
    """Return the protections that are missing on the ports that another service takes over."""
    pairs = product(covered, list_enforced_ports(taker))
    return [*_list_removals(held, wanted) for held, wanted in pairs if is_taken_over(held, [wanted])]


def build_removal_error(service: str, removed: Iterable[ProtectionChange]) -> FailedPrecondition:
    changes = sorted({(each.option, each.describe()) for each in removed})
    options = ",".join(dict.fromkeys(option for option, _ in changes))
    return FailedPrecondition(
        f"the change would remove {', '.join(text for _, text in changes)} of {service}: keep that in the port's options, "
        f"or confirm the removal with {DROP_FLAG} (with docker, the service label {DROP_LABEL}={options})"
    )


def take_drop_label(spec: ServiceSpec) -> tuple[ServiceSpec, tuple[str, ...]]:
    """Return a spec without ``DROP_LABEL``, and the protections that the label names."""
    labels = dict(spec.annotations.labels)
    named = tuple(filter(None, map(str.strip, labels.pop(DROP_LABEL, "").split(","))))
    return replace_labels(spec, labels), named


def keep_protections(restored: ServiceSpec, current: ServiceSpec) -> ServiceSpec:
    """Return a rollback's target with the current protections. If its ports can't have them, it gets the current ports."""
    if not list_changed_protections(current, restored):
        return restored
    merged = restored
    for pair in _pair_ports(current, restored):
        options = {each.option for each in _compare(pair.own, pair.result)}
        merged = _copy_options(merged, pair.new_index, current, pair.old_index, options)
    is_valid = len(find_service_errors(merged, restored)) <= len(find_service_errors(restored, restored))
    protected = (
        merged if is_valid and not list_changed_protections(current, merged) else _with_ports_of(restored, current)
    )
    return add_labels(protected, _select_labels(current, MAINTENANCE_LABEL))


def describe_kept_protections(wanted: ServiceSpec, current: ServiceSpec) -> str:
    """Return the sentence about what a rollback to ``wanted`` leaves as it is, or an empty string."""
    options = ", ".join(sorted({each.describe() for each in list_changed_protections(current, wanted)}))
    return options and f"{current.annotations.name} keeps {options}"


class _Pair(NamedTuple):
    """An old port, without and with the controls of its target, and one of the new ports that replace it."""

    old_index: int
    own: PortConfig
    covered: PortConfig
    new_index: int
    result: PortConfig


def _pair_ports(old: ServiceSpec, new: ServiceSpec) -> Iterator[_Pair]:
    """Match each new port with the old ports that it replaces: by both numbers, by one, or else the unmatched ones."""
    own, written = (_without_ignored_addresses(each, list_written_ports(each)) for each in (old, new))
    if not any(map(format_protections, own)) or own == written:
        return
    before, after = list_enforced_ports(old), list_enforced_ports(new)
    known = {_identify(port): index for index, port in enumerate(before)}
    sources = {at: [known[_identify(port)]] for at, port in enumerate(after) if _identify(port) in known}
    gone = sorted(set(range(len(before))).difference(*sources.values()))
    for key in (*_MATCHES, None):
        candidates = gone if key else sorted(set(gone).difference(*sources.values()))
        for at, port in enumerate(after):
            same = (each for each in candidates if before[each].protocol is port.protocol)
            if at not in sources and (found := [x for x in same if key is None or key(before[x]) == key(port)]):
                sources[at] = found
    yield from (_Pair(each, own[each], before[each], at, after[at]) for at in sources for each in sources[at])


def _without_ignored_addresses(spec: ServiceSpec, ports: list[PortConfig]) -> list[PortConfig]:
    """In host mode, a task that shares the host's network chooses its own addresses."""
    if spec.task.driver == "docker" and spec.task.driver_options.get("network") != "host":
        return ports
    return [
        replace(port, ingress=replace(port.ingress, addresses=())) if port.publish_mode is PublishMode.HOST else port
        for port in ports
    ]


def _identify(port: PortConfig) -> tuple[object, ...]:
    return port.published_port or (port.name, port.ingress.slot), port.target_port, port.protocol, port.publish_mode


def _compare(old: PortConfig, new: PortConfig) -> Iterator[ProtectionChange]:
    after = format_protections(new)
    for option, value in format_protections(old).items():
        if after.get(option) != value:
            yield ProtectionChange(old, option, value, after.get(option, ""))


def _list_removals(old: PortConfig, new: PortConfig) -> Iterator[ProtectionChange]:
    has_login = bool(_LOGINS & format_protections(new).keys())
    return (each for each in _compare(old, new) if not each.new_value and not (has_login and each.option in _LOGINS))


def _copy_options(
    spec: ServiceSpec, index: int, source: ServiceSpec, source_index: int, options: set[str]
) -> ServiceSpec:
    """Give a port some options of another spec's port. Labels stay labels, so that the same command removes them."""
    ports, given, labels = list(spec.endpoint.ports), source.endpoint.ports[source_index], dict(spec.annotations.labels)
    port = ports[index]
    ingress = port.ingress
    for option in sorted(options):
        if option in _PORT_FIELDS:
            ingress = replace(ingress, **{_PORT_FIELDS[option]: getattr(given.ingress, _PORT_FIELDS[option])})
        elif option in _HTTP_FIELDS and given.ingress.http is not None:
            value = getattr(given.ingress.http, _HTTP_FIELDS[option])
            ingress = replace(ingress, http=replace(ingress.http or HttpConfig(), **{_HTTP_FIELDS[option]: value}))
        for name, given_name in ((port.target_port, given.target_port), (port.name, given.name)):
            labels.pop(f"{LABELS}{name}.{option}", None)
            if name and (text := source.annotations.labels.get(f"{LABELS}{given_name}.{option}")) is not None:
                labels[f"{LABELS}{name}.{option}"] = text
    ports[index] = replace(port, ingress=ingress)
    return replace_labels(replace_ports(spec, ports), labels)


def _with_ports_of(spec: ServiceSpec, source: ServiceSpec) -> ServiceSpec:
    """Return a spec with another one's ports. They route to its own target, if both specs have only one."""
    ports, given = source.endpoint.ports, _select_labels(source, LABELS, DOMAINS_LABEL)
    own, theirs = ({port.target_port for port in each.endpoint.ports} for each in (spec, source))
    if len(own) == len(theirs) == 1:
        ports = tuple(replace(port, target_port=min(own)) for port in ports)
        given = {key.replace(f"{LABELS}{min(theirs)}.", f"{LABELS}{min(own)}."): x for key, x in given.items()}
    labels = {key: value for key, value in spec.annotations.labels.items() if not key.startswith(LABELS)}
    return replace_labels(replace_ports(spec, ports), labels | given)


def _select_labels(spec: ServiceSpec, *prefixes: str) -> dict[str, str]:
    return {key: value for key, value in spec.annotations.labels.items() if key.startswith(prefixes)}
