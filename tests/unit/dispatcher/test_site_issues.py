"""Tests what users see of workers behind NAT: issues, validation, addresses, and the output of commands."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.inspect_views import format_node_details
from swarmbus.dispatcher.core.control.nodes import update_node
from swarmbus.gateway.core.discovery import render_prometheus_targets
from swarmbus.gateway.core.dns import Zone
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.control import CallerInfo, UpdateNodeRequest
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.firewall.blocked_ports import NodeFirewalls
from swarmbus.kit.model.networking.sites import RELAY_LABEL, SITE_LABEL
from swarmbus.kit.model.objects import EngineDescription, Node, NodeStatus
from swarmbus.kit.model.published_addresses import choose_node
from swarmbus.kit.model.specs import Annotations, EndpointSpec, NodeSpec, PortConfig
from swarmbus.kit.model.states import NodeState, Role
from swarmbus.kit.model.typed_data.node_reports import TUNNEL
from swarmbus.kit.model.typed_data.report_types import NodeCapability, TunnelReport
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.provision.add_node import describe_site
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec
from tests.support.simulated.diagnosis import why
from tests.support.simulated.simulated_control import SwarmTime, client_of

ROOTLESS = ()
CAPABLE = (NodeCapability.OVERLAY.value,)
CLOSED = (*CAPABLE, *(f"HostFirewall/4/{each}/closed/1-65535/ufw allow" for each in ("tcp", "udp")))
WEB = a_service_spec(replicas=3, endpoint=EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),)))


def build_node(name: str, site: str = "", plugins: tuple[str, ...] = CAPABLE, **tunnel: Any) -> Node:
    """Return a node. The one named vps is the manager and the relay."""
    role, labels = (Role.MANAGER, {RELAY_LABEL: ""}) if name == "vps" else (Role.WORKER, {SITE_LABEL: site or "none"})
    description = replace(a_node(name).description, engine=EngineDescription(plugins=plugins))
    report = TunnelReport(**{"port": 4245, "last_handshake_at": 1, **tunnel})
    return a_node(
        name,
        role=role,
        spec=NodeSpec(annotations=Annotations(labels=labels), desired_role=role),
        description=TUNNEL.add(description, report) if {*CAPABLE} <= {*plugins} else description,
        status=NodeStatus(state=NodeState.READY, addr="192.168.1.20" if site else "203.0.113.7", since=1.0),
    )


def build_swarm(nodes: Sequence[Node]) -> MemorySwarm:
    swarm = MemorySwarm(0)
    for each in nodes:
        swarm.add_node(each.id, role=each.role, spec=each.spec, description=each.description, status=each.status)
    swarm.create_service(WEB)
    swarm.advance_time(60)
    return swarm


VPS, HOME = build_node("vps"), build_node("home", "a")
CUT_OFF, LACKS_PEER = (build_node("home", "a", unreachable=each) for each in (("vps", "peer"), ("peer",)))


@pytest.mark.parametrize(
    ("nodes", "owner", "cause", "remedy"),
    [
        ([VPS, build_node("home", "a", ROOTLESS)], "home", "lacks root", "run the node as root"),
        ([VPS, LACKS_PEER, build_node("peer", "", ROOTLESS)], "peer", "lacks root", "run the node as root"),
        ([build_node("vps", "", ROOTLESS), HOME], "vps", "no manager can relay", "run the node as root"),
        ([VPS, build_node("home", "a", has_address_conflict=True)], "home", "conflicts", "remove any network"),
        ([VPS, build_node("home", "a", port=0)], "home", "isn't running", "run `supervisor doctor` on home"),
        ([VPS, CUT_OFF], "home", "from vps on port 4245/udp", "allow inbound 4245/udp"),
        ([VPS, CUT_OFF, build_node("peer", "b", unreachable=("home",))], "home", "from vps", "allow outbound 4245/udp"),
        ([build_node("vps", "", CLOSED), CUT_OFF], "vps", "its firewall", "run `ufw allow 4245/udp`"),
        ([VPS, LACKS_PEER, build_node("peer", port=5245)], "peer", "5245/udp", "allow inbound 5245/udp"),
        ([VPS, LACKS_PEER, build_node("peer", "a", unreachable=("home",))], "home", "share a site", "allow inbound"),
        ([VPS, LACKS_PEER, build_node("peer", "b")], "vps", "doesn't relay", "run `supervisor doctor` on vps"),
    ],
)
def test_site_fault_has_one_root_cause(nodes: list[Node], owner: str, cause: str, remedy: str) -> None:
    swarm = build_swarm(nodes)
    for name in ("home", owner, "web"):
        issues = [each for each in why(swarm.planning.pending, name, swarm.now).issues if ":site" in each.id]
        assert [each.name for each in issues if not each.caused_by] == [owner]
        assert all(cause in each.text and each.remedy.startswith(remedy) and "VPN" in each.remedy for each in issues)


@pytest.mark.parametrize("state", [NodeState.DOWN, NodeState.READY])
def test_site_has_no_issue_when_peer_is_down_or_just_returned(state: NodeState) -> None:
    swarm = build_swarm([VPS, LACKS_PEER, peer := build_node("peer")])
    swarm.change_node(peer.id, status=replace(peer.status, state=state, since=swarm.now))
    assert not why(swarm.planning.pending, "home", swarm.now).issues


@pytest.mark.parametrize(
    ("node", "site", "message"),
    [(HOME, "a", "cannot promote node home: it is behind NAT"), (VPS, "a", "demote it"), (HOME, "a b", "1 to 64")],
)
def test_manager_in_site_or_invalid_site_is_rejected(node: Node, site: str, message: str) -> None:
    state = build_swarm([VPS, HOME]).state

    def promote(value: str) -> object:
        spec = NodeSpec(annotations=Annotations(labels={SITE_LABEL: value}), desired_role=Role.MANAGER)
        request = UpdateNodeRequest(node_id=node.id, version=state.nodes[node.id].meta.version, spec=spec)
        return update_node(state, request, None).ops

    assert promote("none")
    with pytest.raises(SwarmError, match=message):
        promote(site)


@pytest.mark.parametrize(("via", "is_listed"), [("242.57.140.19:4240", False), ("10.0.0.1:4240", True)])
def test_discovery_omits_tasks_in_site(via: str, is_listed: bool) -> None:
    backend = Backend(task_id="t", node_id="n", addr="10.0.0.1", port=20001, via=via)
    route = Route(service_id="s", service_name="web", published_port=80, backends=(backend,))
    assert (b"20001" in render_prometheus_targets([route])) == is_listed
    assert bool(Zone([route]).find(("web",)).backends) == is_listed


def test_port_has_lan_address_only_if_no_reachable_node_is_meant_to_serve_it() -> None:
    assert choose_node([HOME, VPS], ("node.role==worker",), ()) == HOME
    assert choose_node([HOME, replace(VPS, status=NodeStatus(state=NodeState.DOWN))], (), ()) is None


def test_site_is_not_entry_point_for_clients() -> None:
    assert choose_node([HOME, VPS], (), {HOME.id}) == VPS
    assert not NodeFirewalls([VPS, build_node("home", "a", CLOSED)]).find_blocked_ports(WEB)
    (blocked,) = NodeFirewalls([build_node("vps", "", CLOSED), HOME]).find_blocked_ports(WEB)
    assert not blocked.is_served_elsewhere


@pytest.mark.parametrize(("endpoint", "expected"), [("198.51.100.2:7", "198.51.100.2:7"), ("\x1b[2J", "unknown")])
def test_inspect_shows_site_and_only_valid_endpoint(endpoint: str, expected: str) -> None:
    lines = format_node_details(HOME, build_node("vps", endpoints={"home": endpoint}))
    text = " ".join(" ".join(lines).split()).replace(" :", ":")
    assert f"Site: a Relay: vps Public endpoint: {expected} Last handshake: 19" in text


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        (HOME, ["home is behind NAT; vps relays for it"]),
        (
            CUT_OFF,
            ["warning: node home is behind NAT and gets no response through the tunnel from vps on port 4245/udp"],
        ),
        (build_node("home"), []),
    ],
)
def test_node_add_reports_relay_only_when_tunnel_works(node: Node, expected: list[str]) -> None:
    swarm = build_swarm([VPS, node])

    async def describe() -> list[str]:
        async with client_of(swarm, CallerInfo()) as client:
            context = Context(client, CallbackReporter(None), SwarmTime(swarm))
            return await describe_site(context, a_node("home"), [VPS], is_expected=True)

    assert run_async(describe())[:1] == expected
