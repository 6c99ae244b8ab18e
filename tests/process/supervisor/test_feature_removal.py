"""The core doesn't depend on a feature: without its directory and its line in the registry, the product still works."""

from __future__ import annotations

import shutil
import sys
import urllib.request
from pathlib import Path

import pytest

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.kit.features import FEATURES
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from tests.support.hosts.ports import free_port
from tests.support.nodes.installed_nodes import run_release
from tests.support.nodes.swarm import Swarm
from tests.support.paths import ROOT

pytestmark = pytest.mark.process
SWARMCTL = (sys.executable, "-P", "-m", "swarmbus.cli.swarmctl")
COMMANDS = {
    "releases": ("", "stack"),  # `help commands` would import the features that need this one.
    "applications": ("commands", "deploy"),
    "alerts": ("commands", "alert"),
    "volume_moves": ("volume", "mv"),
    "volume_backups": ("volume", "backups"),
    "swarm_migration": ("commands", "import"),
    "databases": ("commands", "db"),
    "dashboard_access": ("commands", "dashboard"),
    "recovery": ("backup", "enable"),
}
"""For each feature, a help topic and one of the feature's commands that it lists."""
IMPORT_EVERYTHING = """
import importlib, pathlib, sys, swarmbus
package = pathlib.Path(swarmbus.__file__).parent
for path in package.rglob("*.py"):
    name = ".".join(("swarmbus", *path.relative_to(package).with_suffix("").parts)).removesuffix(".__init__")
    # Patroni's plugin runs in a database's runtime, which has packages that nodes lack.
    if path.stem not in {"__main__", "begin"} and path.parent.name != "plugin" and not name.startswith(tuple(sys.argv[1:])):
        importlib.import_module(name)
print(package.parent)
"""


def copy_without(directory: Path, *features: str) -> Path:
    package = directory / "swarmbus"
    shutil.copytree(ROOT / "services", package)
    registry = package / "kit" / "features.py"
    for feature in features:
        shutil.rmtree(package / "features" / feature)
        registry.write_text(registry.read_text().replace(f'    "{feature}",\n', ""))
    return directory


@pytest.mark.parametrize("feature", FEATURES)
def test_modules_and_help_load_without_feature(feature: str, tmp_path: Path) -> None:
    source = copy_without(tmp_path / "source", feature)
    # Other features deploy through releases, so only the core must import without that one.
    skipped = ["swarmbus.features." if feature == "releases" else f"swarmbus.features.{feature}"]
    if feature == "volume_backups":  # The remote copies of databases and clusters are volume backups.
        skipped = ["swarmbus.features.databases", "swarmbus.features.recovery"]
    assert run_release(source, sys.executable, "-P", "-c", IMPORT_EVERYTHING, *skipped).strip() == str(source)
    topic, command = COMMANDS[feature]
    assert f"  {command}  " in run_release(ROOT, *SWARMCTL, "help", *topic.split())
    assert f"  {command}  " not in run_release(source, *SWARMCTL, "help", *topic.split())


@pytest.mark.parametrize("kept", [(), ("releases",)], ids=["core", "releases"])
def test_node_deploys_service_without_features(kept: tuple[str, ...], tmp_path: Path) -> None:
    source, port = copy_without(tmp_path / "source", *set(FEATURES) - set(kept)), free_port()
    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1")
        node.source = source
        swarmctl = (*SWARMCTL, "-s", node.start().control_socket)
        server = (sys.executable, "-m", "http.server", "{{.Task.Port}}")
        if not kept:
            flags = ("--name", "shop_web", "--publish", f"{port}:80", "--driver", "process")
            run_release(source, *swarmctl, "service", "create", *flags, "--", *server)
        else:
            stack = tmp_path / "stack.yaml"
            web = f"{{x-driver: process, command: {list(server)}, ports: ['{port}:80']}}"
            stack.write_text(f"services: {{web: {web}, cache: {{x-driver: fake, image: 'cache:1'}}}}")
            deploy = (*swarmctl, "stack", "deploy", "--resolve-image=never", "-c", str(stack), "shop")
            run_release(source, *deploy)
            assert "cache:1" in run_release(source, *swarmctl, "stack", "services", "shop")
            stack.write_text("services: {web: {x-driver: process, build: .}}")
            error = run_release(source, *deploy, code=CommandExitCode.USAGE)
            assert "services.web.build: is a source directory, but this installation lacks the applications" in error
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{port}") as response:
            assert b"Directory listing" in response.read()
        assert "shop_web" in run_release(source, *swarmctl, "why", "shop_web")
        assert run_release(source, *swarmctl, "volume", "ls")


def test_alerts_process_starts_from_its_former_path() -> None:
    """Without a supervisor, the process gets as far as reading its settings."""
    error = run_release(ROOT, sys.executable, "-P", "-m", "swarmbus.alerts", code=ExitCode.CRASH)
    assert "features/alerts/__main__.py" in error
    assert "state_dir" in error.splitlines()[-1]
