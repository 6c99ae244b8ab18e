"""Everything that a program, script, or driver could use in a released version still exists.

Each version describes itself with ``public_surface.py``: the Python API, the driver contract, commands and flags,
settings, environment variables, exit codes, the fields of messages and JSON, protocol methods, and HTTP routes.
"""

from __future__ import annotations

import ast
import importlib
import json
import re
import sys
from pathlib import Path

import pytest

from tests.support.nodes.installed_nodes import RELEASED_COMMITS, export_previous_release, run_release
from tests.support.oracles.surface_changes import Entry, SurfaceComparison
from tests.support.paths import ROOT

PROGRAM = ROOT / "tests/support/programs/public_surface.py"
METRICS = "docs/reference/metrics.md"
HARMLESS = {
    # The blocking client forwards this attribute to the async client.
    "BlockingClient.socket: removed",
    # Drivers implement this method, and the agent passes its argument by position.
    "SupportsProgress.on_progress: no parameter tell",
    "SupportsProgress.on_progress: other positional parameters",
    "SupportsProgress.on_progress: requires report",
    # 0.1.0 never read this variable. It only removed it from the environment of its child processes.
    "variable SWARMBUS_SETTINGS_FILE: removed",
}
ANNOUNCED = {"swarmctl stack deploy --keep-order: removed", "swarmctl stack rollback --keep-order: removed"}
"""The deliberate breaks, each of which has an upgrade step in the changelog."""
OLDEST, *BETWEEN, NEWEST = RELEASED_COMMITS


@pytest.fixture(scope="module", params=[OLDEST, *(pytest.param(x, marks=pytest.mark.slow) for x in BETWEEN), NEWEST])
def released(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the source of a released version, in a directory that is named after its commit."""
    directory = tmp_path_factory.mktemp(request.param, numbered=False)
    if error := export_previous_release(directory, request.param, paths=("services", "swarmbus", METRICS)):
        pytest.skip(f"COMPATIBILITY IS UNTESTED: needs commit {request.param}, so run `git fetch --unshallow`: {error}")
    return directory


@pytest.fixture(scope="module")
def current() -> Entry:
    return describe(ROOT)


def describe(source: Path) -> Entry:
    surface: Entry = json.loads(run_release(source, sys.executable, "-P", str(PROGRAM), str(source)))
    return surface


def list_metrics(source: Path) -> set[tuple[str, str, str]]:
    """Return the name and type of each metric on the generated page, alone and with each of its labels."""
    rows = re.findall(r"^\| `(\w+)` \| (\w+)(?: by ([\w, ]+?))? \|", (source / METRICS).read_text(), re.MULTILINE)
    return {(name, kind, label) for name, kind, labels in rows for label in ("", *labels.split(", "))}


def test_interfaces_of_released_version_still_exist(released: Path, current: Entry) -> None:
    assert sorted(SurfaceComparison(describe(released), current).find_breaks() - HARMLESS - ANNOUNCED) == []


def test_metrics_of_released_version_keep_their_types_and_labels(released: Path) -> None:
    assert (metrics := list_metrics(released))
    assert metrics - list_metrics(ROOT) == set()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_imports_of_released_example_driver_still_work(released: Path) -> None:
    """The manual tells the authors of drivers to start from this file."""
    statements = ast.walk(ast.parse((released / "services/agent/drivers/fake.py").read_text()))
    imports = [
        (re.sub(r"^services\b", "swarmbus", each.module), alias.name)
        for each in statements
        if isinstance(each, ast.ImportFrom) and each.module
        for alias in each.names
    ]
    assert imports
    assert [(module, name) for module, name in imports if not hasattr(importlib.import_module(module), name)] == []


def test_comparison_reports_removed_names(current: Entry) -> None:
    changed = json.loads(json.dumps(current))
    classes = {each["name"]: each for each in changed["classes"].values()}
    del changed["roots"]["swarmbus.NobodyListens"], changed["commands"]["swarmctl top"]["--once"]
    del classes["ContainerSpec"]["wire"]["image"], classes["Services"]["members"]["wait"]["defaults"]["stable_s"]
    changed["names"].remove("route GET /version")
    assert SurfaceComparison(current, changed).find_breaks() == {
        "swarmbus.NobodyListens: removed",
        "swarmctl top --once: removed",
        "ContainerSpec: no JSON key image",
        "ContainerSpec: no wire field image",
        "Services.wait: no parameter stable_s",
        "route GET /version: removed",
    }
