"""Moves a volume to another node while its task writes continuously, and checks that no line is lost."""

from __future__ import annotations

import json
import os
import random
import shutil
from collections.abc import Iterator

import pytest

from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.specs import Annotations, SecretSpec
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.oracles.file_trees import generate_tree, tree_differences
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.usefixtures("forked_nodes"),
    pytest.mark.timeout(900),
    pytest.mark.skipif(shutil.which("bwrap") is None, reason="bubblewrap is not installed"),
]
COUNT = """
exec 3<> <(:)
n=$(tail -n1 /data/log 2>/dev/null || echo 0)
while :; do n=$((n+1)); echo $n >> /data/log; read -t 0.01 -u 3; done
"""
"""Pauses by reading from an empty pipe, because a hundred ``sleep`` processes per second take a tenth of a core."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, SwarmNode]]:
    """A manager and two workers, one of which runs a service and stores its volume."""
    with Swarm(tmp_path_factory.mktemp("swarm")) as swarm:
        found = {"n1": swarm.start("n1"), "n2": swarm.join("n2"), "n3": swarm.join("n3")}
        arguments = ("--isolation", "sandbox", "--constraint", "node.role==worker", "--driver", "process")
        mount = ("--mount", "type=volume,source=data,target=/data")
        found["n1"].swarmctl("service", "create", "--name", "db", *arguments, *mount, "--", "bash", "-c", COUNT)
        source = found[wait_until(lambda: pinned_node(found), "the volume is pinned")]
        wait_until((source.state_dir / "worker/volumes/data/log").exists, "the task has written to its volume")
        yield found


def pinned_node(nodes: dict[str, SwarmNode]) -> str:
    """Return the node that has the data."""
    return nodes["n1"].swarmctl("volume", "ls", "--local", "--filter", "pinned=yes", "--format", "{{.On}}").strip()


def numbers(node: SwarmNode) -> list[int]:
    return [int(line) for line in (node.state_dir / "worker/volumes/data/log").read_text().split()]


def move(nodes: dict[str, SwarmNode], *arguments: str, code: int = 0) -> str:
    done = run_swarmctl("-s", nodes["n1"].control_socket, *arguments, timeout_s=120.0)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def test_volume_move_loses_no_data_of_continuously_writing_task(nodes: dict[str, SwarmNode]) -> None:
    source = pinned_node(nodes)
    target = "n3" if source == "n2" else "n2"
    output = move(nodes, "volume", "mv", "--before", "echo ready > /data/ready", "data", target)
    assert f"data is on {target}, and db moved with it after " in output
    assert pinned_node(nodes) == target
    wait_until(
        lambda: len(numbers(nodes[target])) > len(numbers(nodes[source])), "db continues writing on the target node"
    )
    copied = numbers(nodes[target])
    assert copied == list(range(1, len(copied) + 1))
    assert (nodes[target].state_dir / "worker/volumes/data/ready").exists()
    assert f"data is already on {target}" in move(nodes, "volume", "mv", "data", target)
    listing = nodes["n1"].swarmctl(
        "volume", "ls", "--local", "--filter", "pinned=old", "--format", "{{.On}} {{.Pinned}}"
    )
    assert listing.strip() == f"{source} old copy"
    move(nodes, "volume", "mv", "data", source)
    copied = numbers(nodes[source])
    assert copied == list(range(1, len(copied) + 1))
    assert nodes["n1"].swarmctl("service", "ls", "--format", "{{.Name}}").split() == ["db"]


@pytest.mark.system
def test_volume_move_keeps_user_services_and_secrets_named_like_its_helper_objects(nodes: dict[str, SwarmNode]) -> None:
    manager, source = nodes["n1"], pinned_node(nodes)
    target = "n3" if source == "n2" else "n2"
    trees = {name: nodes[name].state_dir / "worker/volumes/data/tree" for name in (source, target)}
    generate_tree(trees[source], random.Random(1), steps=150)
    names = ["move-data", "move-data-copy", "move-data-to"]
    for name in names:
        manager.swarmctl(
            "service", "create", "-d", "--name", name, "--replicas", "0", "--driver", "process", "--", "true"
        )
    with manager.client() as client:
        client.secrets.create(SecretSpec(annotations=Annotations(name="move-door"), data=os.urandom(8) + b"\xff"))
        move(nodes, "volume", "mv", "data", target)
        assert pinned_node(nodes) == target
        assert tree_differences(trees[source], trees[target]) == []
        assert sorted(service.name for service in client.services.list()) == ["db", *names]
        assert [secret.name for secret in client.secrets.list()] == ["move-door"]
    manager.swarmctl("service", "rm", *names)


def test_drain_with_move_volumes_moves_data(nodes: dict[str, SwarmNode]) -> None:
    source = pinned_node(nodes)
    target = "n3" if source == "n2" else "n2"
    nodes["n1"].swarmctl("volume", "rm", "--force", "--node", target, "data")
    unrelated_dir = nodes[target].state_dir / "worker/volumes/data"
    wait_until(lambda: not unrelated_dir.exists(), "the node has removed its old copy")
    unrelated_dir.mkdir()
    others = ("volume", "ls", "--local", "--filter", "pinned=no", "--format", "{{.On}}")
    wait_until(
        lambda: nodes["n1"].swarmctl(*others).split() == [target], "the moved volume is listed on the target node"
    )
    assert "there is no terminal to confirm on" in move(nodes, "volume", "mv", "data", target, code=2)
    nodes["n1"].swarmctl("volume", "rm", "--force", "--node", target, "data")
    move(nodes, "node", "drain", "--move-volumes", source)
    assert pinned_node(nodes) == target
    copied = numbers(nodes[target])
    assert copied == list(range(1, len(copied) + 1))
    rejection = move(nodes, "volume", "mv", "data", source, code=1)
    assert f"`swarmctl node activate {source}`" in rejection
    nodes["n1"].swarmctl("node", "activate", source)


def test_volume_can_be_moved_off_node_that_is_already_drained(nodes: dict[str, SwarmNode]) -> None:
    source = pinned_node(nodes)
    target = "n3" if source == "n2" else "n2"
    nodes["n1"].swarmctl("node", "drain", source)
    assert f"from {source} to {target}, together with db" in move(nodes, "volume", "mv", "data", target)
    copied = numbers(nodes[target])
    wait_until(lambda: len(numbers(nodes[target])) > len(copied), "db continues writing on the target node")
    copied = numbers(nodes[target])
    assert copied == list(range(1, len(copied) + 1))
    nodes["n1"].swarmctl("node", "activate", source)


def test_impossible_volume_move_is_rejected_before_tasks_stop(nodes: dict[str, SwarmNode]) -> None:
    before = numbers(nodes[pinned_node(nodes)])
    assert "does not satisfy node.role==worker" in move(nodes, "volume", "mv", "data", "n1", code=1)
    assert "no node has a volume 'dat'" in move(nodes, "volume", "mv", "dat", "n1", code=3)
    wait_until(lambda: len(numbers(nodes[pinned_node(nodes)])) > len(before), "db continues writing")


def test_drain_moves_all_volumes_of_task_and_move_fails_if_task_does_not_start(nodes: dict[str, SwarmNode]) -> None:
    manager = nodes["n1"]
    manager.swarmctl("service", "rm", "db")
    mounts = [arg for name in ("two", "wal") for arg in ("--mount", f"type=volume,source={name},target=/{name}")]
    script = "test ! -e /two/broken && echo started | tee -a /two/log >> /wal/log && exec sleep 1000"
    options = ("--isolation", "sandbox", "--restart-condition", "none", "--driver", "process")
    manager.swarmctl("service", "create", "--name", "two", *options, *mounts, "--", "sh", "-c", script)

    def locate(volume: str) -> str:
        filters = ("--filter", "pinned=yes", "--filter", f"name={volume}")
        return manager.swarmctl("volume", "ls", "--local", *filters, "--format", "{{.On}}").strip()

    def read_logs(node: str) -> list[str]:
        files = [nodes[node].state_dir / "worker/volumes" / name / "log" for name in ("two", "wal")]
        return [file.read_text() for file in files if file.exists()]

    source = wait_until(lambda: locate("two"), "the volume is pinned")
    wait_until(lambda: read_logs(source) == ["started\n"] * 2, "the task has written to both volumes")
    move(nodes, "node", "drain", "--move-volumes", source)
    target = locate("two")
    volumes = nodes[target].state_dir / "worker/volumes"
    wait_until(lambda: read_logs(target) == ["started\nstarted\n"] * 2, "the moved task has appended to both volumes")
    records = nodes[source].state_dir / "worker/volumes.json"
    wait_until(
        lambda: (
            {"two", "wal"}
            <= {each["held"]["name"] for each in json.loads(records.read_text()) if each.get("is_superseded")}
        ),
        "the source node has recorded that its copies are outdated",
    )
    manager.swarmctl("node", "activate", source)
    (volumes / "two/broken").touch()
    assert f"wal moved to {source}, but two did not start there" in move(nodes, "volume", "mv", "wal", source, code=1)
    assert (locate("two"), locate("wal")) == (source, source)


def test_task_does_not_start_on_empty_volume_after_its_volume_was_deleted_by_hand(nodes: dict[str, SwarmNode]) -> None:
    manager, directory = nodes["n1"], nodes["n2"].state_dir / "worker/volumes/pruned"
    options = (
        "--constraint",
        "node.hostname==n2",
        "--mount",
        "type=volume,source=pruned,target=/d",
        "--driver",
        "process",
    )
    manager.swarmctl("node", "activate", "n2")
    manager.swarmctl("service", "create", "--name", "pruned", *options, "--", "sleep", "1000")
    with manager.client() as client:
        wait_until(
            lambda: any(each.volume.held.made_at for each in client.volumes.list_local(Filters(names=("pruned",)))),
            "the node has reported the volume",
        )
    manager.swarmctl("service", "scale", "pruned=0")
    shutil.rmtree(directory)
    manager.swarmctl("service", "scale", "-d", "pruned=1")
    wait_until(
        lambda: "missing from node n2" in run_swarmctl("-s", manager.control_socket, "why", "pruned").stdout,
        "the task waits for its volume",
    )
    assert not directory.exists()
    manager.swarmctl("volume", "pin", "--force", "pruned", "n2")
    wait_until(directory.exists, "the task starts with an empty volume")
