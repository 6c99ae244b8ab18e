"""Follows the guide to Django with PostgreSQL on an empty cluster. The packages come from ``make test-deps``."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.features.databases.records import Engine
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.manual import Shell, run_page
from tests.support.nodes.swarm import Swarm
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.paths import ROOT
from tests.support.running import run_async
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.python_trees import INTERPRETER, NATIVE_ARCH, full_version

pytestmark = [pytest.mark.netns, pytest.mark.process, pytest.mark.timeout(900)]
WHEELS = Path(sys.prefix) / "django-wheels"


def test_django_guide_commands_work_on_empty_cluster(tmp_path: Path) -> None:
    if reason := (
        ("" if INTERPRETER is not None and WHEELS.is_dir() else "run `make test-deps` for Python and Django's wheels")
        or unavailable_reason()
        or run_async(sandbox.unavailable_reason())
    ):
        pytest.skip(reason)
    download_runtime(Engine.POSTGRES, 18)
    shutil.copytree(ROOT / "examples/django", tmp_path / "examples/django")
    interpreters = tmp_path / "interpreters"
    shutil.copytree(INTERPRETER, interpreters / f"cpython-{full_version()}-linux-{NATIVE_ARCH}-gnu", symlinks=True)
    with BridgedHosts(1) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        environment = {
            "SWARM_SOCKET": node.start().control_socket,
            "XDG_CACHE_HOME": str(tmp_path / "cache"),
            "UV_PYTHON_INSTALL_DIR": str(interpreters),
            "UV_PYTHON_DOWNLOADS": "never",
            "UV_OFFLINE": "1",
            "UV_FIND_LINKS": str(WHEELS),
        }

        def follow_guide() -> None:
            shell = Shell(tmp_path, environment)
            try:
                shell.run(f"cd {tmp_path}")
                # `swarmctl run` and `db connect` would otherwise read the shell's next commands as their own input.
                shell.run(
                    'swarmctl() { if [ "$1" = run ] || [ "$1" = db ]; then command swarmctl "$@" </dev/null; else command swarmctl "$@"; fi; }'
                )
                guide = (ROOT / "docs/get-started/django.md").read_text()
                run_page(shell, guide.replace("10.0.0.5", hosts.address(0)))
            finally:
                shell.close()

        in_network(hosts.namespace(0), follow_guide)
