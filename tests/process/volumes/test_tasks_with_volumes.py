"""Tests a task with a cluster volume end to end: the volume is selected, attached, and follows the task when it moves."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import Availability, TaskState
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.third_party.rootfs import make_rootfs, missing
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.timeout(120),
    pytest.mark.skipif(bool(missing()), reason=missing() or "all is there"),
]
DRIVER = """#!/bin/sh
# One directory that all nodes see, which refuses to be on two of them.
cat > /dev/null
[ $1 = info ] || echo $1 >> {store}/steps
case $1 in
  info) echo '{{"attaches": true, "stages": true}}' ;;
  create) mkdir -p {store}/data && echo '{{"volume_id": "data"}}' ;;
  publish)
    [ "$(cat {store}/holder 2>/dev/null || echo {node})" = {node} ] || {{ echo "on another node" >> {store}/complaints; exit 1; }}
    echo {node} > {store}/holder; echo '{{"path": "{store}/data"}}' ;;
  unpublish) rm -f {store}/holder ;;
esac
"""


def install(node: SwarmNode, store: Path) -> SwarmNode:
    """Install the driver on a node before it starts."""
    drivers = node.state_dir / "volume-drivers"
    drivers.mkdir(parents=True, mode=0o700)
    program = drivers / "shared"
    program.write_text(DRIVER.format(store=store, node=node.name))
    program.chmod(0o755)
    return node


def steps(store: Path) -> list[str]:
    """Return the driver's steps in order, collapsing consecutive duplicates."""
    requested = (store / "steps").read_text().split()
    return [step for step, before in zip(requested, ["", *requested], strict=False) if step != before]


def test_cluster_volume_data_follows_moved_task(tmp_path: Path) -> None:
    store = tmp_path / "store"
    store.mkdir()
    image = make_rootfs(tmp_path / "image")
    with Swarm(tmp_path) as swarm:
        manager = install(swarm.node("m1"), store).start()
        install(swarm.joining("w1"), store).start()
        script = "echo ${HOSTNAME:-x} >> /data/lives; exec sleep 1000"
        mount = ("--mount", "type=cluster,source=data,target=/data")
        arguments = (
            "--name",
            "db",
            "--driver",
            "oci",
            "--detach",
            "--stop-signal",
            "SIGKILL",
            *mount,
            str(image),
            "sh",
            "-c",
            script,
        )
        manager.swarmctl("service", "create", *arguments)
        with manager.client() as client:

            def running() -> Task | None:
                found = client.services.tasks("db")
                return next(
                    (t for t in found if t.status.state is TaskState.RUNNING and t.desired_state is TaskState.RUNNING),
                    None,
                )

            def lives() -> int:
                file = store / "data" / "lives"
                return len(file.read_text().splitlines()) if file.exists() else 0

            wait_until(lambda: "volume" in manager.swarmctl("why", "db"), "`why` reports the missing volume")
            manager.swarmctl("volume", "create", "data", "--driver", "shared")
            wait_until(lambda: running() and lives() == 1, "the task runs with its volume")
            first = running()
            assert first is not None
            assert first.node_id is not None
            client.nodes.set_availability(first.node_id, Availability.DRAIN)

            def moved() -> bool:
                task = running()
                return task is not None and task.node_id != first.node_id and lives() == 2

            wait_until(moved, "the next task has its data")
            assert not (store / "complaints").exists(), "the volume was attached before the previous node released it"
            setup_steps, teardown_steps = ("attach", "stage", "publish"), ("unpublish", "unstage", "detach")
            assert steps(store) == ["create", *setup_steps, *teardown_steps, *setup_steps]
            assert "used by task" in manager.swarmctl("volume", "rm", "data", code=1)
            manager.swarmctl("service", "rm", "db")
            wait_until(lambda: not (store / "holder").exists(), "the last node has released the volume")
            manager.swarmctl("volume", "rm", "data")
            wait_until(lambda: "data" not in manager.swarmctl("volume", "ls"), "the volume is gone")
            roots = [node.state_dir / "worker" / "oci" for node in swarm.nodes.values()]
            wait_until(lambda: not any(any(root.iterdir()) for root in roots), "every container is removed")
        assert steps(store)[-4:] == [*teardown_steps, "delete"]
