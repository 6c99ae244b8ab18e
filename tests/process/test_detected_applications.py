"""Tests ``swarmctl deploy`` with detected applications, and how Procfile lines behave on a node."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.docker_engine import IMAGE, docker_engine, missing
from tests.support.netns import BridgedHosts, unavailable_reason
from tests.support.source_apps import write_files
from tests.support.swarm import Swarm, SwarmNode, clean_environment
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
WORKER = """#!/bin/sh
trap 'echo "stopped $MODE"; exit' TERM
echo started
sleep 1000 & wait
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with BridgedHosts(1) as hosts, Swarm(tmp_path_factory.mktemp("cluster")) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        yield node.start()


def deploy(node: SwarmNode, directory: Path, *flags: str, code: int = 0, **env: str) -> str:
    """Run ``swarmctl deploy`` in a directory, and return all of its output."""
    swarmctl = Path(sys.executable).with_name("swarmctl")
    command = (*node.wrapper, swarmctl, "deploy", "--stable=0s", "-s", node.control_socket, *flags)
    done = subprocess.run(
        command, cwd=directory, env=clean_environment() | env, capture_output=True, text=True, check=False
    )
    assert done.returncode == code, done.stderr
    return done.stderr + done.stdout


def fetch_start_page(node: SwarmNode, output: str) -> str:
    url = re.findall(r"http://[\d.]+:\d+", output)[-1]
    return subprocess.check_output((*node.wrapper, "curl", "-sS", "--noproxy", "*", url), text=True)


def test_static_site_is_deployed_without_procfile(node: SwarmNode, tmp_path: Path) -> None:
    output = deploy(node, write_files(tmp_path / "site", {"public/index.html": "hello"}))
    assert "  web: swarmctl static public\n" in output
    assert fetch_start_page(node, output) == "hello"


def test_stop_signal_reaches_program_when_procfile_line_chains_several_commands(
    node: SwarmNode, tmp_path: Path
) -> None:
    files = {
        "Procfile": "worker: source settings && ./work.sh; echo unreachable",
        "settings": "export MODE=$MODE-sourced",
        "app.json": '{"env": {"MODE": "declared"}}',
        "work.sh": WORKER,
    }
    deploy(node, write_files(tmp_path / "jobs", files))
    wait_until(lambda: "started" in node.swarmctl("logs", "jobs_worker"), "the worker starts")
    node.swarmctl("service", "scale", "-q", "jobs_worker=0")
    wait_until(lambda: "stopped declared-sourced" in node.swarmctl("logs", "jobs_worker"), "the trap runs")


def test_deploy_suggests_fix_when_procfile_program_is_not_found(node: SwarmNode, tmp_path: Path) -> None:
    directory = write_files(tmp_path / "ruby", {"Procfile": "worker: no-such-program", "app.rb": ""})
    assert "a program was not found; add it" in deploy(node, directory, "--stable=15s", code=1)


@pytest.mark.skipif(bool(missing()), reason=missing() or "Docker is installed")
def test_dockerfile_is_built_and_run(tmp_path: Path) -> None:
    dockerfile = f"FROM {IMAGE}\nCOPY index.html /data/\nEXPOSE 3000\nCMD exec busybox httpd -f -p $PORT -h /data\n"
    directory = write_files(tmp_path / "shop", {"Dockerfile": dockerfile, "index.html": "hello"})
    with docker_engine() as engine, Swarm(tmp_path) as swarm:
        node = swarm.start("n1", "--engine-addr", f"unix://{engine.socket}")
        env = {"DOCKER_HOST": f"unix://{engine.socket}", "DOCKER_BUILDKIT": "0"}
        output = deploy(node, directory, **env)
        assert "running its image with PORT=3000" in output
        assert fetch_start_page(node, output) == "hello"
        assert "shop: 1 service from Dockerfile" in output
        write_files(directory, {"index.html": "goodbye"})
        assert "nothing has changed" not in deploy(node, directory, **env)
        assert fetch_start_page(node, output) == "goodbye"
        assert "swarmctl service rollback shop_web" in deploy(node, directory, "--rollback", code=3, **env)
