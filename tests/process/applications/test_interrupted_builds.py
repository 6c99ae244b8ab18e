"""Tests that a cluster build leaves no task or lock, whichever of its participants is killed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from swarmbus.features.applications.objects import BUILD_LABEL
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.stacks import STACK_LABEL
from tests.support.nodes.build_cluster import BuildCluster, build_cluster
from tests.support.nodes.swarm import clean_environment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(400)]

SLEEP = f"sleep 9{os.getpid()}"
ENDLESS = f"echo step $((40 + 2)); {SLEEP}"


class Deployment(NamedTuple):
    process: subprocess.Popen[bytes]
    log: Path

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in self.log.read_text() or self.process.poll() is not None, self.log.read_text, 120)
        assert text in self.log.read_text(), self.log.read_text()

    def finish(self) -> tuple[int, str]:
        wait_until(lambda: self.process.poll() is not None, self.log.read_text, 120)
        return self.process.returncode, self.log.read_text()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BuildCluster]:
    with build_cluster(tmp_path_factory.mktemp("builds")) as started:
        yield started


@contextmanager
def deploy(cluster: BuildCluster, app: Path, build: str, *flags: str, socket: str = "") -> Iterator[Deployment]:
    app.mkdir(exist_ok=True)
    (app / "Procfile").write_text(f"build: {build}\nworker: sleep 9999\n")
    swarmctl = (sys.executable, "-m", "swarmbus.cli.swarmctl", "-s", socket or cluster.node.control_socket)
    command = (*cluster.hosts.wrapper(0), *swarmctl, "deploy", "--build", "cluster", *flags)
    log, env = app.with_suffix(".log"), {**clean_environment(), "HOME": str(app.parent)}
    with (
        log.open("wb") as out,
        subprocess.Popen(command, cwd=app, env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=out) as process,
    ):
        try:
            yield Deployment(process, log)
        finally:
            process.kill()


def list_builds(cluster: BuildCluster) -> list[Service]:
    with cluster.node.client() as admin:
        return [each for each in admin.services.list() if BUILD_LABEL in each.spec.annotations.labels]


def is_build_running() -> bool:
    return subprocess.run(("pgrep", "-fx", SLEEP), capture_output=True, check=False).returncode == 0


def wait_for_cleanup(cluster: BuildCluster) -> None:
    wait_until(lambda: not list_builds(cluster) and not is_build_running(), "the build is removed", 60)


@pytest.mark.parametrize("victim", ["dispatcher", "agent", "node", "service"])
def test_interrupted_build_is_removed_and_retryable(cluster: BuildCluster, tmp_path: Path, victim: str) -> None:
    # Killing the node also kills every process whose arguments name its directory.
    (socket := tmp_path / "s").symlink_to(cluster.node.control_socket)
    with deploy(cluster, tmp_path / "shop", ENDLESS, socket=os.path.join("..", socket.name)) as deployment:
        deployment.wait_for("step 42")
        wait_until(is_build_running, "the build command runs")
        if victim == "node":
            cluster.node.kill()
            cluster.node.start()
        elif victim == "service":
            cluster.node.swarmctl("service", "rm", list_builds(cluster)[0].name)
        else:
            cluster.node.kill_process(victim)
        code, output = deployment.finish()
    assert code, output
    assert "the build on n1 was interrupted" in output, output
    wait_for_cleanup(cluster)


def test_queued_build_of_operator_deploys_when_first_client_is_killed(cluster: BuildCluster, tmp_path: Path) -> None:
    node, credential = cluster.node, str(tmp_path / "sam.credential")
    node.swarmctl("user", "create", "sam", "--role", "operator", "--stack", "site", "--output", credential)
    (tmp_path / "token").write_text("sesame")
    node.swarmctl("secret", "create", "--label", f"{STACK_LABEL}=site", "site_token", str(tmp_path / "token"))
    build = 'head -c 30000000 /dev/urandom > large && echo "length ${#TOKEN}" > built'
    with deploy(cluster, tmp_path / "shop", ENDLESS) as first:
        first.wait_for("step 42")
        assert "shop" not in node.swarmctl("why")
        with deploy(cluster, tmp_path / "site", build, "--build-secret", "token", socket=credential) as second:
            second.wait_for("waiting to build: node n1 is busy with another build")
            first.process.kill()
            code, output = second.finish()
    assert code == 0, output
    assert "_build-" not in output, output
    assert node.swarmctl("exec", "site_worker", "cat", "built").strip() == "length 6"
    wait_for_cleanup(cluster)
