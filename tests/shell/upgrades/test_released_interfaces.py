"""Everything that a program, script, or driver could use in the previous release still exists.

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

from tests.support.nodes.installed_nodes import PREVIOUS_COMMIT, export_previous_release, run_release
from tests.support.oracles.surface_changes import Entry, SurfaceComparison
from tests.support.paths import ROOT

PROGRAM = ROOT / "tests/support/programs/public_surface.py"
METRICS = "docs/reference/metrics.md"
ANNOUNCED = {
    "swarmctl stack deploy --keep-order: removed",
    "swarmctl stack rollback --keep-order: removed",
    "BlockingVolumes.is_leader_older: removed",
    "Volumes.is_leader_older: removed",
    "DriverContext(): no parameter credentials",
    "DriverContext.credentials: removed",
    "DriverContext(): no parameter find_task_image",
    "DriverContext.find_task_image: removed",
    "LoginCheck(): no parameter outdated_nodes",
    "LoginCheck.outdated_nodes: removed",
    "LoginCheck: no JSON key outdated_nodes",
    "LoginCheck: no wire field outdated_nodes",
    "TaskStatus.lacked_room: removed",
    "swarmctl app files: removed",
    "variable SWARMBUS_VOLUME_PERSISTENT_FILES: removed",
    "TaskReportsRequest: no wire field wants_databases",
    *(
        each.format(name)
        for name in ("unsaved_databases", "written_files")
        for each in (
            "BlockingServices.{}: removed",
            "Services.{}: removed",
            "Heartbeat: no wire field {}",
            "TaskReport.{}: removed",
            "TaskReport: no JSON key {}",
            "TaskReport: no wire field {}",
        )
    ),
    *(
        f"drivers.api.{name}: removed"
        for name in (
            "OwnFiles",
            "SupportsFileExport",
            "SupportsFileImport",
            "SupportsOwnFiles",
            "SupportsWakePreparation",
        )
    ),
    "TaskStatus.waiting: removed",
    *(
        each.format(name)
        for name in ("variables", "previous_variables")
        for each in ("ReleasePlan.{}: removed", "ReleasePlan: no JSON key {}", "ReleasePlan: no wire field {}")
    ),
}
"""The deliberate breaks, each of which has an upgrade step in the changelog."""
UNUSED = {
    "Heartbeat: no wire field wants_retained_images",
    "HeartbeatReply: no wire field retained_images",
    "SessionMessage: no wire field registry_auths",
    "route POST /switchover: removed",
    "route GET /ui/rights: removed",
    "route POST /ui/node/{ref}/plan: removed",
    "route POST /ui/plan: removed",
}
"""Differences that break nothing.

The previous release never sends these fields. ``/switchover`` is Patroni's route, and the ``/ui`` routes were
undocumented and served only the dashboard's own pages.
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the source of the previous release."""
    directory = tmp_path_factory.mktemp("release")
    if error := export_previous_release(directory, PREVIOUS_COMMIT, paths=("services", "swarmbus", METRICS)):
        pytest.skip(
            f"COMPATIBILITY IS UNTESTED: needs commit {PREVIOUS_COMMIT}, so run `git fetch --unshallow`: {error}"
        )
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
    assert sorted(SurfaceComparison(describe(released), current).find_breaks() - ANNOUNCED - UNUSED) == []


def test_metrics_of_released_version_keep_their_types_and_labels(released: Path) -> None:
    assert (metrics := list_metrics(released))
    assert metrics - list_metrics(ROOT) == set()


def test_imports_of_released_example_driver_still_work(released: Path) -> None:
    """The manual tells the authors of drivers to start from this file."""
    statements = ast.walk(ast.parse((released / "services/agent/drivers/fake.py").read_text()))
    imports = [
        (each.module, alias.name)
        for each in statements
        if isinstance(each, ast.ImportFrom) and each.module and each.module != "swarmbus.kit.deprecation"
        for alias in each.names
    ]
    assert imports
    assert [(module, name) for module, name in imports if not hasattr(importlib.import_module(module), name)] == []


def test_comparison_reports_removed_names(current: Entry) -> None:
    changed = json.loads(json.dumps(current))
    classes = {each["name"]: each for each in changed["classes"].values()}
    del changed["roots"]["swarmbus.SocketUnavailable"], changed["commands"]["swarmctl top"]["--no-stream"]
    del classes["ContainerSpec"]["wire"]["image"], classes["Services"]["members"]["wait"]["defaults"]["stable_s"]
    changed["names"].remove("route GET /version")
    assert SurfaceComparison(current, changed).find_breaks() == {
        "swarmbus.SocketUnavailable: removed",
        "swarmctl top --no-stream: removed",
        "ContainerSpec: no JSON key image",
        "ContainerSpec: no wire field image",
        "Services.wait: no parameter stable_s",
        "route GET /version: removed",
    }
