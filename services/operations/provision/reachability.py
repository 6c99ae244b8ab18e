"""Checks that a new node and the other nodes can connect to each other's ports, with real connections.

The new host connects to the nodes. The nodes that this computer has a login for connect to the new host. For a port that
can't be probed, the target's firewall report decides.

Invariants: no firewall is changed. The check fails only if it has proved that the node can't join.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from swarmbus.kit.bus.ports import HostPort, derive_node_ports, parse_address
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.model.liveness import is_leader_node, is_node_ready
from swarmbus.kit.model.networking.ip_addresses import is_loopback_host
from swarmbus.kit.model.networking.route_costs import MESH_PORT
from swarmbus.kit.model.networking.sites import get_site
from swarmbus.kit.model.objects import Node, format_node_name
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.provision import remote_install, remote_probe
from swarmbus.operations.provision.blocked_paths import (
    FIREWALL_RULE,
    BlockedPath,
    Endpoint,
    NodePort,
    Purpose,
    describe_blocked_paths,
    is_private_address,
    suggest_fixes,
)
from swarmbus.operations.provision.remote_host import RemoteHost
from swarmbus.operations.ssh.known_nodes import load_known_nodes

PEERS_MAX: Final = 25
"""The number of nodes that the new host connects to. Managers come first."""
SOURCES_MAX: Final = 7
"""The number of nodes that connect to the new host."""
_DEFAULT_PORT: Final = 4242
_OVERLAY_OFFSET: Final = 3
_SCRIPT: Final = (remote_install, remote_probe)
_VPN: Final = "or connect the hosts with a VPN"
_SET_ADDRESS: Final = f"forward the ports to it and set its SWARMBUS_ADVERTISE_REMOTE_API to PUBLIC:PORT, {_VPN}"
_Target = tuple[str, int, str, str]
"""The arguments of ``remote_probe.probe_port``."""


class NewNode(NamedTuple):
    host: RemoteHost
    settings: Mapping[str, str]
    is_manager: bool
    is_root: bool
    manager: str
    """The address that the node joins through, which determines its own address."""
    joined: Node | None = None
    """The node, if it is already running."""

    @property
    def listen(self) -> HostPort:
        return parse_address(self.settings.get("SWARMBUS_LISTEN_REMOTE_API", f"0.0.0.0:{_DEFAULT_PORT}"))

    @property
    def advertised(self) -> HostPort:
        """The address for other nodes. Its host is empty if the node detects it."""
        given = self.settings.get("SWARMBUS_ADVERTISE_REMOTE_API")
        address = parse_address(given) if given else self.listen
        if self.joined is not None:
            remote = self.joined.remote_addr
            return parse_address(remote) if remote else HostPort(self.joined.status.addr, address.port)
        return address._replace(host="") if address.host in {"0.0.0.0", "::"} else address  # noqa: S104 - only compared

    @property
    def mesh_port(self) -> int:
        return int(self.settings.get("SWARMBUS_MESH_PORT", 0)) or MESH_PORT

    def list_ports(self) -> dict[NodePort, NodePort]:
        """Return each port that other nodes connect to, with the port that the node listens on. NAT can change it."""
        same = [NodePort(self.mesh_port, Purpose.MESH)]
        if self.is_root:
            overlay = int(self.settings.get("SWARMBUS_OVERLAY_PORT", 0)) or self.listen.port + _OVERLAY_OFFSET
            same.append(NodePort(overlay, Purpose.OVERLAY))
        ports = dict(zip(same, same, strict=True))
        if self.is_manager:
            ports |= zip(_list_manager_ports(self.advertised.port), _list_manager_ports(self.listen.port), strict=True)
        return ports


class _Listening(FrozenStruct):
    address: str
    opened: list[tuple[int, str]]
    in_use: list[tuple[int, str]]
    firewall: tuple[str, ...]


class _ProbeResult(FrozenStruct):
    errors: list[str]
    has_address: bool


class _Findings(NamedTuple):
    own: Endpoint
    inbound: list[BlockedPath]
    outbound: list[BlockedPath]
    sources: dict[str, bool]
    """The nodes that have probed the new host, and whether each probe certainly ran on that node's host."""


