"""Interprets the options of published ports that restrict access or refer to other objects.

Invariant: a port with an access control is reachable only through a gateway that enforces the control.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from swarmbus.kit.model.networking.ingress import (
    ANY_ADDRESSES,
    effective_port,
    get_tls_secret_names,
)
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.specs import HttpConfig, IngressConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import Protocol, PublishMode, Role
from swarmbus.kit.model.status.remedy import Placeholder, host_command, suggest
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability

PAYLOAD_BYTES_MAX = 64 << 10
"""The maximum size of an error page or an htpasswd file. The route table has a copy for each port."""
BCRYPT_COST_MAX = 14
"""A check at this cost takes about a second, and all services of a gateway worker share one thread for checks."""
HTPASSWD_HINT = suggest("create the file with ", host_command("htpasswd -nB", Placeholder("USER")))
_NO_HTTP = HttpConfig()
_FORWARD_AUTH = compile_lazily(r"([a-zA-Z0-9][a-zA-Z0-9_.-]*):([a-zA-Z0-9][a-zA-Z0-9_.-]*)(/[!-~]*)?")
_HTPASSWD_LINE = compile_lazily(
    r"([^\x00-\x20:\x7f][^\x00-\x1f:\x7f]*):(\$2[aby]\$([0-9]{2})\$[./A-Za-z0-9]{53})(?::.*)?"
)


class ForwardAuthTarget(NamedTuple):
    service: str
    port: str
    """The target port or the name of one of the service's published ports."""
    path: str


def parse_forward_auth(text: str) -> ForwardAuthTarget | None:
    """Parse ``SERVICE:PORT/PATH``. Return None if the text is empty or invalid."""
    match = _FORWARD_AUTH.fullmatch(text)
    return None if match is None else ForwardAuthTarget(match[1], match[2], match[3] or "/")


def find_login_port(login: Service, target: ForwardAuthTarget) -> PortConfig | None:
    """Return the published port through which gateways can send HTTP/1.1 requests to a login service's tasks."""
    if login.endpoint is None:
        return None
    for each in login.endpoint.ports:
        if target.port not in {str(each.target_port), each.name}:
            continue
        port = effective_port(each, login.spec.annotations.labels)
        ingress = port.ingress
        is_http1 = not (ingress.http or _NO_HTTP).h2c and not (ingress.sni and not ingress.tls_secret)
        is_routed = port.protocol is Protocol.TCP and port.publish_mode is PublishMode.INGRESS and port.published_port
        if is_routed and is_http1:
            return port
    return None


def parse_htpasswd(data: bytes) -> dict[str, str]:
    """Return the bcrypt hashes in an htpasswd file by user name. Raises ValueError, which never quotes the data."""
    if len(data) > PAYLOAD_BYTES_MAX:
        raise ValueError(f"it is larger than {PAYLOAD_BYTES_MAX >> 10} KiB")
    try:
        lines = data.decode("utf-8-sig").split("\n")
    except UnicodeDecodeError:
        raise ValueError("it is not UTF-8 text") from None
    hashes: dict[str, str] = {}
    for number, line in enumerate(map(str.strip, lines), 1):
        if not line or line.startswith("#"):
            continue
        match = _HTPASSWD_LINE.fullmatch(line)
        if match is None:
            raise ValueError(f"line {number} is not a user name with a bcrypt hash")
        if not 4 <= int(match[3]) <= BCRYPT_COST_MAX:
            raise ValueError(f"line {number} has a bcrypt cost that is not between 4 and {BCRYPT_COST_MAX}")
        if match[1] in hashes:
            raise ValueError(f"line {number} repeats a user name")
        hashes[match[1]] = match[2]
    if not hashes:
        raise ValueError("it has no users")
    return hashes


def find_htpasswd_problem(data: bytes) -> str:
    """Return the reason that gateways can't use an htpasswd file, or an empty string."""
    try:
        parse_htpasswd(data)
    except ValueError as error:
        return f"is not an htpasswd file for basic-auth: {error}"
    return ""


def find_error_page_problem(data: bytes) -> str:
    """Return the reason that gateways can't use an error page, or an empty string."""
    is_too_large = len(data) > PAYLOAD_BYTES_MAX
    return f"is larger than {PAYLOAD_BYTES_MAX >> 10} KiB, the limit for an error page" if is_too_large else ""


def list_access_controls(ingress: IngressConfig) -> list[str]:
    """Return the names of the options that keep some clients from a port's tasks."""
    http = ingress.http or _NO_HTTP
    options = {
        "allow": ingress.allow,
        "basic-auth": http.basic_auth_secret,
        "forward-auth": http.forward_auth,
        "maintenance": http.maintenance,
    }
    return [name for name, value in options.items() if value]


