"""Tests the node lifecycle with fake child processes and the real ca: startup, readiness, restarts, shutdown, and
cleanup.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from swarmbus.kit.bus.api import LocalAddress
from swarmbus.kit.bus.join_endpoint import open_join_endpoint
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.messages import supervise
from swarmbus.kit.messages.identity import JoinInfo
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.runtime.clock import Clock, SystemClock
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.core.plan import CHILDREN
from swarmbus.supervisor.shell.children import build_child_command
from swarmbus.supervisor.shell.node import FatalChildError, Node, NodeStage
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.hosts.netns import unavailable_reason
from tests.support.hosts.ports import free_remote_api
from tests.support.paths import ROOT
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

FAKE = str(ROOT / "tests/support/fakes/fake_child.py")


def command(name: str) -> list[str]:
    return build_child_command(name) if name == "ca" else [sys.executable, FAKE, name]


def new_node(state_dir: Path, *, clock: Clock | None = None, **more: object) -> Node:
    settings = NodeSettings(state_dir=state_dir, listen_remote_api=free_remote_api(), log_level="debug", **more)  # type: ignore[arg-type]
    return Node(settings, clock=clock or SystemClock(), ids=SystemIds(), rng=random.Random(1), command=command)


@asynccontextmanager
async def running(state_dir: Path) -> AsyncIterator[Node]:
    node = new_node(state_dir)
    node.start()
    try:
        await node.ready()
        yield node
    finally:
        await node.stop()


def behave(state_dir: Path, child: str, how: str) -> None:
    (state_dir / "behave").mkdir(parents=True, exist_ok=True)
    (state_dir / "behave" / child).write_text(how)


def pids(node: Node) -> dict[str, int]:
    return {each.process: each.pid for each in node.status().processes}


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


MODES = {
    ".": 0o700,
    "raft": 0o700,
    "run": 0o700,
    "worker": 0o700,
    "certificates": 0o755,
    "certificates/swarm-root-ca.crt": 0o644,
    "certificates/swarm-node.crt": 0o644,
    "certificates/swarm-node.key": 0o600,
}


def test_new_node_gets_identity_and_private_files_and_stops_cleanly(tmp_path: Path) -> None:
    state = tmp_path / "s"
    state.mkdir()
    (state / "left-cluster").touch()

    async def scenario() -> None:
        async with running(state) as node:
            assert not (state / "left-cluster").exists(), "the marker would let a new node replace a missing one"
            assert {name: (state / name).stat().st_mode & 0o777 for name in MODES} == MODES
            status = node.status()
            assert status.state == "ready"
            assert len(status.node_id) == len(status.cluster_id) == 25
            assert {each.process for each in status.processes} == set(CHILDREN)
            assert {each.state for each in status.processes} == {"ready"}
            left = pids(node)
        assert not any(alive(pid) for pid in left.values())
        assert node.stage is NodeStage.CLOSED
        assert await node.wait_until_closed() is None

    run_async(scenario())
    assert {path.name for path in state.glob("stopped-*")} == {f"stopped-{c}" for c in CHILDREN if c != "ca"}
    assert not list((state / "run").glob("*.sock"))


def test_node_starts_only_once_and_stop_is_idempotent(tmp_path: Path) -> None:
    async def scenario() -> None:
        node = new_node(tmp_path)
        with pytest.raises(FailedPrecondition):
            await node.stop()
        node.start()
        with pytest.raises(FailedPrecondition):
            node.start()
        await node.stop()
        await node.stop()
        with pytest.raises(FailedPrecondition):
            node.start()
        with pytest.raises(Unavailable):
            await node.ready()
        assert await node.wait_until_closed() is None

    run_async(scenario())


def test_killed_child_is_restarted(tmp_path: Path) -> None:
    async def kill(node: Node, child: str) -> None:
        before = pids(node)
        os.kill(before[child], signal.SIGKILL)
        await eventually(lambda: pids(node)[child] not in {0, before[child]} and child in node.ready_children)
        assert {name for name, pid in pids(node).items() if pid != before[name]} == {child}
        assert node.stage is NodeStage.READY, child

    async def scenario() -> None:
        async with running(tmp_path) as node:
            for child in CHILDREN:
                await kill(node, child)

    run_async(scenario())


@pytest.mark.crashes("told to break")
def test_child_process_with_failed_assertion_is_logged_and_restarted(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async def scenario() -> None:
        behave(tmp_path, "dispatcher", "assert")
        node = new_node(tmp_path)
        node.start()
        await eventually(lambda: any(each.restarts >= 2 for each in node.status().processes))
        (tmp_path / "behave" / "dispatcher").unlink()
        await node.ready()
        await node.stop()

    run_async(scenario())
    output = capfd.readouterr().err
    assert "broken invariant" in output
    assert "told to break" in output


def test_fatal_child_exit_stops_node_with_reason(tmp_path: Path) -> None:
    async def scenario() -> None:
        behave(tmp_path, "raft", "locked")
        node = new_node(tmp_path)
        node.start()
        error = await node.wait_until_closed()
        assert isinstance(error, FatalChildError)
        assert error.exit_code is ExitCode.LOCKED
        assert "raft" in str(error)
        with pytest.raises(FatalChildError):
            await node.ready()

    run_async(scenario())


def test_forced_stop_does_not_wait_for_unresponsive_child(tmp_path: Path) -> None:
    async def scenario() -> None:
        behave(tmp_path, "agent", "deaf")
        # so that no child's stop timeout expires
        node = new_node(tmp_path, clock=ManualClock(wall=SystemClock().wall()))
        node.start()
        await node.ready()
        left = pids(node)
        node.request_stop()
        await eventually(lambda: any(each.state == "stopping" for each in node.status().processes))
        node.force()
        await node.stop()
        assert not any(alive(pid) for pid in left.values())

    run_async(scenario())


def test_start_fails_cleanly_when_port_is_in_use(tmp_path: Path) -> None:
    async def scenario() -> None:
        import socket

        state = tmp_path / "s"
        node = new_node(state)
        with socket.socket() as taken:
            taken.bind((node.ports.raft.host, node.ports.raft.port))
            taken.listen()
            node.start()
            error = await node.wait_until_closed()
        assert isinstance(error, FailedPrecondition)
        assert str(node.ports.raft) in str(error)
        assert not state.exists()

    run_async(scenario())


def test_manager_list_is_sent_to_child_processes_and_survives_stop_request_with_identity(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path) as node:
            bus = ZmqBus(process="agent", clock=SystemClock())
            line = await bus.dial(LocalAddress(path=str(tmp_path / "run" / "supervisor.sock")))
            async with line.open(supervise.ORDERS, supervise.Attach(process="agent", pid=os.getpid())) as orders:
                first = await anext(orders)
                assert first.facts is not None
                assert [peer.node_id for peer in first.facts.managers] == [first.facts.node_id]
                peer = ManagerPeer(node_id=NodeId("other"), addr="10.0.0.2:4242", certificate=b"pem")
                await line.call(supervise.MANAGERS_SEEN, supervise.ManagersReport(managers=(peer,)))
                second = await anext(orders)
                assert second.facts is not None
                assert peer in second.facts.managers
            status = await line.call(supervise.STATUS, Empty())
            assert status == node.status()
            await line.call(supervise.STOP, Empty())
            assert await node.wait_until_closed() is None
            await bus.close()
        assert "10.0.0.2:4242" in (tmp_path / "state.json").read_text()
        async with running(tmp_path) as node:
            assert peer in node.known_managers
            assert (node.status().node_id, node.status().cluster_id) == (status.node_id, status.cluster_id)

    run_async(scenario())


@pytest.mark.skipif(unavailable_reason() != "" or shutil.which("unshare") is None, reason="needs network namespaces")
def test_node_waits_for_network_and_then_advertises_its_address(
    tmp_path: Path,
) -> None:
    scenario = """