def check_reachability(
    new: NewNode, nodes: Sequence[Node], report: Callable[[str], None], defer: Callable[[str], None] | None
) -> None:
    """Report the connections that don't work. Raises FailedPrecondition if the new node would be unable to join.

    If a worker may be behind NAT, ``defer`` receives the lines that don't apply once it has a site.
    """
    peers = _select_peers(new, nodes)
    if not peers:
        return
    report("checking the connections between the nodes")
    try:
        found = _probe_both_directions(new, peers)
    except SwarmError as error:
        report(f"warning: cannot check the connections between the nodes: {error}")
        return
    is_fatal = new.joined is None and (_is_cut_off_from_leader(found, peers) or _cannot_join(new, found, peers))
    rerun = f"forward the ports to it and add `-- --advertise-remote-api PUBLIC:{new.listen.port}`, {_VPN}"
    rerun = "add it as a worker, or " * new.is_manager + rerun
    is_blocked = is_private_address(found.own.address) and any(x.port.purpose is Purpose.MESH for x in found.inbound)
    may_get_site = not new.is_manager and (is_blocked or (not found.sources and _is_only_private(found.own, peers)))
    report_inbound = defer if defer and may_get_site else report
    inbound = list(describe_blocked_paths(found.inbound, rerun if is_fatal else _SET_ADDRESS))
    problems = [*inbound, *describe_blocked_paths(found.outbound, _SET_ADDRESS)]
    if is_fatal:
        role = "manager" if new.is_manager else "worker"
        failure = FailedPrecondition(f"{new.host} cannot join as a {role}: {'; '.join(each.text for each in problems)}")
        for hint in (*(hint for each in problems for hint in each.hints), "then run this command again"):
            failure.add_note(hint)
        raise failure
    for problem in problems:
        write = report_inbound if problem in inbound else report
        write(f"warning: {problem.text}")
        for line in (*problem.effects, *(f"hint: {hint}" for hint in problem.hints)):
            write(f"  {line}")
    if not found.sources:
        _report_unchecked(new, found.own, peers, report_inbound)


def suggest_manager_fixes(nodes: Sequence[Node], *, is_manager: bool) -> Iterator[str]:
    """Yield the hints that open every port of the managers that a new node needs, for a host that has reached none."""
    for node in [each for each in nodes if each.manager_status and each.remote_addr][:SOURCES_MAX]:
        base = parse_address(node.remote_addr).port
        ports = [each for each in _list_manager_ports(base) if is_manager or each.purpose is not Purpose.RAFT]
        ports = [NodePort(MESH_PORT, Purpose.MESH), *ports, NodePort(base + _OVERLAY_OFFSET, Purpose.OVERLAY)]
        if not is_loopback_host(node.status.addr):
            yield from suggest_fixes(_to_endpoint(node), ports, _SET_ADDRESS)


def _select_peers(new: NewNode, nodes: Sequence[Node]) -> list[Node]:
    """Return the other ready nodes, with the leader and the managers first. A loopback address has no path to check."""
    own_id = new.joined.id if new.joined else ""
    ready = [each for each in nodes if is_node_ready(each) and each.id != own_id and not get_site(each)]
    remote = [each for each in ready if each.status.addr and not is_loopback_host(each.status.addr)]
    return sorted(remote, key=lambda each: (not is_leader_node(each), each.manager_status is None))


def _probe_both_directions(new: NewNode, peers: Sequence[Node]) -> _Findings:
    host, token, ports = new.host.with_script(*_SCRIPT), secrets.token_hex(16), new.list_ports()
    manager = parse_address(new.manager).host if new.manager else ""
    request = {"host": new.listen.host, "manager": manager, "token": token}
    sources = _find_source_hosts(peers)
    with host.hold_step("listen", _Listening, ports=list(map(_to_key, ports.values())), **request) as listening:
        own = Endpoint(
            str(new.host), new.advertised.host or listening.address, HOST_FIREWALL.decode(listening.firewall)
        )
        if not own.address:
            raise FailedPrecondition(f"{new.host} has no route to {manager}")
        targets: dict[NodePort, _Target] = {}
        for port, local in ports.items():
            # A running node listens on its own TCP ports, so it doesn't use a free port. A new node doesn't use a
            # port that is taken.
            is_running = new.joined is not None and port.protocol is Protocol.TCP
            if _to_key(local) in (listening.in_use if is_running else listening.opened):
                targets[port] = (own.address, *_to_key(port), "" if is_running else token)
        with ThreadPoolExecutor(SOURCES_MAX) as pool:
            results = pool.map(partial(_probe_from_node, list(targets.values())), sources)
            outbound = list(_probe_peers(new, host, peers[:PEERS_MAX]))
            probed = [(node, result) for (node, _), result in zip(sources, results, strict=True) if result is not None]
    inbound = [
        BlockedPath(format_node_name(node), own, port, error)
        for node, result in probed
        for port, error in zip(targets, result.errors, strict=True)
        if error and (port.purpose is not Purpose.RAFT or node.manager_status is not None)
    ]
    unprobed = [port for port in ports if not probed or (port not in targets and port.protocol is Protocol.UDP)]
    inbound += [BlockedPath("other nodes", own, port, FIREWALL_RULE) for port in unprobed if own.is_closed(ports[port])]
    return _Findings(own, inbound, outbound, {format_node_name(node): result.has_address for node, result in probed})


def _find_source_hosts(peers: Sequence[Node]) -> list[tuple[Node, RemoteHost | None]]:
    """Return the nodes whose ssh login is known, and those that run on this host, which need none."""
    logins = load_known_nodes().logins
    found: list[tuple[Node, RemoteHost | None]] = []
    for node in peers:
        if node.id in logins:
            found.append((node, RemoteHost(logins[node.id].target, *_SCRIPT, is_interactive=False)))
        elif remote_probe.find_source_address(node.status.addr) == node.status.addr:
            found.append((node, None))
    return found[:SOURCES_MAX]


def _probe_from_node(targets: Sequence[_Target], source: tuple[Node, RemoteHost | None]) -> _ProbeResult | None:
    node, host = source
    if host is None:
        return _ProbeResult(**remote_probe.connect({"targets": targets, "own": node.status.addr}))
    with suppress(SwarmError):
        return host.run_step("connect", _ProbeResult, targets=targets, own=node.status.addr)
    return None


def _probe_peers(new: NewNode, host: RemoteHost, peers: Sequence[Node]) -> Iterator[BlockedPath]:
    """Connect from the new host to the nodes. The API doesn't list their mesh ports, so try the likely ones."""
    mesh = [NodePort(number, Purpose.MESH) for number in dict.fromkeys((MESH_PORT, new.mesh_port))]
    endpoints = {node.id: _to_endpoint(node) for node in peers}
    wanted = [(endpoints[node.id], port) for node in peers for port in (*mesh, *_list_peer_ports(new, node))]
    targets = [(peer.address, *_to_key(port), "") for peer, port in wanted]
    errors = dict(zip(wanted, host.run_step("connect", _ProbeResult, targets=targets, own="").errors, strict=True))
    for (peer, port), error in errors.items():
        if port.purpose is Purpose.MESH:
            # A rejected connection without a firewall rule means that the node has another mesh port.
            is_open = any(
                errors[peer, each] in {"", "" if peer.find_block(each) else remote_probe.REFUSED} for each in mesh
            )
            if is_open or port != mesh[-1]:
                continue
        if error:
            yield BlockedPath(str(new.host), peer, port, error)
    if new.is_root:
        for node in peers:
            port_base = parse_address(node.remote_addr).port if node.remote_addr else _DEFAULT_PORT
            if endpoints[node.id].is_closed(overlay := NodePort(port_base + _OVERLAY_OFFSET, Purpose.OVERLAY)):
                yield BlockedPath(str(new.host), endpoints[node.id], overlay, FIREWALL_RULE)


def _is_cut_off_from_leader(found: _Findings, peers: Sequence[Node]) -> bool:
    """Return whether Raft is blocked between the new host and the leader. Each needs its own connection to the other."""
    leader = next(filter(is_leader_node, peers), None)
    if leader is None:
        return False
    name = format_node_name(leader)
    paths = [each for each in found.inbound if each.source == name and found.sources.get(name)]
    paths += [each for each in found.outbound if each.target == _to_endpoint(leader)]
    return any(each.port.purpose is Purpose.RAFT for each in paths)


def _cannot_join(new: NewNode, found: _Findings, peers: Sequence[Node]) -> bool:
    """Return whether every manager's own firewall has blocked the new host from its remote API or its join endpoint."""
    managers = {each.remote_addr: _to_endpoint(each) for each in peers if each.manager_status}
    paths = (each for each in found.outbound if each.port.purpose is Purpose.API)
    return new.manager in managers and {*managers.values()} <= {x.target for x in paths if x.target.find_block(x.port)}


def _report_unchecked(new: NewNode, own: Endpoint, peers: Sequence[Node], report: Callable[[str], None]) -> None:
    ports = ", ".join(map(str, sorted(new.list_ports(), key=lambda each: each.number)))
    report(
        f"cannot check that the other nodes can reach {own.address} on {ports}, because this computer has no working "
        "ssh login for them"
    )
    if _is_only_private(own, peers):
        report(f"warning: {own.name} has the private address {own.address}, unlike the other nodes")
        report(f"  hint: if it is behind NAT, {_SET_ADDRESS}")


def _is_only_private(own: Endpoint, peers: Sequence[Node]) -> bool:
    return is_private_address(own.address) and not any(is_private_address(each.status.addr) for each in peers)


def _list_manager_ports(remote_port: int) -> list[NodePort]:
    remote, join, raft = derive_node_ports(f"host:{remote_port}")
    return [NodePort(remote.port, Purpose.API), NodePort(join.port, Purpose.API), NodePort(raft.port, Purpose.RAFT)]


def _list_peer_ports(new: NewNode, node: Node) -> list[NodePort]:
    if node.manager_status is None or not node.remote_addr:
        return []
    ports = _list_manager_ports(parse_address(node.remote_addr).port)
    return [each for each in ports if new.is_manager or each.purpose is not Purpose.RAFT]


def _to_endpoint(node: Node) -> Endpoint:
    return Endpoint(format_node_name(node), node.status.addr, HOST_FIREWALL.read(node))


def _to_key(port: NodePort) -> tuple[int, str]:
    return port.number, port.protocol.name.lower()
