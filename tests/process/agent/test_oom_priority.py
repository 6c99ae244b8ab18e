"""Tests that the OOM killer chooses tasks before the node's own processes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from swarmbus.kit.runtime.host.process_capabilities import RAISE_LIMITS, find_missing_capabilities
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(180),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]
SCORE = "cat /proc/self/oom_score_adj"
FOREVER = "while :; do sleep 1; done"
CAP_BYTES = 100 << 20
GREEDY = "x = [b'x' * (1 << 20) for _ in range(1000)]"
TREES = (("/sys/fs/cgroup/memory", "memory.limit_in_bytes"), ("/sys/fs/cgroup", "memory.max"))


def scores(node: SwarmNode) -> dict[str, int]:
    status = node.status()
    pids = {"supervisor": status.pid, **{each.process: each.pid for each in status.processes}}
    return {name: int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for name, pid in pids.items()}


def test_node_processes_get_low_oom_score_and_tasks_get_their_configured_oom_score(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1")
        killed = node.kill_process("dispatcher")  # so that a process from the latest fork server is checked too
        wait_until(
            lambda: all(each.pid != killed and each.state == "ready" for each in node.status().processes),
            "the killed process has restarted",
        )
        (own,) = set(scores(node).values())
        assert own == (0 if find_missing_capabilities(RAISE_LIMITS) else -900)
        for name, args in (("usual", ()), ("first", ("--oom-score-adj", "600"))):
            command = ("--driver", "process", "--", "sh", "-c", f"{SCORE}; {FOREVER}")
            node.swarmctl("service", "create", "--name", name, *args, *command)
            score = int(wait_until(partial(node.swarmctl, "service", "logs", "--raw", name), "the score is logged"))
            assert score == 600 if args else own < score < 600
            assert int(node.swarmctl("exec", f"{name}.1", "sh", "-c", SCORE)) == score


@contextmanager
def capped(name: str) -> Iterator[Path]:
    """Yield a cgroup for a node, inside a parent group with a low memory limit for the node and its tasks."""
    for tree, limit in TREES:
        group = Path(tree, name)
        with suppress(OSError):
            group.mkdir()
            if (group / limit).exists():
                (group / limit).write_text(str(CAP_BYTES))
                break
            group.rmdir()
    else:
        pytest.skip("this host doesn't allow memory limits")
    try:
        if (group / "cgroup.subtree_control").exists():
            (group / "cgroup.subtree_control").write_text("+memory")
        (group / "node").mkdir()
        yield group / "node"
    finally:
        for directory, _, _ in os.walk(group, topdown=False):
            wait_until(partial(_removed, directory), "the cgroup is empty")


def _removed(directory: str) -> bool:
    with suppress(OSError):
        os.rmdir(directory)
    return not os.path.exists(directory)


def test_oom_killer_kills_task_instead_of_node_processes_when_node_runs_out_of_memory(tmp_path: Path) -> None:
    with capped(f"swarmbus-test-{os.getpid()}") as group, Swarm(tmp_path) as swarm:
        swarm.start("n1")
        worker = swarm.joining("n2")
        worker.wrapper = ("sh", "-c", f'echo 0 >{group}/cgroup.procs; exec "$@"', "sh")
        worker.start()
        before = worker.status()
        swarm.nodes["n1"].swarmctl(
            "service", "create", "-d", "--name", "greedy", "--constraint", "node.role==worker",
            "--restart-max-attempts", "3", "--restart-delay", "0s",
            "--driver", "process", "--", "python3", "-c", GREEDY,
        )  # fmt: skip  # related arguments share a line

        def killed() -> bool:
            return swarm.nodes["n1"].swarmctl("service", "ps", "greedy").count("Failed") >= 3

        wait_until(killed, "the kernel has killed the task repeatedly", 60)
        assert worker.status() == before, "the node's own processes must keep running"
