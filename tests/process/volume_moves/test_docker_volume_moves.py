"""Tests moving a container's volume and its service between Docker engines, including node failures during the move."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.process.volume_moves.test_interrupted_moves import COUNT, MoveCluster, moving
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.third_party.docker_engine import IMAGE, DockerEngine, docker_engine, missing
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.docker, pytest.mark.timeout(900)]


class DockerMoveCluster(MoveCluster):
    """A test cluster in which each node has its own engine."""

    def __init__(self, swarm: Swarm, engines: dict[str, DockerEngine]) -> None:
        self.engines = engines
        super().__init__(swarm)

    def volume(self, node: SwarmNode) -> Path:
        return self.engines[node.name].directory / "data/volumes/data/_data"

    def stray_volumes(self) -> list[str]:
        """Return the nodes that have a volume with this name that is neither the current data nor an old copy."""
        rows = (
            self.running_manager().swarmctl("volume", "ls", "--local", "--format", "{{.On}} {{.Pinned}}").splitlines()
        )
        return [row for row in rows if row.endswith(" no")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DockerMoveCluster]:
    if reason := missing():
        pytest.skip(f"no Docker engine: {reason}")
    with ExitStack() as stack:
        engines = {name: stack.enter_context(docker_engine()) for name in ("n1", "n2", "n3")}
        swarm = stack.enter_context(Swarm(tmp_path_factory.mktemp("swarm")))
        for name, engine in engines.items():
            options = ("--engine-addr", f"unix://{engine.socket}")
            node = swarm.join(name, *options, role="manager") if swarm.nodes else swarm.start(name, *options)
        wait_until(lambda: node.swarmctl("node", "ls").count("docker") == len(engines), "all nodes have an engine")
        args = ("--driver-opt", "network=none", "--stop-grace-period", "100s")
        mount = ("--mount", "type=volume,source=data,target=/data")
        node.swarmctl("service", "create", "--name", "db", *args, *mount, IMAGE, "sh", "-c", COUNT)
        wait_until(lambda: "yes" in node.swarmctl("volume", "ls", "--local"), "the volume is pinned")
        yield DockerMoveCluster(swarm, engines)


def test_container_volume_moves_to_engine_on_other_node(cluster: DockerMoveCluster) -> None:
    cluster.move_to(cluster.target)
    assert cluster.pinned_node_name() == cluster.target.name
    cluster.check()


@pytest.mark.system
@pytest.mark.parametrize("side", ["source", "target"])
def test_volume_move_rejects_docker_volume_whose_data_is_stored_outside_its_directory(
    cluster: DockerMoveCluster, tmp_path: Path, side: str
) -> None:
    """The volume's own directory is empty whenever no container uses it, so its data isn't there to copy or replace."""
    name, manager = f"bound-{side}", cluster.running_manager()
    (tmp_path / "file").write_text("data")
    options = ("--opt", "type=none", "--opt", "o=bind", "--opt", f"device={tmp_path}")
    cluster.engines["n1"].cli("volume", "create", *(options if side == "source" else ()), name)
    mount = ("--mount", f"type=volume,source={name},target=/data", "--driver-opt", "network=none")
    placement_args = ("--constraint", "node.hostname==n1", "--stop-grace-period", "0s")
    manager.swarmctl("service", "create", "--name", name, *mount, *placement_args, IMAGE, "sleep", "1000")
    try:
        manager.swarmctl("service", "update", "--constraint-rm", "node.hostname==n1", name)
        if side == "target":
            cluster.engines["n2"].cli("volume", "create", *options, name)
        error = manager.swarmctl("volume", "mv", "--force", name, "n2", code=1)
        assert f"volume {name} is mounted from another location" in error
        assert f"{name} is on n1" in error
    finally:
        manager.swarmctl("service", "rm", name)

        def is_removed() -> bool:
            for node in ("n1", "n2"):
                run_swarmctl("-s", manager.control_socket, "volume", "rm", "--force", "--node", node, name)
            return name not in manager.swarmctl("volume", "ls", "--local")

        wait_until(is_removed, "the other tests see only their own volume")


@pytest.mark.parametrize("which", ["source", "target", "leader"])
@pytest.mark.slow
def test_volume_move_loses_no_data_when_node_dies_during_final_sync(cluster: DockerMoveCluster, which: str) -> None:
    cluster.assign_roles()
    with moving(cluster, cluster.source if which == "leader" else cluster.leader, last=True) as progress:
        getattr(cluster, which).kill()
    done = progress.result()
    if which != "leader":
        assert f"data is on {cluster.source.name}, and no data was lost" in done.stderr, done.stdout
        assert cluster.pinned_node_name() == cluster.source.name
    cluster.check()
    wait_until(lambda: not cluster.stray_volumes(), "no engine has an empty volume that looks like the data")
