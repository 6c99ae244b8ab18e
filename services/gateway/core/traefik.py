"""Builds the dynamic configuration for Traefik's HTTP provider from the ``traefik.http.`` labels of services.

This module does no I/O. Traefik accepts or rejects the configuration document as a whole. If it can't parse a new
document, it keeps using the previous one. The setting names come from the Traefik 3 reference for routers, services,
and middlewares.

Invariants:

- If a service has a label that Traefik doesn't support, the whole service is omitted, because the label might have been
  meant to restrict access. Traefik's own providers do the same.
- Every other service that enables Traefik is in the document.
- Without any services, the document is ``{}``, which clears Traefik's configuration.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from swarmbus.gateway.core.dns import list_discoverable_backends
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.text import format_address

LABELS = "traefik.http."
Tree = dict[str | int, "Tree | str | bool | int | list[str] | list[Tree]"]
"""Settings keyed by name, or list items keyed by index."""

# The schemas below consist of name:kind entries. The kind is s (string), b (bool), i (integer), d (duration), l (list
# of strings), m (map of strings), n (map of integers), x (any subtree), (fields) for a section, or [fields] for a list
# of sections. A section whose name ends in ? can be enabled or disabled without setting any of its fields.
_ROUTER = """
entrypoints:l middlewares:l service:s rule:s rulesyntax:s priority:i tls?:(options:s certresolver:s
domains:[main:s sans:l]) observability:(accesslogs:b metrics:b tracing:b traceverbosity:s)
"""

_SERVICE = """
loadbalancer:(sticky?:(cookie?:(name:s secure:b httponly:b samesite:s maxage:i path:s domain:s)) server:(port:i
scheme:s weight:i preservepath:b) strategy:s healthcheck:(scheme:s mode:s path:s method:s status:i port:i
interval:d unhealthyinterval:d timeout:d hostname:s followredirects:b headers:m)
passivehealthcheck:(failurewindow:d maxfailedattempts:i) passhostheader:b responseforwarding:(flushinterval:d)
serverstransport:s)
"""

_MIDDLEWARE = """
addprefix:(prefix:s) stripprefix:(prefixes:l forceslash:b) stripprefixregex:(regex:l) replacepath:(path:s)
replacepathregex:(regex:s replacement:s) chain:(middlewares:l) ipwhitelist:(sourcerange:l ipstrategy?:(depth:i
excludedips:l ipv6subnet:i)) ipallowlist:(sourcerange:l ipstrategy?:(depth:i excludedips:l ipv6subnet:i)
rejectstatuscode?:i) headers:(customrequestheaders:m customresponseheaders:m accesscontrolallowcredentials:b
accesscontrolallowheaders:l accesscontrolallowmethods:l accesscontrolalloworiginlist:l
accesscontrolalloworiginlistregex:l accesscontrolexposeheaders:l accesscontrolmaxage:i addvaryheader:b
allowedhosts:l hostsproxyheaders:l sslproxyheaders:m stsseconds:i stsincludesubdomains:b stspreload:b
forcestsheader:b framedeny:b customframeoptionsvalue:s contenttypenosniff:b browserxssfilter:b
custombrowserxssvalue:s contentsecuritypolicy:s contentsecuritypolicyreportonly:s publickey:s referrerpolicy:s
permissionspolicy:s isdevelopment:b featurepolicy:s sslredirect:b ssltemporaryredirect:b sslhost:s
sslforcehost:b) encodedcharacters:(allowencodedslash:b allowencodedbackslash:b allowencodednullcharacter:b
allowencodedsemicolon:b allowencodedpercent:b allowencodedquestionmark:b allowencodedhash:b) errors:(status:l
statusrewrites:n service:s query:s errorrequestheaders:l) ratelimit:(average:i period:d burst:i
sourcecriterion:(ipstrategy:(depth:i excludedips:l ipv6subnet:i) requestheadername:s requesthost:b)
redis:(endpoints:l tls:(ca:s cert:s key:s insecureskipverify:b) username:s password:s db:i
poolsize:i minidleconns:i maxactiveconns:i readtimeout:d writetimeout:d dialtimeout:d)) redirectregex:(regex:s
replacement:s permanent:b) redirectscheme:(scheme:s port:s permanent:b) basicauth:(users:l usersfile:s realm:s
removeheader:b headerfield:s) digestauth:(users:l usersfile:s removeheader:b realm:s headerfield:s)
forwardauth:(address:s tls:(ca:s cert:s key:s insecureskipverify:b caoptional:b) trustforwardheader:b
authresponseheaders:l authresponseheadersregex:s authrequestheaders:l maxresponsebodysize:i
addauthcookiestoresponse:l headerfield:s forwardbody:b maxbodysize:i preservelocationheader:b
preserverequestmethod:b authsigninurl:s) inflightreq:(amount:i sourcecriterion:(ipstrategy:(depth:i
excludedips:l ipv6subnet:i) requestheadername:s requesthost:b)) buffering:(maxrequestbodybytes:i
memrequestbodybytes:i maxresponsebodybytes:i memresponsebodybytes:i retryexpression:s disablerequestbuffer:b
disableresponsebuffer:b)
circuitbreaker:(expression:s checkperiod:d fallbackduration:d recoveryduration:d responsecode:i)
compress?:(excludedcontenttypes:l includedcontenttypes:l minresponsebodybytes:i encodings:l defaultencoding:s)
passtlsclientcert:(pem:b info:(notafter:b notbefore:b sans:b serialnumber:b subject:(country:b province:b
locality:b organization:b organizationalunit:b commonname:b serialnumber:b domaincomponent:b) issuer:(country:b
province:b locality:b organization:b commonname:b serialnumber:b domaincomponent:b))) retry:(attempts:i
timeout:d initialinterval:d maxrequestbodybytes:i status:l disableretryonnetworkerror:b
retrynonidempotentmethod:b) contenttype?:(autodetect:b) grpcweb:(alloworigins:l) plugin:x
"""

_TOKEN = re.compile(r"([a-z0-9]+)(\??):([a-z(\[])|([)\]])")
_DURATION = re.compile(r"[-+]?([0-9]+|([0-9]+(\.[0-9]+)?(ns|us|µs|ms|s|m|h))+)")
_INDEX = re.compile(r"([a-z0-9]+)\[([0-9]{1,3})\]")
_INTEGERS = range(-(1 << 63), 1 << 63)
_TRUE, _FALSE = frozenset({"1", "t", "true"}), frozenset({"0", "f", "false"})


class InvalidLabel(Exception):
    """A label names a setting that Traefik doesn't have, or has an invalid value."""


