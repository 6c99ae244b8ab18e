"""Tests that making a database public removes its loopback address, but no protection that a user added."""

from __future__ import annotations

import pytest

from swarmbus.features.databases.workflows.lifecycle import store_service
from swarmbus.kit.errors import FailedPrecondition
from tests.shell.applications.test_app_variables import server as server
from tests.shell.applications.test_app_variables import with_client
from tests.support.components.user_requests import build_spec
from tests.support.fakes.control_server import ControlServer


def test_database_update_removes_only_loopback_address(server: ControlServer) -> None:
    private, public = (build_spec("shop_db", f"5432,allow=10.0.0.0/8{each}") for each in (",address=127.0.0.1", ""))
    stored = with_client(lambda client: client.services.create(private))
    with pytest.raises(FailedPrecondition, match="allow="):
        with_client(lambda client: store_service(client, stored, build_spec("shop_db", "5432")))
    with_client(lambda client: store_service(client, stored, public))
    assert server.state.services[stored.id].spec.endpoint == public.endpoint
