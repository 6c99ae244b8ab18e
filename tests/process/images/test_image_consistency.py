"""Tests that two nodes with separate engines run the same image, from a real registry or from each other without one."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmbus.kit.model.workloads.store_addresses import locate_image, map_store_addresses
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.docker_engine import IMAGE, DockerEngine, docker_engine, missing
from tests.support.waiting import scaled, wait_until

REGISTRY = shutil.which("docker-registry")
pytestmark = [
    pytest.mark.docker,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(missing()), reason=missing() or "an engine can be started"),
]


@contextmanager
def registry(directory: Path) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    """Run a registry on loopback, and yield its address and process."""
    address = f"127.0.0.1:{free_port()}"
    config = directory / "registry.json"
    storage = {"filesystem": {"rootdirectory": str(directory / "images")}}
    config.write_text(json.dumps({"version": 0.1, "storage": storage, "http": {"addr": address}}))
    with (directory / "registry.log").open("wb") as log:
        process = subprocess.Popen(
            [str(REGISTRY), "serve", str(config)], stdout=log, stderr=log, env=clean_environment()
        )
    try:
        wait_until(lambda: _responds(address), "the registry responds")
        yield address, process
    finally:
        process.kill()
        process.wait()


def _responds(address: str) -> bool:
    try:
        with urllib.request.urlopen(f"http://{address}/v2/", timeout=scaled(30)) as response:
            return bool(response.status == 200)
    except urllib.error.URLError, ConnectionError:
        return False


def push(engine: DockerEngine, image: str, version: str) -> str:
    """Build and push an image, and return its reference with the digest."""
    engine.derive_image(image, "CMD sleep 1000000", f"LABEL version={version}")
    engine.cli("push", image)
    repository = image.rpartition(":")[0]
    digests = json.loads(engine.cli("image", "inspect", "--format", "{{json .RepoDigests}}", image))
    return next(f"{image}@{each.partition('@')[2]}" for each in digests if each.startswith(repository))


def running(engine: DockerEngine) -> list[str]:
    """Return the images and versions of an engine's containers."""
    ids = engine.cli("ps", "-q").split()
    template = "{{.Config.Image}} {{.Config.Labels.version}}"
    try:
        return engine.cli("inspect", "--format", template, *ids).splitlines() if ids else []
    except subprocess.CalledProcessError:  # a container was removed in the meantime
        return running(engine)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SwarmNode, DockerEngine, DockerEngine]]:
    """A manager, its engine, and a worker's engine."""
    with (
        docker_engine() as near,
        docker_engine() as far,
        Swarm(tmp_path_factory.mktemp("pair"), timers=SHORT_CRASH_WATCH) as swarm,
    ):
        manager = swarm.start("m", "--engine-addr", f"unix://{near.socket}")
        swarm.join("w", "--engine-addr", f"unix://{far.socket}")
        wait_until(lambda: manager.swarmctl("node", "ls").count("docker") == 2, "both nodes have an engine")
        yield manager, near, far


@pytest.fixture
def clean_pair(
    pair: tuple[SwarmNode, DockerEngine, DockerEngine],
) -> Iterator[tuple[SwarmNode, DockerEngine, DockerEngine]]:
    """The ``pair`` fixture, with all services removed after each test."""
    manager, near, far = pair
    yield pair
    for service in manager.swarmctl("service", "ls", "-q").split():
        manager.swarmctl("service", "rm", service)
    wait_until(lambda: not running(near) and not running(far), "the test's containers are removed")


def with_docker(manager: SwarmNode, engine: DockerEngine, *args: str) -> str:
    """Run swarmctl with the docker command pointed at this engine."""
    environment = {**clean_environment(), "DOCKER_HOST": f"unix://{engine.socket}"}
    command = [str(Path(sys.executable).parent / "swarmctl"), *args]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=scaled(100))
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


GLOBAL_SERVICE_FLAGS = ["--mode", "global", "--driver-opt", "network=none", "--stop-grace-period", "0s"]
GLOBAL_SERVICE_FLAGS += ["--update-parallelism", "0", "--update-monitor", "1s"]


def test_local_image_runs_on_other_node_without_registry(
    clean_pair: tuple[SwarmNode, DockerEngine, DockerEngine], tmp_path: Path
) -> None:
    manager, near, far = clean_pair
    near.derive_image("shop", "CMD sleep 1000000", "LABEL version=one")
    for other in ("shop:0", "shop:zero"):
        near.derive_image(other, "CMD sleep 1000000", "LABEL version=zero")
    first = with_docker(manager, near, "-s", manager.control_socket, "image", "push", "shop")
    manager.swarmctl("service", "create", "--name", "shop", *GLOBAL_SERVICE_FLAGS, first)
    assert running(near) == running(far) == [f"{locate_image(first, map_store_addresses(()))} one"]

    # From a host that isn't a node, the upload goes through the cluster's API, as it does with a context.
    elsewhere = tmp_path / "control.sock"
    os.link(manager.control_socket, elsewhere)
    far.derive_image("shop", "CMD sleep 1000000", "LABEL version=two")
    second = with_docker(manager, far, "-s", str(elsewhere), "image", "push", "shop")
    assert second != first
    assert second == with_docker(manager, far, "-s", str(elsewhere), "image", "push", "shop")
    manager.swarmctl("service", "update", "--image", second, "shop")
    assert running(near) == running(far) == [f"{locate_image(second, map_store_addresses(()))} two"]


