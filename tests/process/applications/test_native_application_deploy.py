"""Tests that a stack file with ``build`` deploys a native process's files to every node, through an update, a failure,
and a rollback.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.operations.packages.uv import find_uv
from tests.support.hosts.machine_pair import machine_pair
from tests.support.hosts.netns import unavailable_reason
from tests.support.nodes.swarm import SwarmNode, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.python_trees import INTERPRETER, uv_environment, write_wheel
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
STACK = """
services:
  web:
    x-driver: process
    build: {context: app, x-include: [dist]}
    command: ./serve one
    environment: {DISPOSABLE_PATHS: "*"}
    deploy: {mode: global, update_config: {parallelism: 0, monitor: 1s, failure_action: rollback}}
"""
SERVE = """#!/bin/sh
. lib/words.sh
echo "$HELLO $(cat dist/built) $SWARMBUS_VERSION"
echo mine > written && echo written || echo refused
(echo more >> lib/words.sh) 2>/dev/null && echo changed || echo kept
exec sleep 1000000
"""


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[SwarmNode, SwarmNode]]:
    """Two hosts with one node each."""
    with machine_pair(tmp_path, timers=SHORT_CRASH_WATCH) as nodes:
        yield nodes


def task_outputs(node: SwarmNode) -> dict[str, list[str]]:
    """Return the output of each running task, by node."""
    rows = node.swarmctl("service", "ps", "s_web", "--filter", "desired-state=running", "--format", "{{.ID}} {{.Node}}")
    return {
        node_name: node.swarmctl("service", "logs", "--raw", task).splitlines()
        for task, node_name in (row.split() for row in rows.splitlines())
    }


def test_source_directory_runs_on_every_node(pair: tuple[SwarmNode, SwarmNode], tmp_path: Path) -> None:
    first = pair[0]
    directory, file = tmp_path / "app", tmp_path / "stack.yaml"
    file.write_text(STACK)
    for path, content in {
        "serve": SERVE,
        "lib/words.sh": "HELLO=hello",
        "dist/built": "built",
        ".gitignore": "dist",
        ".env": "PASSWORD=secret",
    }.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(content)
    (directory / "serve").chmod(0o755)
    subprocess.run(("git", "init", "-q", str(directory)), check=True)
    first.swarmctl("stack", "deploy", "-q", "-c", str(file), "s")
    assert lines_after_greeting(first, "hello built") == ["written", "changed"]
    before = image(first)

    assert "nothing to do" in first.swarmctl("stack", "plan", "-c", str(file), "s")
    first.swarmctl("stack", "deploy", "-q", "-c", str(file), "s")
    assert image(first) == before, "unchanged files must not replace tasks"

    (directory / "lib/words.sh").write_text("HELLO=goodbye")
    assert "container.image: " in first.swarmctl("stack", "plan", "-c", str(file), "s")
    first.swarmctl("stack", "deploy", "-q", "-c", str(file), "s")
    assert lines_after_greeting(first, "goodbye built") == ["written", "changed"]
    good = image(first)

    (directory / "serve").write_text("#!/bin/sh\nexit 3\n")
    first.swarmctl("stack", "deploy", "-q", "-c", str(file), "s", code=1)
    assert image(first) == good, "a version that fails to run must be rolled back"
    assert lines_after_greeting(first, "goodbye built") == ["written", "changed"]
    for node in pair:
        trees_dir = node.state_dir / "worker" / "programs" / "trees"
        assert len(list(trees_dir.glob("*.json"))) in {2, 3}, "only the failed version may be freed"
        assert not [path for path in trees_dir.rglob("words.sh") if "more" in path.read_text()]


def lines_after_greeting(node: SwarmNode, hello: str) -> list[str]:
    """Check that the tasks on both nodes printed the same greeting, and return the lines after it."""
    wait_until(lambda: all(len(lines) == 3 for lines in task_outputs(node).values()), "all tasks have written output")
    outputs = task_outputs(node)
    assert outputs.keys() == {"n1", "n2"}
    assert outputs["n1"] == outputs["n2"]
    assert outputs["n1"][0].startswith(f"{hello} ")
    return outputs["n1"][1:]


def image(node: SwarmNode) -> str:
    return node.swarmctl("service", "inspect", "--format", "{{.Spec.Task.Container.Image}}", "s_web").strip()


@pytest.mark.skipif(not find_uv() or not INTERPRETER, reason="needs uv and an interpreter in a directory of its own")
def test_application_is_deployed_with_its_python(pair: tuple[SwarmNode, SwarmNode], tmp_path: Path) -> None:
    directory, file = tmp_path / "app", tmp_path / "stack.yaml"
    directory.mkdir()
    environment = {**clean_environment(), **uv_environment(tmp_path)}
    write_wheel(tmp_path, "greet", "hello")
    (directory / "requirements.txt").write_text("greet==1.0\n")
    (directory / "app.py").write_text(
        "import greet, signal, sys\ngreet.main()\nprint(sys.prefix, flush=True)\nsignal.pause()\n"
    )
    web = "{x-driver: process, build: ./app, command: python app.py, deploy: {mode: global}}"
    file.write_text(f"services: {{web: {web}}}\n")
    args = ("-s", pair[0].control_socket, "stack", "deploy", "-q", "-c", str(file), "s")
    done = subprocess.run(
        (str(Path(sys.executable).parent / "swarmctl"), *args),
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    wait_until(
        lambda: all(len(lines) == 2 for lines in task_outputs(pair[0]).values()), "all tasks have written output"
    )
    for node in pair:
        hello, prefix = task_outputs(pair[0])[node.name]
        assert hello == "hello"
        assert prefix.startswith(str(node.state_dir / "worker" / "programs"))
