"""Tests that only the managers' Unix sockets get the dashboard's traffic, whatever any spec says."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.health.ports import diagnose_node_gateway
from swarmbus.dispatcher.core.permissions.reserved_hostnames import RESERVATIONS, Reservation
from swarmbus.dispatcher.core.routing.reserved_routes import build_reserved_routes
from swarmbus.dispatcher.shell.table_streams import _SharedRoutes
from swarmbus.features.dashboard_access.core.service import SERVICE, Site, build_dashboard_spec
from swarmbus.gateway.core.discovery import render_prometheus_targets
from swarmbus.gateway.core.dns import Zone
from swarmbus.gateway.core.http.virtual_hosts import VirtualHosts
from swarmbus.gateway.shell.data_plane_routes import to_data_plane_route
from swarmbus.kit.messages.routes import Backend, PortProblem, Route, RouteTable
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.specs import Annotations, HttpConfig, IngressConfig, SecretSpec
from swarmbus.kit.model.states import Role
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.kit.wire.codec import decode, encode
from tests.support.components.user_requests import build_spec
from tests.unit.dispatcher.test_route_settings import Harness

SPEC = build_dashboard_spec(SERVICE, Site("dash.example.org"), "cluster", ())


def test_route_has_only_sockets_even_if_port_lost_its_options() -> None:
    harness = Harness(IngressConfig(), SPEC.task)
    route = harness.route()
    assert [(each.node_id, each.is_private) for each in route.backends] == [("n1", True), ("n2", True)]
    (end,) = to_data_plane_route(route, "n1", 1).endpoints
    assert (end.socket_name, end.loopback) == ("task-20001.sock", "")
    assert all(each.via for each in to_data_plane_route(route, "n3", 1).endpoints)


def test_only_current_managers_get_certificate() -> None:
    harness = Harness(IngressConfig(tls_secret="key"), SPEC.task)
    harness.write(create(Secret(id="key", spec=SecretSpec(annotations=Annotations(name="key"), data=b"pem"))))
    for manager in ("n1", "n2"):
        for node in list(harness.state.nodes.values()):
            role = Role.MANAGER if node.id == manager else Role.WORKER
            harness.write(build_update_op(replace(node, role=role)))
        for table in (harness.builder.refresh(harness.state), harness.builder.build_full_table()):
            shared = _SharedRoutes(table, 2)
            tables = {x: decode(RouteTable, encode(shared.get_parts(x, None)[0])) for x in ("n1", "n2")}
            holders = [node for node, each in tables.items() if each.routes[0].certificate]
            assert holders == [manager]


def test_discovery_omits_unbound_port() -> None:
    backend = Backend(task_id="t", node_id="n", addr="10.0.0.1", port=20001)
    ingress = IngressConfig(task_socket=True)
    route = Route(service_id="s", service_name="dash", published_port=443, ingress=ingress, backends=(backend,))
    assert b"20001" not in render_prometheus_targets([route])
    assert not Zone([route]).find(("dash",)).backends


@pytest.mark.parametrize(
    ("ports", "owner"),
    [
        (["80,http"], "~d.a.test"),
        (["443,sni=*"], "~d.a.test"),
        (["443,http,tls-secret=x"], "~d.a.test"),
        (["443,http,tls-secret=x", "443,host=d.a.test,path=/x,tls-secret=y"], "~d.a.test"),
        (["80,http", "80,host=d.a.test"], "1"),
        (["443,sni=*", "443,sni=*.a.test"], "1"),
        (["80,host=b.test"], None),
        (["8080,http"], "0"),
    ],
)
def test_catch_all_never_receives_reserved_hostname(ports: list[str], owner: str | None) -> None:
    parsed = (build_spec("web", each).endpoint.ports[0] for each in ports)
    routes = [
        Route(
            service_id=str(n),
            published_port=x.published_port,
            ingress=x.ingress,
            certificate=b"key",
            certificate_nodes=("m",),
        )
        for n, x in enumerate(parsed)
    ]
    added = build_reserved_routes({"d.a.test": (80, 443)}, routes).values()
    assert {each.port_key for each in added} <= {each.port_key for each in routes}
    assert all(each.certificate_nodes == ("m",) for each in added if each.certificate)
    hosts = VirtualHosts[str]()
    for route in (*routes, *added):
        settings = to_data_plane_route(route, "n", 1).settings
        assert settings.is_tls == (route.published_port == 443)
        hosts.add(settings.hosts, settings.paths, route.service_id)
    assert hosts.owner("d.a.test") == owner


def test_route_table_follows_reservations() -> None:
    harness = Harness(IngressConfig(http=HttpConfig()))
    harness.write(*map(create, RESERVATIONS.build(harness.state, "d.test", Reservation(former_ports=(8080,)))))
    assert harness.builder.is_stale
    (route,) = harness.builder.refresh(harness.state).routes
    assert (route.published_port, route.ingress.http.hosts, route.backends) == (8080, ("d.test",), ())
    problem = PortProblem(port=route.port_key, service_id=route.service_id, cause="no task")
    assert not list(diagnose_node_gateway(harness.state, harness.state.nodes[NodeId("n1")], [problem]))
