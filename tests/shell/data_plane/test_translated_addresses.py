"""Tests how a node that advertises the public address of its NAT reaches its own tasks."""

from __future__ import annotations

import pytest

from swarmbus.gateway.shell.data_plane_routes import localize_route
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.runtime.host import local_address

PUBLIC, PRIVATE, OVERLAY = "203.0.113.7", "192.168.1.2", "10.0.1.5"


@pytest.mark.parametrize(("own", "dialed"), [(PRIVATE, PRIVATE), (PUBLIC, PUBLIC), (local_address.LOOPBACK, PUBLIC)])
def test_only_own_tasks_at_advertised_address_are_dialed_locally(
    monkeypatch: pytest.MonkeyPatch, own: str, dialed: str
) -> None:
    monkeypatch.setattr(local_address, "own_address", lambda _: own)
    backends = tuple(
        Backend(task_id=TaskId("task"), slot=1, node_id=NodeId(node), addr=addr, port=20001)
        for node, addr in (("own", PUBLIC), ("own", OVERLAY), ("other", PUBLIC))
    )
    route = Route(service_id=ServiceId("web"), published_port=80, backends=backends)
    localized = localize_route(route, "own", local_address.find_translated_addresses(PUBLIC))
    assert [each.addr for each in localized.backends] == [dialed, OVERLAY, PUBLIC]