class TraefikSchemaSection(NamedTuple):
    fields: dict[str, TraefikSchemaSection | str]
    is_switch: bool = False
    is_list: bool = False


def _parse_schema(table: str) -> TraefikSchemaSection:
    parents: list[TraefikSchemaSection] = []
    current = TraefikSchemaSection({})
    for match in _TOKEN.finditer(table):
        name, switch, kind, end = match.groups()
        if end:
            current = parents.pop()
        elif kind in "([":
            child = current.fields[name] = TraefikSchemaSection({}, bool(switch), kind == "[")
            parents.append(current)
            current = child
        else:
            current.fields[name] = kind
    return current


KINDS = {
    "routers": _parse_schema(_ROUTER),
    "services": _parse_schema(_SERVICE),
    "middlewares": _parse_schema(_MIDDLEWARE),
}


def build_traefik_config(routes: Iterable[Route]) -> Tree:
    services = group_values(
        (route.service_id, route)
        for route in sorted(routes, key=lambda route: (route.service_name, route.service_id, route.published_port))
        if route.protocol is Protocol.TCP and route.labels.get("traefik.enable", "").lower() == "true"
    )
    http: dict[str, Tree] = {kind: {} for kind in KINDS}
    for ports in services.values():
        try:
            wanted = _build_service_config(ports)
        except InvalidLabel:
            continue
        for kind, tree in wanted.items():
            http[kind].update(tree)
    filled: Tree = {kind: tree for kind, tree in http.items() if tree}
    return {"http": filled} if filled else {}


def _build_service_config(ports: Sequence[Route]) -> dict[str, Tree]:
    """Return the Traefik configuration for one service. Raises InvalidLabel."""
    wanted: dict[str, Tree] = {kind: {} for kind in KINDS}
    for label, value in sorted(ports[0].labels.items()):
        if label.lower().startswith(LABELS):
            kind, *path = label[len(LABELS) :].split(".")
            if kind.lower() not in KINDS or len(path) < 2:
                raise InvalidLabel(label)
            tree = wanted[kind.lower()].setdefault(path[0], {})
            assert isinstance(tree, dict), "each name maps to a section"
            _insert_label_value(tree, KINDS[kind.lower()], path[1:], value)
    names = list(wanted["services"]) or [ports[0].service_name]
    found = {kind: {name: _tree_to_json(tree) for name, tree in named.items()} for kind, named in wanted.items()}
    for router in found["routers"].values():
        if isinstance(router, dict):
            router.setdefault("service", names[0])
    found["services"] = {
        name: {"loadBalancer": _build_load_balancer_config(found["services"].get(name), ports)} for name in names
    }
    return found  # type: ignore[return-value]


