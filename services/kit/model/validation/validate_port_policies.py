"""Validates the options of published ports that check or rewrite requests."""

from __future__ import annotations

import re
from ipaddress import ip_address

from swarmbus.kit.model.networking.ingress import ANY
from swarmbus.kit.model.networking.port_policies import list_access_controls, parse_forward_auth
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import HttpConfig, PortConfig
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.validation.validate_ingress import check_hostname, is_ip_address

HEADER_RULES_BYTES_MAX = 16 << 10
_HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,128}")
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_FRAMING_HEADER = re.compile(
    "connection|content-length|content-encoding|transfer-encoding|upgrade|keep-alive|proxy-authenticate"
    "|proxy-authorization|proxy-connection|te|trailer|expect|host"
)
_ADDRESS_HEADER = re.compile("forwarded|x-forwarded-(?:for|host|port|proto)|x-real-ip")
_FORWARDING_HEADER = re.compile(
    "forwarded(?:-for)?|x-forwarded.*|x-original-.*|x-rewrite-url|(?:x-real|x-client|x-cluster-client|true-client"
    "|cf-connecting|fastly-client)-ip"
)


def check_port_policies(problems: Problems, path: str, port: PortConfig) -> None:
    ingress, http = port.ingress, port.ingress.http
    if port.publish_mode is PublishMode.HOST:
        restrictions = list(list_access_controls(ingress))
        if any(is_ip_address(each) and ip_address(each).is_loopback for each in ingress.addresses):
            restrictions.append("a loopback address")
        for option in restrictions:
            reason = f"cannot be combined with {option}, because host mode bypasses the gateways"
            problems.add(f"{path}.publish_mode", reason, port.publish_mode, "remove mode=host")
    if http is None:
        return
    path = f"{path}.ingress.http"
    _check_redirects(problems, f"{path}.redirect_from", http)
    _check_header_rules(problems, f"{path}.request_headers", http.request_headers, _FORWARDING_HEADER)
    _check_header_rules(problems, f"{path}.response_headers", http.response_headers, None)
    _check_forward_auth(problems, path, http)
    if http.canary_header:
        _check_header_name(problems, f"{path}.canary_header", http.canary_header, _ADDRESS_HEADER)
    if http.strip_prefix and not any(prefix.strip("/") for prefix in http.paths):
        problems.add(f"{path}.strip_prefix", "has no effect without a path", hint="add path=/api, for example")


def _check_redirects(problems: Problems, path: str, http: HttpConfig) -> None:
    if http.redirect_from and (not http.hosts or ANY in http.hosts[0]):
        reason = "requires a first host without a wildcard to redirect to"
        problems.add(path, reason, http.redirect_from[0], "add host=example.org")
    served = {ANY, *map(str.lower, http.hosts)}
    for index, name in enumerate(http.redirect_from):
        check_hostname(problems, f"{path}[{index}]", name)
        if name.lower() in served:
            problems.add(f"{path}[{index}]", "must be a specific name that is not also a host", name)


def _check_header_rules(
    problems: Problems, path: str, rules: tuple[str, ...], reserved: re.Pattern[str] | None
) -> None:
    """Validate header rules. The problems never quote a header's value, which can be a credential."""
    if sum(map(len, rules)) > HEADER_RULES_BYTES_MAX:
        problems.add(path, f"must have at most {HEADER_RULES_BYTES_MAX >> 10} KiB")
        return
    for index, rule in enumerate(rules):
        name, colon, value = rule.partition(":")
        if not colon:
            problems.add(f"{path}[{index}]", "has no colon", hint='use "NAME: VALUE" to set, or "NAME:" to remove')
        elif _CONTROL_CHARACTER.search(value):
            problems.add(f"{path}[{index}]", "has a value with a line break or control character", name)
        else:
            _check_header_name(problems, f"{path}[{index}]", name.strip(" "), reserved)


def _check_header_name(problems: Problems, path: str, name: str, reserved: re.Pattern[str] | None) -> None:
    normalized = re.sub("[^a-z0-9]", "-", name.lower())
    if not _HEADER_NAME.fullmatch(name):
        problems.add(path, "is not a valid header name", name)
    elif _FRAMING_HEADER.fullmatch(normalized):
        problems.add(path, "is a header that the gateway manages", name, "remove it")
    elif reserved is not None and reserved.fullmatch(normalized):
        hint = "to accept forwarding headers from a proxy, use trusted-proxy"
        problems.add(path, "is a forwarding header, which the gateway sets", name, hint)


def _check_forward_auth(problems: Problems, path: str, http: HttpConfig) -> None:
    if http.forward_auth and parse_forward_auth(http.forward_auth) is None:
        hint = "name a service of this cluster and its target port, such as authelia:9091/api/authz/forward-auth"
        problems.add(f"{path}.forward_auth", "must have the form SERVICE:PORT/PATH", http.forward_auth, hint)
    if http.forward_auth and http.basic_auth_secret:
        problems.add(f"{path}.forward_auth", "cannot be combined with basic-auth", hint="remove one of them")
    names, where = http.forward_auth_headers, f"{path}.forward_auth_headers"
    if names and not http.forward_auth:
        problems.add(where, "has no effect without forward-auth", names[0], "add forward-auth=SERVICE:PORT/PATH")
    for index, name in enumerate(names):
        _check_header_name(problems, f"{where}[{index}]", name, _ADDRESS_HEADER)
