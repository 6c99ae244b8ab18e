"""Tests the managers that return after a new cluster was forced without them."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess

import pytest

from tests.support.nodes.forked_swarmctl import SWARMCTL
from tests.support.nodes.swarm import Swarm, clean_environment, run_supervisor, run_swarmctl, send
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_nodes")]


def test_lost_managers_stay_out_and_keep_their_stores(swarm: Swarm) -> None:
    first = swarm.start("n1")
    second, third = swarm.join("n2", role="manager"), swarm.join("n3", role="manager")
    for node in (first, second, third):
        node.kill()
    first.start("--force-new-cluster")
    first.swarmctl("node", "rm", "--force", "n3")
    third.start(wait=False)
    second.start()
    for node in (second, third):
        wait_until((node.state_dir / "raft" / "superseded").exists, f"{node.name} has recorded its removal")
    second.stop()
    second.start()

    def explain() -> str:
        return run_swarmctl("-s", first.control_socket, "why").stdout

    wait_until(lambda: "former manager" in explain(), "`why` reports the former manager")
    for command in (("node", "ls"), ("node", "drain", "n2")):
        done = run_swarmctl("-s", second.control_socket, *command, timeout_s=10)
        assert (done.returncode, "forced without this manager" in done.stderr) == (5, True)
        assert "last known state" not in done.stderr
    demote, promote = re.findall(r"swarmctl (node \w+mote n2)", explain())
    supervisor = second.status().pid
    send(supervisor, signal.SIGSTOP)  # The promotion starts before n2 can act on its demotion.
    first.swarmctl(*demote.split())
    command = (*SWARMCTL, "-s", first.control_socket, *promote.split())
    with subprocess.Popen(command, env=clean_environment(), stderr=subprocess.PIPE, text=True) as promotion:
        promotion.stderr.readline()
        send(supervisor, signal.SIGCONT)
    assert promotion.returncode == 0
    wait_until(lambda: "Reachable" in first.swarmctl("node", "ls"), "n2 is a manager again")
    assert "former manager" not in explain()
    assert any((second.state_dir / "raft.old" / "log").iterdir())
    first.swarmctl(*demote.split())
    wait_until(lambda: not any((second.state_dir / "raft").iterdir()), "n2 has cleared the new cluster's store")
    assert [each.name for each in second.state_dir.glob("raft.old*")] == ["raft.old"]


@pytest.mark.parametrize("is_forced", [False, True])
def test_worker_keeps_old_store_only_if_cluster_was_forced_without_it(swarm: Swarm, is_forced: bool) -> None:
    first = swarm.start("n1")
    second = swarm.join("n2", role="manager")
    store, saved = second.state_dir / "raft", second.state_dir / "saved"
    second.stop()
    shutil.copytree(store, saved)
    if is_forced:
        first.stop()
        first.start("--force-new-cluster")
    second.start()
    first.swarmctl("node", "demote", "n2")
    wait_until(lambda: not any(store.iterdir()), "n2 has cleared its store")
    # Recreate a worker whose raft process stopped before it had any evidence, and whose supervisor then crashed.
    second.stop()
    shutil.rmtree(second.state_dir / "raft.old", ignore_errors=True)
    saved.replace(store)
    second.start()
    wait_until(lambda: not any(store.iterdir()), "n2 has cleared its store again")
    assert (second.state_dir / "raft.old" / "log").exists() == is_forced
    assert ("raft.old" in run_supervisor("leave", "--state-dir", str(second.state_dir)).stdout) == is_forced


def test_manager_that_was_removed_while_down_is_told_to_leave(swarm: Swarm) -> None:
    first = swarm.start("n1")
    swarm.join("n2", role="manager")
    third = swarm.join("n3", role="manager")
    third.stop()
    first.swarmctl("node", "demote", "n3")
    wait_until(lambda: first.swarmctl("node", "ls").count("eachable") == 1, "n3 has lost its vote")
    removal = run_swarmctl("-s", first.control_socket, "node", "rm", "--force", "n3")
    directory = ("--state-dir", str(third.state_dir))
    assert run_supervisor("up", "--detach", *directory).returncode == 65
    left = run_supervisor("leave", "--force", *directory)
    assert "the cluster rejects this node's key" in left.stdout
    assert not (third.state_dir / "raft").exists()
    assert "a copy of the cluster's secrets" in removal.stderr
