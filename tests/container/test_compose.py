"""Tests the Dockerfile and compose.yaml on a real engine: build the image, form a five-node cluster, lose and recover a
node, and scale up.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.crashes import check_log
from tests.support.hosts.ports import free_remote_api
from tests.support.third_party.docker_engine import DockerEngine, docker_engine, missing
from tests.support.third_party.python_image import BASE_IMAGE, make_base_image
from tests.support.waiting import scaled, wait_until

ROOT = Path(__file__).parents[2]
COMMAND_S = 500  # the image build can be slow on a busy host
JOIN_S = 180.0
pytestmark = [pytest.mark.ci, pytest.mark.docker, pytest.mark.timeout(1200)]


def compose_command() -> list[str]:
    """Return the Compose command, either the plugin or the standalone binary, or an empty list if neither is installed."""
    if (
        shutil.which("docker")
        and subprocess.run(["docker", "compose", "version"], capture_output=True, check=False).returncode == 0
    ):
        return ["docker", "compose"]
    return ["docker-compose"] if shutil.which("docker-compose") else []


def steps() -> list[list[str]]:
    """Return the Compose arguments from the installation instructions."""
    lines = (ROOT / "docs" / "get-started" / "quickstart.md").read_text().replace("\\\n", "").splitlines()
    return [shlex.split(line)[2:] for line in lines if line.startswith("    docker compose ")]


class Cluster:
    """The containers of compose.yaml."""

    def __init__(self, engine: DockerEngine) -> None:
        self.engine = engine
        self.port = int(free_remote_api().rpartition(":")[2])
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(engine.directory),
            "DOCKER_HOST": f"unix://{engine.socket}",
            "DOCKER_BUILDKIT": "0",
            "COMPOSE_DOCKER_CLI_BUILD": "0",
            "SWARM_BASE": BASE_IMAGE,
            "SWARM_PUBLISH": f"127.0.0.1:{self.port}:8080",
        }

    def compose(self, *arguments: str) -> str:
        """Run Compose and return its output."""
        command = [*compose_command(), "-p", "swb", "-f", str(ROOT / "compose.yaml"), *arguments]
        done = subprocess.run(
            command, cwd=ROOT, env=self._environment, capture_output=True, text=True, timeout=COMMAND_S, check=False
        )
        assert done.returncode == 0, f"{' '.join(arguments)}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
        return done.stdout

    def swarmctl(self, *arguments: str) -> str:
        """Run swarmctl on the first manager. Returns an empty string if the command fails."""
        done = subprocess.run(
            ["docker", "exec", self.container("manager1"), "swarmctl", *arguments],
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=scaled(60),
            check=False,
        )
        return done.stdout if done.returncode == 0 else ""

    def container(self, service: str) -> str:
        """Return the ID of a service's container. This queries the engine, because Compose takes a second to start."""
        return self.engine.cli("ps", "-aq", "--filter", f"label=com.docker.compose.service={service}").split()[0]

    def ready(self) -> dict[str, str]:
        """Return the role of each READY node, by hostname."""
        rows = self.swarmctl("node", "ls", "--format", "{{.Hostname}}|{{.Status}}|{{.role}}").split()
        return {name: role for name, state, role in (row.split("|") for row in rows) if state == "Ready"}

    def is_serving(self) -> bool:
        """Return whether a task responds on this host's published port."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/", timeout=scaled(30)) as response:
                return bool(response.status == 200)
        except urllib.error.URLError, ConnectionError, TimeoutError:
            return False


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    reason = missing() or ("" if compose_command() else "there is no docker compose (Debian: docker-compose)")
    if reason:
        pytest.skip(reason)
    with docker_engine() as engine:
        make_base_image(engine)
        made = Cluster(engine)
        try:
            yield made
            check_log(made.compose("logs", "--no-color", "--no-log-prefix"))
        finally:
            made.compose("down", "-v", "-t", "1", "--remove-orphans")


def test_compose_cluster_starts_survives_node_loss_and_scales(cluster: Cluster) -> None:
    up, listing, creation, growth, _ = steps()
    cluster.compose(*up)
    wait_until(lambda: len(cluster.ready()) == 5, "five nodes are ready", JOIN_S)
    roles = cluster.ready()
    assert {name for name, role in roles.items() if role == "manager"} == {"manager1", "manager2", "manager3"}
    assert "unknown" not in cluster.swarmctl("version")
    seen = {
        name: cluster.engine.cli("exec", cluster.container(name), "ls", "/run/swarmbus-tokens")
        for name in ("worker", "manager2")
    }
    assert seen == {"worker": "worker", "manager2": "manager"}, "a worker's tasks cannot become managers"

    assert "manager3" in cluster.compose("exec", "-T", *listing[1:])
    cluster.compose("exec", "-T", *creation[1:])
    wait_until(cluster.is_serving, "the published port responds")

    lost = cluster.container("manager2")
    cluster.engine.cli("kill", lost)
    wait_until(lambda: (ready := cluster.ready()) and "manager2" not in ready, "the lost manager is down", JOIN_S)
    wait_until(cluster.is_serving, "the published port responds without the lost manager")
    assert cluster.swarmctl("service", "scale", "--quiet", "web=6"), "two of three managers must be able to write"
    cluster.engine.cli("start", lost)
    wait_until(lambda: cluster.ready().get("manager2") == "manager", "the node has rejoined", JOIN_S)

    nodes = sorted(cluster.swarmctl("node", "ls", "--quiet").split())
    cluster.compose("rm", "--stop", "--force", "worker")
    workers = {name for name, role in roles.items() if role == "worker"}
    assert growth[-1] == "worker=5"
    cluster.compose(*growth[:-1], "worker=3")  # Two workers are recreated, and one is new.
    wait_until(lambda: len(cluster.ready().keys() - workers) == 6, "six nodes are ready", JOIN_S)
    grown = cluster.swarmctl("node", "ls", "--quiet").split()
    assert len(grown) == 6, "recreated workers must not leave former nodes behind"
    assert set(nodes) < set(grown)
