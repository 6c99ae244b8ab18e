"""Uses leases through the sockets of real tasks, on three managers."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.kit.bus.api import LocalAddress
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.messages import store
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.leases import LEASE_LABEL, NOTE_BYTES_MAX, RECORD_BYTES_MAX
from tests.support.clients.lease_requests import send, wait_for_reply, write_record
from tests.support.nodes.swarm import CLOCK, Swarm, SwarmNode
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_nodes"), pytest.mark.timeout(400)]

POLLER = """
import json, os, socket, time
last = None
while True:
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(os.environ["SWARMBUS_TASK_SOCKET"])
            connection.sendall(b'{"action": "acquire"}\\n')
            reply = json.loads(connection.makefile().readline())
        if reply["is_done"] and reply["record"] != last:
            last = reply["record"]
            print(f"holder saw [{last}]", flush=True)
    except (OSError, ValueError):
        pass
    time.sleep(0.2)  # sleep: polling interval
"""
PYTHON = shutil.which("python3", path="/usr/bin:/usr/local/bin")


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with Swarm(tmp_path_factory.mktemp("leases")) as started:
        started.start("n1", "--hostname", "n1")
        for name in ("n2", "n3"):
            started.join(name, "--hostname", name, role="manager")
        yield started


def create_service(node: SwarmNode, name: str, duration: str, *arguments: str) -> None:
    label = f"{LEASE_LABEL}={duration}"
    node.swarmctl(
        "service", "create", "-d", "--name", name, "--driver", "process", "--container-label", label, *arguments
    )


def find_sockets(swarm: Swarm, name: str, count: int) -> dict[str, Path]:
    """Wait until a service has this many running tasks, and return their sockets by the names of their nodes."""
    with swarm.leader().client() as client:

        def list_running() -> list[str]:
            running = [each.id for each in client.services.tasks(name) if each.status.state is TaskState.RUNNING]
            return running if len(running) == count else []

        tasks = wait_until(list_running, f"{name} has {count} running tasks")
    paths = (
        (node, TaskFileStore.of(node.state_dir).get_socket_path(each))
        for node in swarm.nodes.values()
        for each in tasks
    )
    return {node.name: path for node, path in paths if path.exists()}


def read_commit_index(node: SwarmNode) -> int:
    async def query() -> int:
        bus, path = ZmqBus(clock=CLOCK), str(node.state_dir / "run" / "raft.sock")
        try:
            connection = await bus.dial(LocalAddress(path=path), timeout_s=scaled(10))
            return (await connection.call(store.STATUS, Empty(), timeout_s=scaled(10))).commit_index
        finally:
            await bus.close()

    return asyncio.run(query())


def test_tasks_share_lease_record_and_notes_without_raft_writes(swarm: Swarm) -> None:
    node = swarm.nodes["n1"]
    create_service(node, "pair", "5m", "--replicas", "2", "--replicas-max-per-node", "1", "--", "sleep", "9999")
    first, second = find_sockets(swarm, "pair", 2).values()
    held = wait_for_reply(first, action="acquire")
    assert (held.is_done, held.holder_id, held.lease_number) == (True, held.task_id, 1)
    record, note = "\x01" * (RECORD_BYTES_MAX // 6), "\x02" * NOTE_BYTES_MAX
    write_record(second, record)
    seen = wait_for_reply(second, action="acquire", note=note)
    assert (seen.is_done, seen.holder_id, seen.is_expired) == (False, held.task_id, False)
    assert {each.task_id: each.note for each in seen.tasks} == {held.task_id: None, seen.task_id: note}

    def renews_without_writes() -> bool:  # The cluster may still be storing something else, so this is repeated.
        before = read_commit_index(node)
        replies = [send(first, action="renew", note=str(number)) for number in range(10)]
        return all(each.is_done for each in replies) and read_commit_index(node) == before

    wait_until(renews_without_writes, "ten renewals leave the Raft index unchanged")
    with node.client() as client:
        lease = client.services.lease("pair")
        assert (lease.holder_id, lease.holder_slot) == (held.task_id, held.holder_slot)
        assert wait_for_reply(first, action="release").holder_id == ""
        assert wait_for_reply(second, action="acquire").lease_number == 2
        holder = client.tasks.get(seen.task_id).task
        assert holder.status.pid
        os.kill(holder.status.pid, signal.SIGKILL)
        wait_until(lambda: send(first, action="acquire").is_done, "the holder's exit frees the lease")
        name = f"swarmbus-leases:{lease.service_id}"
        assert client.resources.get(name).spec.payload == b""
        assert "only a service's tasks" in node.swarmctl("resource", "rm", name, code=1)
        node.swarmctl("service", "rm", "pair")
        wait_until(
            lambda: not client.resources.list(Filters(kinds=("swarmbus-leases",))), "the stored lease is removed"
        )
    wait_until(lambda: not first.parents[1].exists() and not second.parents[1].exists(), "the sockets are removed")


def check_socket_survives_agent_restart(swarm: Swarm, levels: dict[str, tuple[str, ...]]) -> dict[str, Path]:
    node, sockets = swarm.nodes["n2"], {}
    for name, options in levels.items():
        create_service(node, name, "5m", "--constraint", "node.hostname==n2", *options, "--", str(PYTHON), "-c", POLLER)

    def wait_for_log(text: str) -> None:
        for name in levels:
            wait_until(lambda name=name: text in node.swarmctl("service", "logs", name), f"{name} logs {text}")  # type: ignore[misc]

    for name in levels:
        sockets[name] = find_sockets(swarm, name, 1)["n2"]
    wait_for_log("holder saw []")
    node.kill_process("agent")
    for path in sockets.values():
        write_record(path, "restarted")
        assert wait_for_reply(path).lease_number == 1
    wait_for_log("holder saw [restarted]")
    return sockets


@pytest.mark.system
def test_task_socket_works_in_each_isolation_after_agent_restart(swarm: Swarm) -> None:
    swarm.nodes["n1"].swarmctl("network", "create", "--driver", "overlay", "private")
    levels = {
        "plain": ("--isolation", "none"),
        "other-user": ("--isolation", "none", "--user", "54321"),
        "default": (),
        "sandbox": ("--isolation", "sandbox", "--user", "54321"),
        "confined": ("--isolation", "confined", "--network", "private"),
    }
    sockets = check_socket_survives_agent_restart(swarm, levels)
    granted = sockets.pop("other-user").stat()
    assert (granted.st_uid, granted.st_mode & 0o777) == (54321, 0o600)
    assert {each.parents[1].stat().st_mode & 0o777 for each in sockets.values()} == {0o700}
    swarm.nodes["n1"].swarmctl("service", "rm", *levels)


def test_lease_fails_over_when_holder_and_leader_die_together(swarm: Swarm) -> None:
    create_service(swarm.nodes["n1"], "all", "2s", "--mode", "global", "--", "sleep", "9999")
    sockets, leader = find_sockets(swarm, "all", 3), swarm.leader()
    held = wait_for_reply(sockets.pop(leader.name), action="acquire")
    assert held.is_done
    leader.kill()
    survivor = next(iter(sockets.values()))
    wait_until(lambda: send(survivor, action="acquire", timeout_s=3).is_done, "another task acquires the lease")
    assert wait_for_reply(survivor).lease_number == held.lease_number + 1


def test_forced_new_cluster_empties_record(tmp_path: Path) -> None:
    with Swarm(tmp_path / "forced") as alone:
        node = alone.start("n1", "--hostname", "n1")
        create_service(node, "one", "2s", "--", "sleep", "9999")
        (path,) = find_sockets(alone, "one", 1).values()
        write_record(path, "outdated")
        node.kill()
        node.start("--force-new-cluster")
        (path,) = find_sockets(alone, "one", 1).values()
        assert not wait_for_reply(path).record