def _insert_label_value(tree: Tree, section: TraefikSchemaSection, path: Sequence[str], value: str) -> None:
    """Insert a label's value into the configuration tree at ``path``. Raises InvalidLabel."""
    name, *rest = path
    key, index = name.lower(), ""
    if match := _INDEX.fullmatch(key):
        key, index = match.groups()
    kind = section.fields.get(key)
    if kind is None or bool(index) != (isinstance(kind, TraefikSchemaSection) and kind.is_list):
        raise InvalidLabel(name)
    if isinstance(kind, TraefikSchemaSection):
        _insert_into_section(tree, key, index, kind, rest, value)
    elif bool(rest) != (kind in {"m", "n", "x"}):
        raise InvalidLabel(name)
    elif rest:
        for segment in (key, *rest[:-1]) if kind == "x" else (key,):
            child = tree.setdefault(segment, {})
            if not isinstance(child, dict):
                raise InvalidLabel(segment)  # Another label already sets this key to a scalar.
            tree = child
        tree[rest[-1] if kind == "x" else ".".join(rest)] = _parse_label_value("i", value) if kind == "n" else value
    else:
        tree[key] = _parse_label_value(kind, value)


def _insert_into_section(
    tree: Tree, key: str, index: str, section: TraefikSchemaSection, rest: Sequence[str], value: str
) -> None:
    """Insert a value into a nested section, or enable or disable that section."""
    if not rest:
        if not section.is_switch:
            raise InvalidLabel(key)
        tree[key] = {} if value.lower() in {"", "true"} else False  # Any other value, even "1", disables the section.
        return
    child = tree.setdefault(key, {})
    if isinstance(child, dict) and index:
        child = child.setdefault(int(index), {})
    if isinstance(child, dict):  # Ignore the value if another label disabled the section.
        _insert_label_value(child, section, rest, value)


def _parse_label_value(kind: str, value: str) -> str | bool | int | list[str]:
    """Convert a label's value to the type of its setting. Raises InvalidLabel."""
    try:
        match kind:
            case "b":
                return _parse_bool(value)
            case "i" if int(value) not in _INTEGERS:
                raise InvalidLabel(value)
            case "i":
                return int(value)
            case "l":
                return [part.strip() for part in value.split(",")]
            case "d" if not _DURATION.fullmatch(value):
                raise InvalidLabel(value)
            case _:
                return value
    except ValueError:
        raise InvalidLabel(value) from None


def _parse_bool(value: str) -> bool:
    if value.lower() not in _TRUE | _FALSE:
        raise InvalidLabel(value)
    return value.lower() in _TRUE


def _tree_to_json(tree: object) -> object:
    """Convert a tree to its JSON form: indexed items become lists, and enabled empty sections become true."""
    if not isinstance(tree, dict):
        return tree
    if not tree:
        return True
    if all(isinstance(key, int) for key in tree):
        return [_tree_to_json(tree[key]) for key in sorted(tree)]
    return {key: _tree_to_json(child) for key, child in tree.items()}


def _build_load_balancer_config(wanted: object, ports: Sequence[Route]) -> Tree:
    """Return a service's load balancer settings, including its list of servers.

    The servers use the port that the service's labels specify, or its lowest published port by default.
    """
    tree: Mapping[str, object] = wanted.get("loadbalancer", {}) if isinstance(wanted, dict) else {}
    server = tree.get("server", {})
    assert isinstance(server, dict), "server is a section"
    port = server.get("port")
    chosen = [route for route in ports if port and port in {route.target_port, route.published_port}]
    chosen.sort(key=lambda route: route.target_port != port)
    route = (chosen or list(ports))[0]
    more = {key: value for key, value in server.items() if key not in {"port", "scheme"}}
    servers = [
        {"url": f"{server.get('scheme', 'http')}://{format_backend_address(each)}", **more}
        for each in list_discoverable_backends(route)
    ]
    settings = {key: value for key, value in tree.items() if key != "server"}
    return {**settings, "servers": servers}  # type: ignore[dict-item]


def format_backend_address(backend: Backend) -> str:
    return format_address(backend.addr, backend.port)
