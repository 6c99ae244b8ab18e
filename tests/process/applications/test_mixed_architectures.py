"""An application deploys to nodes with different CPU architectures, and each node gets the matching Python."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.operations.packages.uv import find_uv
from tests.support.hosts.machine_pair import machine_pair
from tests.support.hosts.netns import unavailable_reason
from tests.support.nodes.swarm import SwarmNode, clean_environment
from tests.support.paths import ROOT
from tests.support.third_party.python_trees import (
    FOREIGN_ARCH,
    INTERPRETER,
    NATIVE_ARCH,
    full_version,
    uv_environment,
    write_wheel,
)
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
    pytest.mark.skipif(
        not find_uv() or not INTERPRETER, reason="needs uv and an interpreter in a directory of its own"
    ),
]
PYTHON = f"python{sys.version_info[0]}.{sys.version_info[1]}"
TAG = f"cp{sys.version_info[0]}{sys.version_info[1]}"
SCRIPT = """#!/bin/sh
home=$(dirname "$(dirname "$(readlink -f "$0")")")
PYTHONHOME=$home exec "$home/lib/own" "$@"
"""


def deploy(node: SwarmNode, directory: Path, environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    command = (str(Path(sys.executable).parent / "swarmctl"), "deploy", "--stable=0s", "-s", node.control_socket)
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


def test_each_node_runs_python_for_its_architecture(tmp_path: Path) -> None:
    environment = {**clean_environment(), **uv_environment(tmp_path)}
    # The other architecture's interpreter is only a script here, but its packages differ as real ones do.
    other = tmp_path / "interpreters" / f"cpython-{full_version()}-linux-{FOREIGN_ARCH}-gnu"
    (other / "bin" / PYTHON).write_text(SCRIPT)
    (other / "lib/own").write_bytes((INTERPRETER / "bin" / PYTHON).read_bytes())
    (other / "lib/own").chmod(0o755)
    write_wheel(tmp_path, "greet", NATIVE_ARCH, f"{TAG}-{TAG}-manylinux_2_28_{NATIVE_ARCH}")
    directory, reports = tmp_path / "shop", tmp_path / "told"
    directory.mkdir()
    (directory / "requirements.txt").write_text("greet==1.0\n")
    (directory / "app.py").write_text("import greet, signal\ngreet.main()\nsignal.pause()\n")
    (directory / "stack.yaml").write_text(
        "services: {web: {x-driver: process, build: ., command: python app.py, deploy: {mode: global}}}"
    )
    reports.mkdir()
    (reports / "sitecustomize.py").write_text(f"import platform\nplatform.machine = lambda: {FOREIGN_ARCH!r}\n")
    with machine_pair(tmp_path, {"PYTHONPATH": f"{ROOT}:{reports}"}) as nodes:
        rejected = deploy(nodes[0], directory, environment)
        assert rejected.returncode != 0
        assert f"greet 1.0 has no wheel for Python {PYTHON[6:]} on {FOREIGN_ARCH} (n2)" in rejected.stderr
        assert f"for shop_web with the placement constraint node.platform.arch!={FOREIGN_ARCH}" in rejected.stderr

        write_wheel(tmp_path, "greet", FOREIGN_ARCH, f"{TAG}-{TAG}-manylinux_2_28_{FOREIGN_ARCH}")
        done = deploy(nodes[0], directory, environment)
        assert done.returncode == 0, done.stderr
        assert f"for {' and '.join(sorted((NATIVE_ARCH, FOREIGN_ARCH)))}" in done.stderr

        def reported() -> dict[str, str]:
            rows = (
                nodes[0]
                .swarmctl(
                    "service", "ps", "shop_web", "--filter", "desired-state=running", "--format", "{{.ID}} {{.Node}}"
                )
                .splitlines()
            )
            return {
                where: nodes[0].swarmctl("service", "logs", "--raw", task).strip()
                for task, where in (row.split() for row in rows)
            }

        wait_until(
            lambda: reported() == {"n1": NATIVE_ARCH, "n2": FOREIGN_ARCH},
            "each node has the packages for its CPU architecture",
        )
