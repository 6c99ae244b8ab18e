"""Parses the options of published ports, and derives the hostnames and paths that a port serves.

Clients use this module to parse options, the store to track port ownership, and the dispatcher to configure gateways.
Service labels of the form ``swarmbus.ingress.TARGET.OPTION=VALUE``, where TARGET is the port's target number or name,
set options that Docker's flags can't express. They override the spec.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.kit.model.specs import EndpointSpec, HttpConfig, IngressConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import BalanceAlgorithm, DataPlane, ProxyVersion, PublishMode
from swarmbus.kit.model.syntax.value_parsing import (
    parse_bool,
    parse_duration_s,
    parse_enum,
    parse_int,
    parse_size_bytes,
    reject_value,
)

LABELS = "swarmbus.ingress."
ANY = "*"
WILDCARD = "*."
"""The prefix of a wildcard hostname, which matches all hosts of a domain."""
WEBSOCKET = "websocket"
"""Every HTTP port allows upgrades to this protocol."""
WAKE_TIMEOUT_S = 60.0
COOKIE = "cookie"
"""The value of ``balance`` that enables sticky cookies."""
_NUMBER = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?")

Read = Callable[[str, str], Any]


def _parse_flag_option(text: str, path: str) -> bool:
    return not text or parse_bool(text, path)


def _parse_text_option(text: str, path: str) -> str:
    if not text:
        reject_value(path, "requires a value", text)
    return text


def _parse_request_rate(text: str, path: str) -> float:
    if not _NUMBER.fullmatch(text.strip()):
        reject_value(path, "must be a number of requests per second", text, "use a value such as 10 or 0.5")
    return float(text)


def _parse_tls_auto(text: str, path: str) -> bool:
    if text != "auto":
        reject_value(path, "must be auto", text, "use tls=auto, or specify a secret with tls-secret")
    return True


def _parse_balance_algorithm(text: str, path: str) -> BalanceAlgorithm:
    """Parse ``balance``. With a sticky cookie, the default algorithm selects the task for a new client."""
    if text.lower() == COOKIE:
        return BalanceAlgorithm.P2C
    try:
        return parse_enum(BalanceAlgorithm, text, path)
    except InvalidArgument:
        reject_value(path, "must be one of " + ", ".join((*BalanceAlgorithm, COOKIE)), text)


_SINGLE: Mapping[str, tuple[str, Read]] = {
    "balance": ("algorithm", _parse_balance_algorithm),
    "weight-label": ("weight_label", _parse_text_option),
    "local-first": ("local_first", _parse_flag_option),
    "slow-start": ("slow_start_s", parse_duration_s),
    "drain": ("drain_s", parse_duration_s),
    "idle-timeout": ("idle_timeout_s", parse_duration_s),
    "connections-max": ("connections_max", parse_int),
    "transparent": ("transparent", _parse_flag_option),
    "proxy-to": ("proxy_to", lambda text, path: parse_enum(ProxyVersion, text, path)),
    "tls-secret": ("tls_secret", _parse_text_option),
    "tls": ("tls_auto", _parse_tls_auto),
    "slot": ("slot", parse_int),
    "public": ("public", _parse_flag_option),
    "plane": ("plane", lambda text, path: parse_enum(DataPlane, text, path)),
}
"""The port options that take one value, each with the field that stores it and its parser."""
_LISTS: Mapping[str, str] = {
    "address": "addresses",
    "node": "nodes",
    "proxy-from": "proxy_from",
    "sni": "sni",
    "allow": "allow",
}
"""The port options that can be repeated, each with the field that stores its values."""
_HTTP_SINGLE: Mapping[str, tuple[str, Read]] = {
    "http-head-max": ("head_bytes_max", parse_size_bytes),
    "http-head-timeout": ("head_timeout_s", parse_duration_s),
    "http-body-max": ("body_bytes_max", parse_size_bytes),
    "http-response-timeout": ("answer_timeout_s", parse_duration_s),
    "rate": ("rate_per_s", _parse_request_rate),
    "rate-burst": ("rate_burst", parse_int),
    "access-log": ("access_log", _parse_flag_option),
    "hsts": ("hsts_s", parse_duration_s),
    "http2": ("http2", _parse_flag_option),
    "h2c": ("h2c", _parse_flag_option),
    "compress": ("compress", _parse_flag_option),
    "strip-prefix": ("strip_prefix", _parse_flag_option),
    "basic-auth": ("basic_auth_secret", _parse_text_option),
    "forward-auth": ("forward_auth", _parse_text_option),
    "error-page": ("error_page_config", _parse_text_option),
    "maintenance": ("maintenance", _parse_flag_option),
    "canary-header": ("canary_header", _parse_text_option),
}
HEADER_OPTIONS: Mapping[str, str] = {"request-header": "request_headers", "response-header": "response_headers"}
"""The list options whose values can contain commas. A label has one value on each line."""
_HTTP_LISTS: Mapping[str, str] = {
    "host": "hosts",
    "path": "paths",
    "upgrade": "upgrades",
    "trusted-proxy": "trusted_proxies",
    "redirect-from": "redirect_from",
    "forward-auth-header": "forward_auth_headers",
    "no-wake": "no_wake",
    **HEADER_OPTIONS,
}
"""Options of HTTP ports. Setting any of them enables HTTP on the port."""
ANY_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104 - only compared
"""The wildcard addresses of IPv4 and IPv6."""
OPTIONS = (
    "http",
    *_HTTP_LISTS,
    "tls",
    "tls-secret",
    *(name for name in _SINGLE if name not in {"tls", "tls-secret"}),
    *_LISTS,
    *_HTTP_SINGLE,
)
"""All option names, for error messages and help."""
_STORED_NAMES = {"http-response-timeout": "http-answer-timeout"}
"""The options that have another name in a stored label."""
_NAMES_BY_STORED = {stored: name for name, stored in _STORED_NAMES.items()}


def to_stored_label_key(label: str) -> str:
    """Return the key under which a service label is stored."""
    port, _, option = label.rpartition(".")
    return f"{port}.{_STORED_NAMES[option]}" if label.startswith(LABELS) and option in _STORED_NAMES else label


def apply_ingress_options(base: IngressConfig, options: Iterable[tuple[str, str]], path: str) -> IngressConfig:
    """Return ``base`` with these options applied. List options replace the existing lists. Raises InvalidArgument."""
    fields: dict[str, Any] = {}
    http: dict[str, Any] = {}
    lists: dict[str, list[str]] = {}
    is_http = base.http is not None
    is_sticky = base.http is not None and base.http.sticky_cookie
    for name, text in options:
        where = f"{path}: {name}"
        if name == "http":
            is_http = _parse_flag_option(text, where)
        elif name in _SINGLE:
            field, read = _SINGLE[name]
            fields[field] = read(text, where)
            if name == "balance":
                is_sticky = text.lower() == COOKIE
        elif name in _LISTS or name in _HTTP_LISTS:
            lists.setdefault(name, []).append(_parse_text_option(text, where))
        elif name in _HTTP_SINGLE:
            field, read = _HTTP_SINGLE[name]
            http[field] = read(text, where)
        else:
            reject_value(path, f"has an unknown option {name!r}", text, "options are " + ", ".join(OPTIONS))
    fields |= {field: tuple(lists[name]) for name, field in _LISTS.items() if name in lists}
    http |= {field: tuple(lists[name]) for name, field in _HTTP_LISTS.items() if name in lists}
    if is_http or http or is_sticky:
        fields["http"] = replace(base.http or HttpConfig(), **http, sticky_cookie=is_sticky)
    return replace(base, **fields)


def format_ingress_options(ingress: IngressConfig) -> list[str]:
    """Return the options that differ from their defaults, for display. Durations and sizes have no unit."""
    found = [] if ingress.http is None else ["http"]
    sections = (ingress, _SINGLE, _LISTS), (ingress.http or HttpConfig(), _HTTP_SINGLE, _HTTP_LISTS)
    for config, single, lists in sections:
        default = type(config)()
        for name, (field, _) in single.items():
            if (value := getattr(config, field)) != getattr(default, field):
                text = f"{value:g}" if isinstance(value, float) else "false" if value is False else value
                found.append("tls=auto" if name == "tls" else name if value is True else f"{name}={text}")
        found += (f"{name}={each}" for name, field in lists.items() for each in getattr(config, field))
    return found + [f"balance={COOKIE}"] * bool(ingress.http and ingress.http.sticky_cookie)


def get_tls_secret_names(spec: ServiceSpec) -> set[str]:
    """Return the lowercase names of the secrets that gateways use for a service's ports."""
    ports = (effective_port(port, spec.annotations.labels) for port in spec.endpoint.ports)
    return {port.ingress.tls_secret.lower() for port in ports}


