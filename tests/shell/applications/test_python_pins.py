"""Tests that unpinned Python packages keep the versions of the last release, with the real uv and local wheels."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.builders.python.resolver import Resolver
from swarmbus.features.applications.builders.python.toolchain import _warn_about_unpinned_packages
from swarmbus.features.applications.builders.python.workspace import Workspace
from swarmbus.operations.packages.python_target import Target
from swarmbus.operations.packages.uv import find_uv
from tests.support.inputs.source_apps import create_build_request
from tests.support.third_party.python_trees import write_wheel

pytestmark = pytest.mark.skipif(not find_uv(), reason="needs uv")
TARGET = Target(version=sys.version_info[:3], architecture="x86_64", abi="cp3")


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
        found = Resolver(workspace, request.directory / self.file, extras=()).resolve(TARGET, Path(sys.executable))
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


@pytest.mark.parametrize("name", ["requirements.txt", "requirements.in", "requirements/production.txt"])
def test_remedy_for_unpinned_packages_works_without_command_that_rewrites_file(tmp_path: Path, name: str) -> None:
    def warn(text: str) -> list[str]:
        request = create_build_request(tmp_path, {name: text})
        resolver = Resolver(Workspace(request, tmp_path, request.directory), request.directory / name, extras=())
        return list(_warn_about_unpinned_packages(resolver, TARGET))

    (warning,) = warn("greet\n")
    assert "does not pin greet" in warning
    assert "`" not in warning
    assert warn(warning.split()[-1].replace("NAME", "greet")) == []


def test_resolution_is_cached_across_checkouts_but_pins_take_precedence(project: Project) -> None:
    project.resolve()
    project.publish("greet", "2.0")
    project.pins = {}
    assert project.resolve() == ["greet 1.0"]
    project.pins = dict.fromkeys(project.pins, "greet=2.0")
    assert project.resolve() == ["greet 2.0"]


def test_pins_cannot_add_package_or_leave_declared_range(project: Project, capsys: pytest.CaptureFixture[str]) -> None:
    project.publish("other", "1.0")
    project.publish("greet", "2.0")
    project.resolve("greet<2")
    project.pins = dict.fromkeys(project.pins, 'greet=2.0 other=1.0 bad=1..x --index-url=file:///x a="1')
    assert project.resolve("greet<2") == ["greet 1.0"]
    assert "warning: the last release has greet 2.0" in capsys.readouterr().out
