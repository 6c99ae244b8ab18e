"""Tests that the leader replies to a change of access only after the gateways have it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection
from swarmbus.client.secrets_configs import Secrets
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.routes import WATCH, WatchRoutes
from swarmbus.kit.messages.secrets_configs import ROTATE_SECRET, RotateSecretRequest
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.specs import Annotations, EndpointSpec, HttpConfig, IngressConfig, PortConfig, SecretSpec
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.transaction import create
from tests.support.components.dispatching import DispatcherHarness, Routes, house, wait_for_leader
from tests.support.running import run_async
from tests.support.simulated.convergence import a_service_spec
from tests.support.waiting import eventually

OLD, NEW = (b"ada:$2y$05$" + each * 53 for each in (b"a", b"b"))
ROTATION = RotateSecretRequest(secret_id=SecretId("users"), data=NEW)
LOGIN = IngressConfig(http=HttpConfig(basic_auth_secret="users"))


def publish(ingress: IngressConfig) -> EndpointSpec:
    return EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080, ingress=ingress),))


async def start_site(swarm: DispatcherHarness, ingress: IngressConfig) -> Routes:
    """Return a gateway that has the site's route, and acknowledges tables only on request."""
    await wait_for_leader(swarm)
    spec = SecretSpec(annotations=Annotations(name="users"), data=OLD)
    swarm.write(create(Secret(id=ROTATION.secret_id, spec=spec)))
    await swarm.create(a_service_spec("web", replicas=0, endpoint=publish(ingress)))
    gateway = swarm.watch_routes(confirms=False)
    await eventually(lambda: gateway.routes)
    await gateway.confirm(swarm)
    return gateway


@pytest.mark.parametrize("is_rotation", [True, False])
def test_reply_waits_for_gateway(tmp_path: Path, is_rotation: bool) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            gateway = await start_site(swarm, LOGIN if is_rotation else IngressConfig())
            epoch, before = gateway.epoch, dict(gateway.routes)
            reply = asyncio.ensure_future(
                swarm.call(ROTATE_SECRET, ROTATION)
                if is_rotation
                else swarm.update("web", lambda spec: replace(spec, endpoint=publish(LOGIN)))
            )
            await eventually(lambda: gateway.epoch > epoch if is_rotation else gateway.routes != before)
            await wait_for_leader(swarm)  # An earlier reply arrives before this one.
            assert not reply.done()
            await gateway.confirm(swarm)
            await reply

    run_async(scenario())


@pytest.mark.parametrize("is_password", [True, False])
def test_rotation_of_password_fails_if_gateway_lacks_it(
    tmp_path: Path, is_password: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmbus.dispatcher.shell.requests.ACCESS_WAIT_S", 0.3)

    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await start_site(swarm, LOGIN if is_password else IngressConfig())
            if is_password:
                with pytest.raises(FailedPrecondition, match="was rotated, but its old passwords may work"):
                    await swarm.call(ROTATE_SECRET, ROTATION)
            else:
                await swarm.call(ROTATE_SECRET, ROTATION)

    run_async(scenario())


def test_rotation_fails_if_gateway_disconnected_before_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.dispatcher.shell.requests.ACCESS_WAIT_S", 0.3)
    monkeypatch.setattr("swarmbus.dispatcher.core.routing.connection_draining.ACK_TIMEOUT_S", 0.0)
    monkeypatch.setattr("swarmbus.dispatcher.core.routing.connection_draining.ACKS_PER_S", 1e9)

    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            spec = SecretSpec(annotations=Annotations(name="users"), data=OLD)
            swarm.write(create(Secret(id=ROTATION.secret_id, spec=spec)))
            await swarm.create(a_service_spec("web", replicas=0, endpoint=publish(LOGIN)))
            async with swarm.connection.open(WATCH, WatchRoutes(has_policies=True), meta=swarm.user) as tables:
                await anext(tables)
            with pytest.raises(FailedPrecondition, match="was rotated, but its old passwords may work"):
                await swarm.call(ROTATE_SECRET, ROTATION)

    run_async(scenario())


def test_client_leaves_time_for_whole_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    connection = ControlConnection(Mock(), "", timeout_s=10, clock=SystemClock(), ids=Mock())
    call = AsyncMock()
    monkeypatch.setattr(connection, "_connection", AsyncMock(return_value=Mock(call=call)))
    monkeypatch.setattr(Secrets, "get", AsyncMock())
    run_async(Secrets(connection).rotate("users", NEW))
    assert call.call_args.kwargs["timeout_s"] * 0.8 > 25