def get_acme_hosts_by_secret(spec: ServiceSpec) -> Mapping[str, frozenset[str]]:
    """Return the hosts of each of a service's automatic certificates, keyed by lowercase secret name."""
    found: dict[str, frozenset[str]] = {}
    for port in spec.endpoint.ports:
        ingress = effective_port(port, spec.annotations.labels).ingress
        if ingress.tls_auto and ingress.tls_secret and port.publish_mode is PublishMode.INGRESS:
            secret = ingress.tls_secret.lower()
            found[secret] = found.get(secret, frozenset()) | frozenset(get_certificate_hostnames(ingress))
    return found


def apply_labels_to_port(port: PortConfig, labels: Mapping[str, str]) -> PortConfig:
    """Return a port with its service's labels applied. Raises InvalidArgument."""
    names = {str(port.target_port), port.name}
    options: list[tuple[str, str]] = []
    for label in sorted(label for label in labels if label.startswith(LABELS)):
        target, _, option = label.removeprefix(LABELS).partition(".")
        if target in names:
            if option in _STORED_NAMES:  # With this name, a 0.5.0 node would ignore all of the port's labels.
                reject_value(
                    "annotations.labels",
                    f"cannot store the option {option!r}",
                    label,
                    f"use {to_stored_label_key(label)}",
                )
            if option == "public":  # A label can't select one port of a target.
                reject_value("annotations.labels", "cannot set the option 'public'", label, "set it on the port itself")
            options.append((_NAMES_BY_STORED.get(option, option), labels[label]))
    if options:
        try:
            ingress = _apply_label_options(port.ingress, tuple(options))
        except TypeError:  # A Python caller used a list instead of a tuple, so the settings can't be a cache key.
            ingress = _apply_label_options.__wrapped__(port.ingress, tuple(options))
        port = replace(port, ingress=ingress)
    return _with_default_tls_secret(port)


