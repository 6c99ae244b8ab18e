"""Tests that unpinned Python packages keep the versions of the last release, with the real uv and local wheels."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.builders.python.project_files import find_dependency_file, format_lock_hint
from swarmbus.features.applications.builders.python.requirements_file import read_requirements_file
from swarmbus.features.applications.builders.python.resolver import Resolver
from swarmbus.features.applications.builders.python.workspace import Workspace
from swarmbus.operations.packages.python_target import Target
from swarmbus.operations.packages.uv import find_uv
from tests.support.inputs.source_apps import create_build_request
from tests.support.third_party.python_trees import write_wheel

pytestmark = pytest.mark.skipif(not find_uv(), reason="needs uv")


class Project:
    """A project that is checked out in a new directory for each resolution."""

    def __init__(self, top: Path, file: str) -> None:
        self.top, self.file = top, file
        self.pins: dict[str, str] = {}

    def publish(self, name: str, version: str, metadata: str = "") -> None:
        write_wheel(self.top, name, "", version=version, metadata=metadata)
        links = (f'<a href="{each.as_uri()}">{each.name}</a>' for each in (self.top / "wheels").glob(f"{name}-*"))
        (self.top / "index" / name).mkdir(parents=True, exist_ok=True)
        (self.top / "index" / name / "index.html").write_text("".join(links))

    def resolve(self, line: str = "greet", checkout: Path | None = None, **fields: Any) -> list[str]:
        text = f'[project]\nname = "app"\nversion = "1"\ndependencies = ["{line}"]' if "toml" in self.file else line
        scratch = Path(mkdtemp(dir=self.top))
        request = create_build_request(checkout or scratch, {self.file: text})
        request = replace(request, cache=self.top / "cache", pins=self.pins, **fields)
        workspace, self.pins = Workspace(request, scratch, request.directory), {}
        target = Target(version=sys.version_info[:3], architecture="x86_64", abi="cp3")
        found = Resolver(workspace, request.directory / self.file).resolve(target, Path(sys.executable))
        self.pins = workspace.pins
        return [each.label for each in found.packages]


@pytest.fixture(params=["requirements.txt", "pyproject.toml"])
def project(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    for name, value in {"DEFAULT_INDEX": (tmp_path / "index").as_uri(), "OFFLINE": "0", "NO_CACHE": "1"}.items():
        monkeypatch.setenv(f"UV_{name}", value)
    (tmp_path / "wheels").mkdir()
    (project := Project(tmp_path, request.param)).publish("greet", "1.0")
    return project


def test_package_keeps_version_until_update_or_new_requirements(project: Project) -> None:
    assert project.resolve() == ["greet 1.0"]
    project.publish("greet", "2.0")
    shutil.rmtree(project.top / "cache")
    assert project.resolve() == ["greet 1.0"]
    assert project.resolve(updates_runtimes=True) == ["greet 2.0"]
    project.publish("greet", "3.0")
    assert project.resolve() == ["greet 2.0"]
    assert project.resolve("greet>0") == ["greet 3.0"]


def run_lock_hint(file: Path, directory: Path, version: str = "3.11") -> bool:
    """Run the command of the remedy for unpinned packages, if there is one. Return whether it succeeded."""
    variables = {**os.environ, "PATH": f"{Path(find_uv()).parent}:{Path(sys.executable).parent}:/usr/bin:/bin"}
    parts = format_lock_hint(file, directory, version, [read_requirements_file(file, directory)]).split("`")
    return (
        len(parts) > 1
        and not subprocess.run(["sh", "-c", parts[1]], cwd=directory, env=variables, check=False).returncode
    )


@pytest.mark.parametrize("project", ["requirements.txt"], indirect=True)
def test_lock_command_selects_packages_for_application_and_keeps_file_on_failure(project: Project) -> None:
    newer, file = f"3.{sys.version_info.minor + 1}", project.top / "requirements.txt"
    file.write_text("greet>=2,<3\n")
    assert not run_lock_hint(file, project.top, newer)
    assert file.read_text() == "greet>=2,<3\n"
    file.with_suffix(".in").unlink()
    project.publish("greet", "2.0", f"Requires-Python: >={newer}\n")
    assert run_lock_hint(file, project.top, newer)
    assert "greet==2.0" in file.read_text().splitlines()
    run_lock_hint(file, project.top, newer)
    assert file.with_suffix(".in").read_text() == "greet>=2,<3\n"


@pytest.mark.parametrize("project", ["requirements.txt", "requirements.in"], indirect=True)
@pytest.mark.parametrize("line", ["-i {index}", "--extra-index-url {index}", "--no-index\n-f wheels", "-r sources.txt"])
def test_lock_command_never_drops_package_sources(project: Project, line: str) -> None:
    index, file = (project.top / "index").as_uri(), project.top / project.file
    (project.top / "sources.txt").write_text(f"--index-url {index}\n")
    file.write_text(f"{line.format(index=index)}\ngreet\n")
    options = read_requirements_file(file, project.top).options
    run_lock_hint(file, project.top)
    assert (
        read_requirements_file(find_dependency_file(project.top, commands=["python"]), project.top).options == options
    )


@pytest.mark.parametrize("project", ["requirements.txt"], indirect=True)
def test_lock_command_never_overwrites_files_of_another_directory(project: Project) -> None:
    files = {"docs/requirements.txt": "greet\n", "requirements.in": "greet<2\n", "requirements.txt": "greet==1.0\n"}
    (project.top / "docs").mkdir()
    for name, text in files.items():
        (project.top / name).write_text(text)
    run_lock_hint(project.top / "docs/requirements.txt", project.top)
    assert {name: (project.top / name).read_text() for name in files} == files


def test_resolution_is_cached_across_checkouts_but_pins_take_precedence(project: Project) -> None:
    project.resolve()
    project.publish("greet", "2.0")
    project.pins = {}
    assert project.resolve() == ["greet 1.0"]
    project.pins = dict.fromkeys(project.pins, "greet=2.0")
    assert project.resolve() == ["greet 2.0"]


def test_resolution_that_was_cached_by_path_becomes_pin(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Workspace, "without_location", lambda _, text: text)
        project.resolve(checkout=project.top)
    next(project.top.glob("cache/*/*/directory")).unlink()
    project.publish("greet", "2.0")
    project.pins = {}
    project.resolve(checkout=project.top)
    assert list(project.pins.values()) == ["greet=1.0"]


def test_pins_cannot_add_package_or_leave_declared_range(project: Project, capsys: pytest.CaptureFixture[str]) -> None:
    project.publish("other", "1.0")
    project.publish("greet", "2.0")
    project.resolve("greet<2")
    project.pins = dict.fromkeys(project.pins, 'greet=2.0 other=1.0 bad=1..x --index-url=file:///x a="1')
    assert project.resolve("greet<2") == ["greet 1.0"]
    assert "warning: the last release has greet 2.0" in capsys.readouterr().out
