"""The core doesn't depend on features: without their directories and their lines in the registry, the product still works."""

from __future__ import annotations

import shutil
import sys
import urllib.request
from pathlib import Path

import pytest

from swarmbus.kit.features import FEATURES
from tests.support.hosts.ports import free_port
from tests.support.nodes.installed_nodes import run_release
from tests.support.nodes.swarm import SWARMCTL, Swarm
from tests.support.paths import ROOT

pytestmark = pytest.mark.ci
IMPORT_EVERYTHING = """
import importlib, pathlib, sys, swarmbus
package = pathlib.Path(swarmbus.__file__).parent
for path in package.rglob("*.py"):
    name = ".".join(("swarmbus", *path.relative_to(package).with_suffix("").parts)).removesuffix(".__init__")
    if path.stem not in {"__main__", "begin"}:
        importlib.import_module(name)
print(package.parent)
"""


def copy_without_features(directory: Path) -> Path:
    package = directory / "swarmbus"
    shutil.copytree(ROOT / "services", package, ignore=lambda path, _: FEATURES if path.endswith("/features") else ())
    registry = package / "kit" / "features.py"
    for feature in FEATURES:
        registry.write_text(registry.read_text().replace(f'    "{feature}",\n', ""))
    return directory


def test_modules_load_and_node_deploys_service_without_features(tmp_path: Path) -> None:
    source, port = copy_without_features(tmp_path / "source"), free_port()
    assert run_release(source, sys.executable, "-P", "-c", IMPORT_EVERYTHING).strip() == str(source)
    commands = run_release(source, *SWARMCTL, "help", "commands")
    assert ("  stack  " in commands, "  db  " in commands) == (True, False)
    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1")
        node.source = source
        swarmctl = (*SWARMCTL, "-s", node.start().control_socket)
        flags = ("--name", "web", "--publish", f"{port}:80", "--driver", "process")
        server = (sys.executable, "-m", "http.server", "{{.Task.Port}}")
        run_release(source, *swarmctl, "service", "create", *flags, "--", *server)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{port}") as response:
            assert b"Directory listing" in response.read()
        assert "web" in run_release(source, *swarmctl, "why", "web")
        assert run_release(source, *swarmctl, "volume", "ls")