@lru_cache(maxsize=8)
def _apply_label_options(ingress: IngressConfig, options: tuple[tuple[str, str], ...]) -> IngressConfig:
    """Parse and apply label values. The result is cached, because validating a spec applies its labels many times."""
    values = [(option, text.strip()) for option, value in options for text in _split_label_value(option, value)]
    return apply_ingress_options(ingress, values, "annotations.labels")


def _split_label_value(option: str, value: str) -> list[str]:
    if option in HEADER_OPTIONS:
        return [line for line in value.split("\n") if line.strip()] or [""]
    return value.split(",") if option in _LISTS or option in _HTTP_LISTS else [value]


def effective_port(port: PortConfig, labels: Mapping[str, str]) -> PortConfig:
    """Return a stored service's port with its labels applied.

    If the labels are invalid, which is possible if they were stored without validation, they are ignored.
    """
    if not any(label.startswith(LABELS) for label in labels):
        return _with_default_tls_secret(port)
    try:
        return apply_labels_to_port(port, labels)
    except InvalidArgument:
        return _with_default_tls_secret(port)


def _with_default_tls_secret(port: PortConfig) -> PortConfig:
    """Return the port with the default secret name for its automatic certificate, if it doesn't specify one."""
    ingress = port.ingress
    if not ingress.tls_auto or ingress.tls_secret:
        return port
    first = next(iter(get_certificate_hostnames(ingress)), "")
    name = first.replace(WILDCARD, "wildcard.", 1) if first.startswith(WILDCARD) else first
    return replace(port, ingress=replace(ingress, tls_secret=name))


