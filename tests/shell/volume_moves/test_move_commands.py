"""Tests which volumes a move may replace, and that its receiver is private. Every receiver fails to start."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from swarmbus.client.client import Client
from swarmbus.features.volume_moves.workflows.move import run_move
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.operations.context import CallbackReporter, Context
from tests.shell.volumes.test_swarmctl_volumes import Text, add, run_cli
from tests.shell.volumes.test_swarmctl_volumes import served as served
from tests.support.fakes.control_server import ServedSocket
from tests.support.running import run_async


@pytest.fixture
def receivers(served: ServedSocket) -> dict[bytes, ServiceSpec]:
    """The receiver of each move of the volume ``files``, by the value of its secret."""
    server, specs = served.server, {}

    def fail(service_id: str) -> None:
        service = server.state.services[service_id]
        specs[server.state.secrets[service.spec.task.container.secrets[0].secret_id].spec.data] = service.spec
        server.add_task(service, 1, TaskState.FAILED, error="scripted")

    add(served, "alpha", "files", pinned=True)
    server.run = fail
    return specs


def test_move_replaces_only_volume_that_user_has_confirmed(
    served: ServedSocket, receivers: dict[bytes, ServiceSpec], capsys: Text
) -> None:
    async def decline() -> object:
        async with Client(served.path) as client:
            context = Context(client, CallbackReporter(None))
            context.confirm = Mock(return_value=False)
            return await run_move(context, "files", await client.nodes.get("beta"))

    run_cli(capsys, "volume", "mv", "--force", "files", "beta", code=1)
    add(served, "beta", "files")
    assert run_async(decline()) is None
    assert "volume rm --node beta files" in run_cli(capsys, "node", "drain", "--move-volumes", "alpha", code=1)
    run_cli(capsys, "volume", "mv", "--force", "files", "beta", code=1)
    assert ["--over" in each.task.container.command for each in receivers.values()] == [False, True]
    assert {port.ingress.addresses for each in receivers.values() for port in each.endpoint.ports} == {("127.0.0.1",)}
    assert min(map(len, receivers)) >= 32