def format_access_options(ingress: IngressConfig) -> dict[str, str]:
    """Return the options that restrict or identify a port's clients, with their values as in a label."""
    http = ingress.http or _NO_HTTP
    options = {
        "address": ingress.addresses,
        "allow": ingress.allow,
        "basic-auth": (http.basic_auth_secret,),
        "forward-auth": (http.forward_auth,),
        "forward-auth-header": http.forward_auth_headers,
        "maintenance": ("true",) if http.maintenance else (),
        "proxy-from": ingress.proxy_from,
        "trusted-proxy": http.trusted_proxies,
    }
    return {name: ",".join(sorted(values)) for name, values in options.items() if any(values)}


def is_restricted(ingress: IngressConfig) -> bool:
    """Return whether a direct connection to a port's tasks would admit clients that the port doesn't."""
    return bool(ingress.addresses or ingress.task_socket or list_access_controls(ingress))


def format_task_socket_name(port: int) -> str:
    """Return the name of the socket that replaces a task's assigned port. It is in the node's ``run`` directory."""
    return f"task-{port}.sock"


def can_bind_to_loopback(node: Node, nodes: Iterable[Node]) -> bool:
    """Return whether a node can bind a container's ports to loopback, and every possible leader can route to them."""
    managers = (each for each in nodes if each.role is Role.MANAGER)
    return all(has_capability(each, NodeCapability.LOOPBACK_PORTS) for each in chain([node], managers))


def find_bypass_warnings(specs: Iterable[ServiceSpec], nodes: Collection[Node]) -> Iterator[str]:
    """Yield a warning for each service with a restricted port whose tasks may accept direct connections."""
    exposed = [each for each in nodes if not has_capability(each, NodeCapability.TASK_FIREWALL)]
    for spec in specs:
        ports = (effective_port(port, spec.annotations.labels).ingress for port in spec.endpoint.ports)
        if not any({*x.addresses} - {*ANY_ADDRESSES} or x.task_socket or list_access_controls(x) for x in ports):
            continue
        warning = f"warning: clients can bypass the access controls of {spec.annotations.name}"
        eligible = [each for each in exposed if spec.task.driver in each.description.drivers]
        if spec.task.driver == "docker":
            eligible = [each for each in eligible if not can_bind_to_loopback(each, nodes)]
        if spec.task.driver_options.get("network") == "host":
            yield f"{warning}, because its containers use the host's network"
        elif names := sorted(each.name for each in eligible):
            where = format_names(names, limit=1, separator=" ")
            yield f"{warning} on nodes without a firewall for task ports ({where}); run `supervisor doctor` there"


def get_task_options(ingress: IngressConfig) -> IngressConfig:
    """Return only the options that change what a task receives. They belong to the task's version."""
    http = ingress.http or _NO_HTTP
    paths = http.paths if http.strip_prefix else ()
    own = HttpConfig(h2c=http.h2c, request_headers=http.request_headers, strip_prefix=http.strip_prefix, paths=paths)
    return IngressConfig(proxy_to=ingress.proxy_to, transparent=ingress.transparent, http=own)


def iter_http_configs(spec: ServiceSpec) -> Iterator[tuple[str, HttpConfig]]:
    """Yield the field path and the settings of each of a service's HTTP ports, with its labels applied."""
    for index, port in enumerate(spec.endpoint.ports):
        if (http := effective_port(port, spec.annotations.labels).ingress.http) is not None:
            yield f"endpoint.ports[{index}].ingress.http", http


def get_basic_auth_secret_names(spec: ServiceSpec) -> set[str]:
    """Return the lowercase names of a service's htpasswd secrets."""
    return {http.basic_auth_secret.lower() for _, http in iter_http_configs(spec)} - {""}


def get_port_secret_names(spec: ServiceSpec) -> set[str]:
    """Return the lowercase names of all secrets that gateways read for a service's ports."""
    return get_tls_secret_names(spec) | get_basic_auth_secret_names(spec)


def get_error_page_config_names(spec: ServiceSpec) -> set[str]:
    """Return the lowercase names of a service's error page configs."""
    return {http.error_page_config.lower() for _, http in iter_http_configs(spec)} - {""}


def get_login_service_names(spec: ServiceSpec) -> set[str]:
    """Return the lowercase names of the services that authorize a service's requests."""
    return {http.forward_auth.partition(":")[0].lower() for _, http in iter_http_configs(spec)} - {""}