def get_certificate_hostnames(ingress: IngressConfig) -> tuple[str, ...]:
    return tuple(name.lower() for name in list_hostnames(ingress))


def list_hostnames(ingress: IngressConfig) -> tuple[str, ...]:
    """Return the names that a port serves or redirects. Empty means any name."""
    return ingress.sni if ingress.http is None else ingress.http.hosts + ingress.http.redirect_from


def get_effective_ports(spec: ServiceSpec) -> tuple[PortConfig, ...]:
    """Return a service's ports with its labels applied. Raises InvalidArgument."""
    return tuple(apply_labels_to_port(port, spec.annotations.labels) for port in spec.endpoint.ports)


def validate_ingress_labels(spec: ServiceSpec) -> Iterable[Problem]:
    ports = spec.endpoint.ports
    known = {str(port.target_port) for port in ports} | {port.name for port in ports if port.name}
    for label in sorted(spec.annotations.labels):
        if label.startswith(LABELS) and label.removeprefix(LABELS).partition(".")[0] not in known:
            hint = f"use {LABELS}TARGET.OPTION, for example {LABELS}80.host"
            yield Problem(
                path=f"annotations.labels[{label}]",
                reason="does not match any port of the service",
                value=label,
                hint=hint,
            )
    try:
        get_effective_ports(spec)
    except InvalidArgument as error:
        yield from error.problems


def is_routed_by_name(ingress: IngressConfig) -> bool:
    """Return whether the port routes by HTTP host or TLS server name."""
    return ingress.http is not None or bool(ingress.sni) or bool(ingress.tls_secret)


def get_wake_timeout_s(ingress: IngressConfig) -> float:
    """Return the time that a port's clients wait for a task of a service that can scale to zero."""
    return max(WAKE_TIMEOUT_S, 0.0 if ingress.http is None else ingress.http.answer_timeout_s)


def is_tls(ingress: IngressConfig) -> bool:
    """Return whether gateways inspect the TLS handshake on this port."""
    return bool(ingress.sni) or bool(ingress.tls_secret)


def get_routed_hostnames(ingress: IngressConfig) -> frozenset[str]:
    """Return the host names that route to the service. Each of its paths applies to each name."""
    return _lowercase_hostnames(list_hostnames(ingress) or (ANY,))


def get_routed_paths(http: HttpConfig) -> frozenset[str]:
    return _normalize_paths(tuple(http.paths))


@lru_cache(maxsize=256)
def _normalize_paths(paths: tuple[str, ...]) -> frozenset[str]:
    return frozenset(path.rstrip("/") or "/" for path in paths or ("/",))


@lru_cache(maxsize=256)
def _lowercase_hostnames(names: tuple[str, ...]) -> frozenset[str]:
    """Return the hostnames in lowercase.

    The result is cached, because a port can have thousands of hostnames and is compared with every other service on
    that port.
    """
    return frozenset(map(str.lower, names))


def has_fixed_host_port(endpoint: EndpointSpec) -> bool:
    """Return whether a task binds a port that no other task on its node can have."""
    return any(port.publish_mode is PublishMode.HOST and port.published_port for port in endpoint.ports)


def get_parent_wildcard(host: str) -> str:
    """Return the wildcard that covers a host, such as ``*.example.org`` for ``shop.example.org``."""
    return WILDCARD + host.partition(".")[2]