def test_image_built_by_stack_file_runs_on_every_node(
    clean_pair: tuple[SwarmNode, DockerEngine, DockerEngine], tmp_path: Path
) -> None:
    manager, near, far = clean_pair
    file, dockerfile = tmp_path / "stack.yaml", tmp_path / "Dockerfile"
    web = "{build: ., network_mode: none, stop_grace_period: 0s, deploy: {mode: global}}"
    file.write_text(f"services: {{web: {web}, job: {web}}}\n")
    for version in ("one", "two"):
        dockerfile.write_text(f"FROM {IMAGE}\nLABEL version={version}\nCMD sleep 1000000\n")
        with_docker(manager, near, "-s", manager.control_socket, "stack", "deploy", "-c", str(file), "app")
        near_containers = sorted(running(near))
        assert near_containers == sorted(running(far))
        assert [each.split()[-1] for each in near_containers] == [version] * 2
        names, digests = zip(*(each.split()[0].split("@") for each in near_containers), strict=True)
        assert sorted(name.rpartition("/")[2] for name in names) == ["app-job:latest", "app-web:latest"]
        assert len(set(digests)) == 1


@pytest.mark.skipif(REGISTRY is None, reason="no image registry is installed (Debian: docker-registry)")
def test_redeploy_runs_same_image_on_all_nodes_after_tag_is_pushed_again(
    clean_pair: tuple[SwarmNode, DockerEngine, DockerEngine], tmp_path: Path
) -> None:
    manager, near, far = clean_pair
    with registry(tmp_path) as (address, server):
        image = f"{address}/shop:1"
        first = push(near, image, "one")
        manager.swarmctl("service", "create", "--name", "shop", *GLOBAL_SERVICE_FLAGS, image)
        assert running(near) == running(far) == [f"{locate_image(first, map_store_addresses(()))} one"]

        second = push(near, image, "two")
        assert running(near) == running(far) == [f"{locate_image(first, map_store_addresses(()))} one"], (
            "a service that isn't redeployed must keep its image"
        )
        manager.swarmctl("service", "update", "--image", image, "shop")
        assert running(near) == running(far) == [f"{locate_image(second, map_store_addresses(()))} two"]

        server.kill()
        server.wait()
        manager.swarmctl("service", "update", "-d", "--image", image, "shop")
        manager.swarmctl(
            "service", "create", "-d", "--name", "open", "--no-resolve-image", *GLOBAL_SERVICE_FLAGS, image
        )
        wait_until(lambda: len(running(near)) == 2, "the node with a cached image runs the unresolvable tag")
        assert sorted(running(near)) == sorted([f"{second} two", f"{image} two"])
        assert running(far) == [f"{locate_image(second, map_store_addresses(()))} two"], (
            "an unreachable registry must not cause task replacement"
        )

        near.cli("rmi", "--force", image)
        assert "would keep running its old" in manager.swarmctl("service", "update", "--image", image, "shop", code=1)


def test_tmpfs_with_exec_option_allows_executables(
    clean_pair: tuple[SwarmNode, DockerEngine, DockerEngine], tmp_path: Path
) -> None:
    manager, near, _ = clean_pair
    file = tmp_path / "stack.yaml"
    keys = "tmpfs: '/run:size=16M,exec', network_mode: none, stop_grace_period: 0s"
    placement = "deploy: {placement: {constraints: [node.role==manager]}}"
    file.write_text(f"services: {{web: {{image: '{IMAGE}', command: sleep 1000000, {keys}, {placement}}}}}\n")
    manager.swarmctl("stack", "deploy", "--stable", "0s", "-c", str(file), "app")
    mounts = near.cli("exec", near.cli("ps", "-q").strip(), "cat", "/proc/mounts")
    options = next(line.split()[3].split(",") for line in mounts.splitlines() if line.split()[1] == "/run")
    assert {"nosuid", "nodev", "size=16384k"} <= {*options}
    assert "noexec" not in options


@pytest.mark.skipif(REGISTRY is None, reason="no image registry is installed (Debian: docker-registry)")
def test_misspelled_image_leaves_containers_with_host_port_running(
    clean_pair: tuple[SwarmNode, DockerEngine, DockerEngine], tmp_path: Path
) -> None:
    manager, near, _ = clean_pair
    with registry(tmp_path) as (address, _):
        first, second = (push(near, f"{address}/shop:{version}", version) for version in ("1", "2"))
        port = f"mode=host,published={free_port()},target=80"
        options = ("--constraint", "node.role==manager", "--publish", port, "--stop-grace-period", "1s")
        manager.swarmctl("service", "create", "--name", "shop", *options, "--image", first)
        container = near.cli("ps", "-q")
        update = ("service", "update", "shop", "--no-resolve-image", "--image")
        for action in ("rollback", "pause"):
            manager.swarmctl(*update, f"{address}/shpo:2", "--update-failure-action", action, code=1)
            assert "cannot pull image" in manager.swarmctl("service", "ps", "--no-trunc", "shop")
            assert near.cli("ps", "-q") == container
        manager.swarmctl(*update, second)
        assert running(near) == [f"{second} 2"]
