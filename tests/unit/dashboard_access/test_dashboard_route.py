"""Tests that the dashboard's route leads only to Unix sockets, whatever its spec says."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.features.dashboard_access.core.service import SERVICE, Site, build_dashboard_spec
from swarmbus.gateway.shell.data_plane_routes import to_data_plane_route
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.port_policies import TASK_SOCKET_PLUGIN
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.state.transaction import build_update_op
from tests.unit.dispatcher.test_route_settings import Harness

SPEC = build_dashboard_spec(SERVICE, Site("dash.example.org"), "cluster", ())


def test_spec_has_field_that_earlier_managers_cannot_store() -> None:
    assert [port.ingress.task_socket for port in SPEC.endpoint.ports] == [True]


def test_route_has_only_sockets_on_upgraded_nodes_even_if_port_lost_its_options() -> None:
    harness = Harness(IngressConfig(), SPEC.task)
    assert harness.route().backends == ()
    node = harness.state.nodes[NodeId("n1")]
    engine = replace(node.description.engine, plugins=(TASK_SOCKET_PLUGIN,))
    harness.write(build_update_op(replace(node, description=replace(node.description, engine=engine))))
    harness.builder.refresh(harness.state)
    route = harness.route()
    assert [(each.node_id, each.is_private) for each in route.backends] == [("n1", True)]
    (end,) = to_data_plane_route(route, "n1", 1).endpoints
    assert (end.socket_name, end.loopback) == ("task-20001.sock", "")
    assert all(each.via for each in to_data_plane_route(route, "n2", 1).endpoints)


def test_other_service_cannot_route_to_socket() -> None:
    assert not Harness(IngressConfig(task_socket=True)).route().ingress.task_socket
