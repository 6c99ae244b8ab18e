"""Tests that a dry run executes nothing from the repository, and reports the builds that a deployment would run."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from swarmbus import deploy_directory
from swarmbus.cli.swarmctl import main
from swarmbus.features.applications import stack_builds
from swarmbus.features.applications.workflows.source import django_settings
from tests.shell.applications.test_app_variables import server, with_client  # noqa: F401
from tests.support.inputs.source_apps import write_files

pytestmark = pytest.mark.usefixtures("server")
Capture = pytest.CaptureFixture[str]
STACK = "services: {web: {x-driver: process, command: sleep 9, build: {context: ., x-command: touch MARKER}}}"


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = write_files(tmp_path / "shop", {"Procfile": "web: sleep 9", "page": "one"})
    monkeypatch.chdir(directory)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return directory


def git(*args: str) -> None:
    subprocess.run(("git", "-c", "user.name=a", "-c", "user.email=a@a.test", *args), check=True, capture_output=True)


@pytest.mark.parametrize(
    "command",
    [
        "deploy --dry-run",
        "deploy --dry-run --setup",
        "deploy --dry-run --build cluster",
        "stack plan -c stack.yaml shop",
        "stack plan --format markdown -c stack.yaml shop",
        "stack deploy --dry-run -c stack.yaml shop",
    ],
)
def test_dry_run_reports_build_without_running_it(app: Path, capsys: Capture, command: str) -> None:
    marker = app.parent / "marker"
    write_files(app, {"stack.yaml": STACK.replace("MARKER", str(marker))})
    assert main(command.split()) == 0
    assert not marker.exists()
    assert "would rebuild" in capsys.readouterr().out


def test_python_dry_run_runs_no_build_command(app: Path) -> None:
    write_files(app, {"Procfile": f"web: sleep 9\nbuild: touch {app.parent}/marker"})
    result = with_client(lambda client: deploy_directory(client, app, dry_run=True))
    assert ("create", "shop_web") in {(each.action, each.name) for each in result.changes}
    assert not (app.parent / "marker").exists()


def test_dry_run_reports_dockerfile_build(app: Path, capsys: Capture) -> None:
    write_files(app, {"stack.yaml": "services: {web: {build: .}}", "Dockerfile": "FROM scratch"})
    assert main(["stack", "plan", "-c", "stack.yaml", "shop"]) == 0
    assert "would rebuild shop_web" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("flags", "is_rebuilt"), [((), False), (("--no-cache",), True), (("--update-runtimes",), True)]
)
def test_dry_run_of_unchanged_source_reports_requested_build(
    app: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch, flags: tuple[str, ...], is_rebuilt: bool
) -> None:
    monkeypatch.setattr(stack_builds, "hash_inputs", AsyncMock(return_value="same"))
    monkeypatch.setattr(stack_builds, "fetch_input_digests", AsyncMock(return_value={"same"}))
    assert main(["deploy", "--dry-run", *flags]) == 0
    assert ("would rebuild" in capsys.readouterr().out) is is_rebuilt


def test_dry_run_detects_change_of_file_that_only_build_reads(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    digests, hash_inputs = [], stack_builds.hash_inputs

    async def record(*arguments: Any) -> str:
        digests.append(await hash_inputs(*arguments))
        return digests[-1]

    monkeypatch.setattr(stack_builds, "hash_inputs", record)
    for token in "aab":
        write_files(app, {".npmrc": f"//registry.test/:_authToken={token * 20}"})
        assert main(["deploy", "--dry-run"]) == 0
    first, repeated, changed = digests
    assert first == repeated != changed


def test_dry_run_does_not_load_django_settings(app: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(django_settings, "open_request")  # Both the local probe and that on a node need a request.
    write_files(app, {"manage.py": "import django"})
    assert main(["deploy", "--dry-run", "--setup"]) == 0
    assert "doesn't load Django's settings" in capsys.readouterr().err


@pytest.mark.parametrize("setting", ["core.fsmonitor", "filter.own.clean", "hook"])
def test_dry_run_runs_no_program_from_git_configuration(app: Path, setting: str) -> None:
    write_files(app, {".gitattributes": "* filter=own"})
    for command in ("init", "add .", "commit -m first"):
        git(*command.split())
    program = app / ".git/hooks" / ("post-index-change" if setting == "hook" else "own")
    write_files(program.parent, {program.name: f"#!/bin/sh\ntouch {app.parent}/marker"})
    program.chmod(0o755)
    if setting != "hook":
        git("config", setting, str(program))
    os.utime(app / "page", (1, 1))  # Git compares a file's content only if its time has changed.
    assert main(["deploy", "--dry-run", "--setup"]) == 0
    assert not (app.parent / "marker").exists()
