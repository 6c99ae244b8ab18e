"""Deploys examples/django to an empty cluster, and checks each part. The packages come from ``make test-deps``."""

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

pytestmark = [pytest.mark.netns, pytest.mark.timeout(900)]
WHEELS = Path(sys.prefix) / "django-wheels"
COMMANDS = """
```sh
cd examples/django
openssl rand -hex 32 | swarmctl secret create django-key
swarmctl env set ALLOWED_HOSTS=10.0.0.5
swarmctl deploy
swarmctl run python manage.py add_note 'Buy oat milk'
curl -s http://10.0.0.5:8000
curl -s http://10.0.0.5:8000/static/notes/site.css
swarmctl service update --force notes_nightly
swarmctl logs notes_nightly
sed -i 's/<h1>Notes/<h1>My notes/' notes/templates/notes/index.html
swarmctl deploy
curl -s http://10.0.0.5:8000
```
<!-- expect 4: creating database notes_db | notes_web: GET / returned 200 OK | available at http://10.0.0.5:8000 -->
<!-- expect 6: Buy oat milk (3 words) -->
<!-- expect 7: font-family -->
<!-- expect 9: deleted 0 old notes -->
<!-- expect: My notes | Buy oat milk -->
"""


def build_django_environment(directory: Path) -> dict[str, str]:
    """Return the variables with which a Django application builds offline, or skip the test."""
    if INTERPRETER is None or not WHEELS.is_dir():
        pytest.skip("run `make test-deps` for Python and Django's wheels")
    interpreters = directory / "interpreters"
    shutil.copytree(INTERPRETER, interpreters / f"cpython-{full_version()}-linux-{NATIVE_ARCH}-gnu", symlinks=True)
    return {
        "XDG_CACHE_HOME": str(directory / "cache"),
        "UV_PYTHON_INSTALL_DIR": str(interpreters),
        "UV_PYTHON_DOWNLOADS": "never",
        "UV_OFFLINE": "1",
        "UV_FIND_LINKS": str(WHEELS),
    }


def test_django_example_works_on_empty_cluster(tmp_path: Path) -> None:
    if reason := unavailable_reason() or run_async(sandbox.unavailable_reason()):
        pytest.skip(reason)
    environment = build_django_environment(tmp_path)
    download_runtime(Engine.POSTGRES, 18)
    shutil.copytree(ROOT / "examples/django", tmp_path / "examples/django")
    with BridgedHosts(1) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        environment["SWARM_SOCKET"] = node.start().control_socket

        def run_commands() -> None:
            shell = Shell(tmp_path, environment)
            try:
                shell.run(f"cd {tmp_path}")
                run_page(shell, COMMANDS.replace("10.0.0.5", hosts.address(0)))
            finally:
                shell.close()

        in_network(hosts.namespace(0), run_commands)
