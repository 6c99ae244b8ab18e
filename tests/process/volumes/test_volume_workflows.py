"""The Python workflows move, back up, and restore a volume on two real nodes."""

from __future__ import annotations

import asyncio
import shutil
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus import (
    BlockingClient,
    Client,
    FailedPrecondition,
    InvalidArgument,
    ProgressEvent,
    Unavailable,
    back_up_volume,
    move_volume,
    restore_volume,
)
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
Nodes = dict[str, SwarmNode]
PROGRAM = 'cd "$SWARMBUS_VOLUME_DATA"; test -e rows || echo precious > rows; exec sleep 9999'


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    """Two nodes, and the service db with its volume on n1. An unrelated volume of the same name is on n2."""
    with Swarm(tmp_path_factory.mktemp("swarm")) as swarm:
        manager = swarm.start("n1")
        options = ("--driver", "process", "--mount", "type=volume,source=data,target=/data")
        manager.swarmctl("service", "create", "--name", "db", *options, "--", "sh", "-c", PROGRAM)
        wait_until(lambda: "yes" in manager.swarmctl("volume", "ls"), "the volume is pinned")
        wait_until(lambda: rows(manager).exists() and rows(manager).read_text(), "the task has written its data")
        worker = swarm.joining("n2")
        worker.state_dir.mkdir(mode=0o700, exist_ok=True)
        rows(worker).parent.mkdir(parents=True)
        rows(worker).write_text("unrelated")
        yield {"n1": manager, "n2": worker.start()}


@pytest.fixture
def client(nodes: Nodes) -> Iterator[BlockingClient]:
    with nodes["n1"].client() as connected:
        yield connected


def rows(node: SwarmNode, volume: str = "data") -> Path:
    return node.state_dir / "worker/volumes" / volume / "rows"


def route(client: BlockingClient) -> tuple[str, str]:
    """Return the node that has the data, and the other node."""
    [pinned] = [each.volume for each in client.volumes.list_local() if each.volume.kept and each.volume.name == "data"]
    return ("n1", "n2") if client.nodes.get(pinned.node_id).name == "n1" else ("n2", "n1")


def objects(client: BlockingClient) -> list[str]:
    return [each.name for each in (*client.services.list(), *client.secrets.list())]


def test_volume_move_requires_force_to_overwrite_volume_with_same_name_on_target(
    nodes: Nodes, client: BlockingClient
) -> None:
    (source, target), before = route(client), objects(client)
    wait_until(lambda: len(client.volumes.list_local()) == 2, "the node reports the other volume")
    with pytest.raises(InvalidArgument, match="force=True"):
        move_volume(client, "data", target)
    assert rows(nodes[target]).read_text() == "unrelated"

    events: list[ProgressEvent] = []
    result = move_volume(client, "data", target, force=True, progress=events.append)
    assert (result.node, result.old_node, result.services, result.pending_services) == (target, source, ("db",), ())
    assert f"from {source} to {target}" in events[0].message
    assert rows(nodes[target]).read_text() == "precious\n"
    assert (route(client), objects(client)) == ((target, source), before)
    assert move_volume(client, "data", target).old_node is None


@pytest.mark.parametrize("interruption", ["cancel", "ctrl-c", "callback"])
def test_interrupted_volume_move_cleans_up_before_raising_error(
    nodes: Nodes, client: BlockingClient, interruption: str
) -> None:
    (source, target), before = route(client), objects(client)
    events: list[ProgressEvent] = []
    failure = Unavailable("raised by the callback")

    def interrupt(event: ProgressEvent) -> None:
        """Interrupt after the first copy, when the move creates the job for the second one."""
        events.append(event)
        if len(events) != 2:
            return
        if interruption == "callback":
            raise failure
        if interruption == "cancel":
            asyncio.current_task().cancel()
        else:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    async def move() -> None:
        async with Client(nodes["n1"].control_socket) as connected:
            await move_volume(connected, "data", target, before="true", force=True, progress=interrupt)

    if interruption == "ctrl-c":
        handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background shell ignores the signal
        try:
            with pytest.raises(KeyboardInterrupt):
                move_volume(client, "data", target, before="true", force=True, progress=interrupt)
        finally:
            signal.signal(signal.SIGINT, handler)
    else:
        with pytest.raises(Unavailable if interruption == "callback" else asyncio.CancelledError) as raised:
            asyncio.run(move())
        assert interruption == "cancel" or raised.value is failure
    assert (route(client), objects(client)) == ((source, target), before)
    assert rows(nodes[source]).read_text() == "precious\n"


@pytest.mark.system
@pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed")
def test_python_client_restores_volume_from_snapshot_that_it_created(
    nodes: Nodes, client: BlockingClient, tmp_path: Path
) -> None:
    source, other = route(client)

    async def back_up() -> str:
        async with Client(nodes["n1"].control_socket) as connected:
            result = await back_up_volume(connected, "data", to=f"{other}:{tmp_path}/backups", schedule="@yearly")
        assert (result.job.name, result.warning) == ("backup-data", "")
        return result.snapshot.id

    snapshot_id = asyncio.run(back_up())
    assert nodes["n1"].swarmctl("volume", "backups", "-q", "data").split() == [snapshot_id]
    with pytest.raises(FailedPrecondition, match="never overwrites"):
        restore_volume(client, "data", force=True)
    rows(nodes[source]).write_text("changed")
    before = objects(client)
    result = restore_volume(client, "data", new_name="copy", at=snapshot_id, node=other, verify=True)
    assert (result.volume.name, result.node, result.snapshot.id, result.old_copy) == ("copy", other, snapshot_id, "")
    assert (rows(nodes[other], "copy").read_text(), rows(nodes[source]).read_text()) == ("precious\n", "changed")
    assert objects(client) == before
    with pytest.raises(FailedPrecondition, match="cannot restore"):
        restore_volume(client, "node/data", new_name="none", at="deadbeef", source=f"{other}:{tmp_path}/backups")