import asyncio, subprocess, sys
from tests.shell.supervisor.test_node import *

async def scene():
    settings = NodeSettings(state_dir=Path(sys.argv[1]), log_level="error")
    node = Node(settings, clock=SystemClock(), ids=SystemIds(), rng=random.Random(1), command=command)
    assert node.status().remote_addr == "127.0.0.1:4242"
    for words in ("link set lo up", "address add 10.9.8.7/32 dev lo", "route add 192.0.2.0/24 dev lo src 10.9.8.7"):
        subprocess.run(["ip", *words.split()], check=True)
    node.start()
    await eventually(lambda: node.status().remote_addr == "10.9.8.7:4242")
    await node.stop()
    settings = NodeSettings(state_dir=settings.state_dir, listen_metrics="10.9.8.8:4250", log_level="error")
    node = Node(settings, clock=SystemClock(), ids=SystemIds(), rng=random.Random(1), command=command)
    node.start()
    await eventually(lambda: "does not have it yet" in node.status().waits_for)
    subprocess.run("ip address add 10.9.8.8/32 dev lo".split(), check=True)
    await eventually(lambda: node.ready_children)
    await node.stop()

run_async(scene())
"""
    alone = ("unshare", "--net", sys.executable, "-c", scenario, str(tmp_path))
    done = subprocess.run(alone, capture_output=True, text=True, timeout=scaled(60), check=False, cwd=ROOT)
    assert done.returncode == 0, done.stderr


def test_node_retries_join_address_when_network_comes_up_late(tmp_path: Path) -> None:
    async def scenario() -> None:
        behave(tmp_path, "agent", "slow")
        first = new_node(tmp_path)
        first.start()
        await eventually(lambda: "gateway" in first.ready_children)
        await first.stop()  # It must stop although its agent never becomes ready.
        address = free_remote_api()
        again = new_node(tmp_path, join_addr=(address,))
        again.start()
        await eventually(lambda: "gateway" in again.ready_children)
        bus, peer = ZmqBus(process="manager", clock=SystemClock()), ManagerPeer(node_id=NodeId("m"), addr=address)
        join_endpoint = await open_join_endpoint(
            bus, derive_node_ports(address).join, JoinInfo(roots=b"", managers=(peer,))
        )
        await eventually(lambda: peer in again.known_managers)
        await join_endpoint.close()
        await bus.close()
        await again.stop()

    run_async(scenario())


def test_second_node_on_same_state_directory_is_rejected_and_leaves_first_intact(tmp_path: Path) -> None:
    async def start_other() -> None:
        other = new_node(tmp_path)
        other.start()
        error = await other.wait_until_closed()
        assert isinstance(error, FailedPrecondition)
        assert str(os.getpid()) in str(error)

    async def scenario() -> None:
        node = new_node(tmp_path)
        node.start()
        await eventually((tmp_path / "run" / "supervisor.sock").exists)
        await start_other()
        await node.ready()
        await start_other()
        assert node.stage is NodeStage.READY
        await node.stop()

    run_async(scenario())


def test_force_new_cluster_does_not_create_empty_cluster(tmp_path: Path) -> None:
    async def scenario() -> None:
        node = new_node(tmp_path, force_new_cluster=True)
        node.start()
        try:
            with pytest.raises(FailedPrecondition, match="requires an existing cluster"):
                await node.ready()
        finally:
            await node.stop()

    run_async(scenario())
