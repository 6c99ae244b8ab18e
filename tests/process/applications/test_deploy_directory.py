"""Tests ``swarmctl deploy`` in a directory with a Procfile: a website, a failed release, and a rollback."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.hosts.machine_pair import machine_pair
from tests.support.hosts.netns import unavailable_reason
from tests.support.nodes.swarm import SwarmNode, clean_environment

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[SwarmNode, SwarmNode]]:
    """Two hosts with one node each."""
    with machine_pair(tmp_path) as nodes:
        yield nodes


def deploy(node: SwarmNode, directory: Path, *args: str) -> subprocess.CompletedProcess[str]:
    """Run ``swarmctl deploy`` in a directory."""
    socket = () if "-s" in args else ("-s", node.control_socket)
    command = (str(Path(sys.executable).parent / "swarmctl"), "deploy", "--stable=0s", *socket, *args)
    return subprocess.run(command, cwd=directory, env=clean_environment(), capture_output=True, text=True, check=False)


def test_deploy_runs_procfile_directory_as_website(pair: tuple[SwarmNode, SwarmNode], tmp_path: Path) -> None:
    first = pair[0]
    directory = tmp_path / "My Shop"
    directory.mkdir()
    lost = deploy(first, directory)
    assert lost.returncode == 2
    assert "no Procfile or stack file found" in lost.stderr
    assert "web: COMMAND" in lost.stderr
    (directory / "Procfile").write_text("release: test -e index.html\nweb: python3 -m http.server $PORT\n")
    (directory / "index.html").write_text("hello")
    done = deploy(first, directory)
    assert done.returncode == 0, done.stderr
    assert "my-shop: 2 native services from Procfile\n" in done.stderr
    assert "  + create service my-shop_release\n" in done.stderr
    assert re.fullmatch(r"my-shop:[\d-]+ is available at http://\S+\n", done.stdout)
    address = done.stdout.split("http://")[1].split()[0]
    assert [fetch(node, address) for node in pair] == ["hello", "hello"]

    first.swarmctl("service", "scale", "-q", "my-shop_web=2")
    before = running_task_ids(first)
    (directory / "index.html").rename(directory / "gone.html")
    broken = deploy(first, directory, "--timeout", "20s")
    assert broken.returncode == 1, broken.stdout
    assert running_task_ids(first) == before, "a failed release command must leave the tasks unchanged"

    (directory / "index.html").write_text("goodbye")
    assert deploy(first, directory).returncode == 0
    assert fetch(first, address) == "goodbye"
    assert deploy(first, directory, "--rollback").returncode == 0
    assert fetch(first, address) == "hello"
    assert "has no previous version" in deploy(first, directory, "--rollback").stderr
    before = running_task_ids(first)
    assert len(before) == 2, "settings that no file specifies must be preserved"

    other = tmp_path / "other"
    other.mkdir()
    (other / "Procfile").write_text("mail: sleep 1000")
    rejected = deploy(first, other, "--name", "my-shop")
    assert "my-shop has the services release, web, and this directory defines none of them" in rejected.stderr
    other = other.rename(tmp_path / "文档")
    assert "--name: is required" in deploy(first, other).stderr
    assert running_task_ids(first) == before


def test_release_command_runs_once_per_version_and_retries_after_failure(
    pair: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    first = pair[0]
    directory = tmp_path / "shop"
    directory.mkdir()
    with TemporaryDirectory(dir="/var/tmp") as database:
        Path(database).chmod(0o755)  # tasks run as their own users
        first.swarmctl("env", "set", "shop", "DB_HOST=localhost")  # a confined task wouldn't see the directory
        release = f"release: test -e {database}/there"
        (directory / "Procfile").write_text(f"web: python3 -m http.server $PORT\n{release}\n", encoding="utf-16")
        (directory / "index.html").write_text("hello")
        (directory / "stack.yaml").touch()  # the shell creates this file before `deploy --print > stack.yaml` runs
        assert "build: ." in deploy(first, directory, "--print").stdout
        assert deploy(first, directory).returncode == 1
        Path(database, "there").touch()
        for _ in range(2):
            done = deploy(first, directory)
            assert done.returncode == 0, done.stderr
        assert "nothing has changed" in done.stderr
        address = done.stdout.split("http://")[1].split()[0]
        stack = deploy(first, directory, "--print").stdout
        (directory / "stack.yaml").write_text(stack)
        (directory / "index.html").write_text("goodbye")
        Path(database, "there").unlink()
        failed = deploy(first, directory)
        assert failed.returncode == 1
        assert "shop_release failed, so no other services were changed" in failed.stderr
        assert fetch(first, address) == "hello", "the equivalent stack file must behave the same"
    states = first.swarmctl("service", "ps", "shop_release", "--format", "{{.CurrentState}}").splitlines()
    assert [state.split()[0] for state in states] == ["Failed", "Complete", "Failed"]


def test_deployed_application_is_replicated_to_second_node(pair: tuple[SwarmNode, SwarmNode], tmp_path: Path) -> None:
    (tmp_path / "stack.yaml").write_text(
        "services: {web: {x-driver: process, build: ., command: sleep 1000, isolation: process,"
        " deploy: {placement: {constraints: [node.hostname==n1]}}}}"
    )
    (tmp_path / "data").write_text("x")
    done = deploy(pair[0], tmp_path, "--name", "shop")
    assert done.returncode == 0, done.stderr
    stored = [set(os.listdir(node.state_dir / "worker/volumes/images")) for node in pair]
    assert stored[0]
    assert stored[0] == stored[1]

    # From a host that isn't a node, the upload goes through the cluster's API.
    elsewhere = Path(pair[0].control_socket).parents[1] / "control.sock"
    os.link(pair[0].control_socket, elsewhere)
    (tmp_path / "data").write_text("y")
    done = deploy(pair[0], tmp_path, "--name", "shop", "-s", str(elsewhere))
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr
    again = [set(os.listdir(node.state_dir / "worker/volumes/images")) for node in pair]
    assert stored[0] < again[0] == again[1]


def test_interrupted_deploy_reports_that_cluster_continues_release(
    pair: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    directory = tmp_path / "shop"
    directory.mkdir()
    (directory / "Procfile").write_text("web: sleep 1000\nrelease: sleep 1000\n")
    (directory / "data").write_text("x")
    command = (str(Path(sys.executable).parent / "swarmctl"), "deploy", "-s", pair[0].control_socket)
    with subprocess.Popen(
        command, cwd=directory, env=clean_environment(), stderr=subprocess.PIPE, text=True
    ) as deploying:
        assert deploying.stderr is not None
        stderr_lines = iter(deploying.stderr.readline, "")
        assert "shop: 2 native services from Procfile\n" in list(
            takewhile(lambda line: "running shop_release" not in line, stderr_lines)
        )
        deploying.send_signal(signal.SIGINT)
        last_line = list(stderr_lines)[-1]
    assert deploying.returncode == 130
    assert "stopped waiting" in last_line
    assert "the cluster continues release 1" in last_line
    assert pair[0].swarmctl("stack", "services", "--format", "{{.Name}}", "shop").split() == ["shop_release"]


def test_deploy_distinguishes_directories_with_same_name(pair: tuple[SwarmNode, SwarmNode], tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name / "shop").mkdir(parents=True)
        (tmp_path / name / "shop/Procfile").write_text("web: python3 -m http.server $PORT\n")
        (tmp_path / name / "shop/data").write_text(name)
    (tmp_path / "b/shop/.env").write_text("PASSWORD=secret")
    assert deploy(pair[0], tmp_path / "a/shop").returncode == 0
    rejected = deploy(pair[0], tmp_path / "b/shop")
    assert rejected.returncode == 1
    assert f"shop is a different application, deployed from {os.uname().nodename}:{tmp_path}/a/shop" in rejected.stderr
    assert "shop is a different application" in deploy(pair[0], tmp_path / "b/shop", "--rollback").stderr
    (tmp_path / "a/shop").rename(tmp_path / "a/renamed")
    again = deploy(pair[0], tmp_path / "a/renamed", "--name", "shop")
    assert "nothing has changed" in again.stderr
    (tmp_path / "a/renamed").rename(tmp_path / "a/shop")
    taken = deploy(pair[0], tmp_path / "b/shop", "--replace")
    assert taken.returncode == 0, taken.stderr
    assert "files with keys or passwords are not uploaded: .env" in taken.stderr
    assert "is a different application" in deploy(pair[0], tmp_path / "a/shop").stderr


def running_task_ids(node: SwarmNode) -> list[str]:
    args = ("--filter", "desired-state=running", "--format", "{{.ID}} {{.CurrentState}}")
    rows = node.swarmctl("service", "ps", "my-shop_web", *args).splitlines()
    return sorted(row.split()[0] for row in rows if "Running" in row)


def fetch(node: SwarmNode, address: str) -> str:
    command = (*node.wrapper, "curl", "-s", f"http://{address}")
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout
