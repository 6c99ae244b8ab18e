"""Tests for reading the files in which Python projects list their dependencies and their Python version."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping
from pathlib import Path

import pytest

from swarmbus.features.applications.builders.python.distributions import Package, PackageFile, select_wheel
from swarmbus.features.applications.builders.python.pipenv import read_pipenv_python_version, read_pipenv_requirements
from swarmbus.features.applications.builders.python.poetry import (
    parse_constraint,
    read_poetry_lock,
    read_poetry_project,
)
from swarmbus.features.applications.builders.python.project_files import find_dependency_file
from swarmbus.features.applications.builders.python.requirements_file import read_requirements_file
from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.packages.python_target import Target

TARGET = Target(version=(3, 11, 4), architecture="x86_64")


def write(directory: Path, files: Mapping[str, str]) -> Path:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)
    return directory


def test_dependency_file_is_found_by_precedence(tmp_path: Path) -> None:
    write(tmp_path, {"pyproject.toml": "[tool.ruff]\n", "setup.py": "setup()"})
    assert find_dependency_file(tmp_path, is_site=False, commands=()) is None
    for name, content in (
        ("setup.py", "setup(install_requires=['flask'])"),
        ("pyproject.toml", '[project]\ndependencies = ["flask"]\n'),
        *((name, "") for name in ("Pipfile", "Pipfile.lock", "poetry.lock", "requirements.txt", "uv.lock")),
    ):
        assert find_dependency_file(write(tmp_path, {name: content}), is_site=False, commands=()) == tmp_path / name


def test_requirements_are_read_with_includes_paths_and_hashes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKEN", "sesame")
    main = (
        "# ours\nflask\nCelery[redis]>=5 ; python_version > '3'\nclick==8.*\nredis==5.0  # why\n-rmore/base.txt\n"
        "--index-url https://${TOKEN}@example.org/simple\nown @ https://example.org/own.whl\n./wheels/a.whl\n"
        "pillow==10.0 \\\n    --hash=sha256:00\nflask_login\n-c fixed.txt\n--editable=lib[extra]\n-f wheels\n"
        "-e git+https://example.org/a.git#egg=a\n"
    )
    others = {"more/base.txt": "requests~=2.0\n-r ../requirements.txt\n", "fixed.txt": "flask-login==1.0\n"}
    write(tmp_path, {**others, "wheels/a.whl": "", "lib/setup.py": ""})
    (tmp_path / "requirements.txt").write_text(main, encoding="utf-16", newline="\r\n")
    found = read_requirements_file(tmp_path / "requirements.txt", tmp_path)
    assert sorted(found.list_unpinned_packages()) == ["celery", "click", "flask", "requests"]
    assert found.options == [
        "--index-url https://sesame@example.org/simple",
        f"--find-links {tmp_path.as_uri()}/wheels",
    ]
    assert found.local_files == [tmp_path / "wheels/a.whl", tmp_path / "wheels"]
    assert found.directories == [(tmp_path / "lib", "[extra]")]
    assert found.hashes == {"pillow": ["sha256:00"]}
    assert "git+https://example.org/a.git#egg=a" in found.lines


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("-r missing.txt", "cannot be read"),
        ("six @ file:///home/conda/feedstock/six/work", "refers to a path that does not exist"),
        ("-i https://${NO_SUCH_TOKEN}@example.org", "uses the variable NO_SUCH_TOKEN, which is not set"),
    ],
)
def test_invalid_requirement_is_rejected_with_its_line(tmp_path: Path, line: str, message: str) -> None:
    write(tmp_path, {"requirements.txt": f"flask\n\n{line}\n"})
    with pytest.raises(InvalidArgument, match=f"requirements.txt:3: {message}"):
        read_requirements_file(tmp_path / "requirements.txt", tmp_path)


@pytest.mark.parametrize(
    ("constraint", "allowed", "rejected"),
    [
        ("^1.2.3", "1.9", "2.0"),
        ("^0.2.3", "0.2.9", "0.3"),
        ("~1.2", "1.2.9", "1.3"),
        ("~=1.2", "1.9", "2.0"),
        ("1.2.*", "1.2.9", "1.3"),
        ("1.2.3", "1.2.3", "1.2.4"),
        (">= 1.2 < 2", "1.9", "2.0"),
        (">=2.7, !=3.0.*", "3.1", "3.0.1"),
        ("<1 || >=3.6.*", "3.6", "2.0"),
    ],
)
def test_poetry_constraint_is_converted(constraint: str, allowed: str, rejected: str) -> None:
    alternatives = parse_constraint(constraint)
    assert any(each.contains(allowed) for each in alternatives)
    assert not any(each.contains(rejected) for each in alternatives)


POETRY_PROJECT = """
[tool.poetry.dependencies]
python = "^3.9"
Web_Server = {version = "^2.0", extras = ["fast"]}
reports = {version = "*", optional = true}
tool = {git = "git@example.org:team/tool.git", branch = "main"}
[tool.poetry.group.dev.dependencies]
pytest = "*"
"""
POETRY_LOCK = """
package = [
  {name = "web-server", version = "2.1", extras = {fast = ["loop (>=1)"], docs = ["sphinx"]}, dependencies.color = {version = "*", markers = "sys_platform == 'win32'"}, dependencies.loop = {version = ">=1", optional = true}, dependencies.sphinx = {version = "*", optional = true}, dependencies.numbers = [{version = "<2", python = "<3.12"}, {version = ">=2", python = ">=3.12"}]},
  {name = "loop", version = "1.0", files = [{file = "a", hash = "sha256:00"}]},
  {name = "numbers", version = "1.5"},
  {name = "numbers", version = "2.5"},
  {name = "tool", version = "1", source = {type = "git", url = "git@example.org:team/tool.git", resolved_reference = "abc"}},
  {name = "color", version = "1"}, {name = "sphinx", version = "1"},
  {name = "reports", version = "1"}, {name = "pytest", version = "8"},
]
"""


def test_poetry_lock_selects_main_dependencies_for_target(tmp_path: Path) -> None:
    write(tmp_path, {"pyproject.toml": POETRY_PROJECT})
    (found,) = read_poetry_lock(tomllib.loads(POETRY_LOCK), tmp_path, TARGET, extras=())
    tool = "tool @ git+ssh://git@example.org/team/tool.git"
    assert sorted(found.lines) == ["loop==1.0", "numbers==1.5", f"{tool}@abc", "web-server==2.1"]
    assert found.hashes == {"loop": ["sha256:00"]}
    assert read_poetry_project(tmp_path, TARGET, extras=()).lines == ["web-server[fast]<3,>=2.0", f"{tool}@main"]


def test_stale_poetry_lock_is_rejected(tmp_path: Path) -> None:
    write(tmp_path, {"pyproject.toml": '[project]\ndependencies = ["web-server>=3", "added"]\n'})
    with pytest.raises(InvalidArgument, match=r"requires web-server >=3.*requires added,.*poetry lock"):
        read_poetry_lock(tomllib.loads(POETRY_LOCK), tmp_path, TARGET, extras=())


def test_pipenv_lock_is_read_and_rejected_when_stale(tmp_path: Path) -> None:
    lock = {
        "_meta": {"requires": {"python_version": "3.11"}, "sources": [{"url": "https://pypi.python.org/simple"}]},
        "default": {
            "flask": {"version": "==3.0", "extras": ["async"], "markers": "os_name == 'posix'"},
            "tool": {"git": "https://example.org/tool.git", "ref": "abc"},
            "own": {"path": ".", "editable": True},
        },
        "develop": {"pytest": {"version": "==8.0"}},
    }
    file = write(tmp_path, {"Pipfile.lock": json.dumps(lock), "Pipfile": '[packages]\nFlask = "*"\n'}) / "Pipfile.lock"
    (found,) = read_pipenv_requirements(file)
    assert found.lines == ["flask[async]==3.0 ; (os_name == 'posix')", "tool @ git+https://example.org/tool.git@abc"]
    assert (found.options, found.directories) == ([], [(tmp_path, "")])
    assert read_pipenv_python_version(file) == "3.11"
    write(tmp_path, {"Pipfile": '[packages]\nflask = ">=3.1"\nadded = "*"\n'})
    with pytest.raises(InvalidArgument, match=r"requires flask>=3\.1.*requires added,.*pipenv lock"):
        read_pipenv_requirements(file)
    assert read_pipenv_requirements(tmp_path / "Pipfile")[0].lines == ["flask>=3.1", "added"]


def test_most_specific_compatible_wheel_is_selected() -> None:
    usable = ["cp311-cp311-manylinux2014_x86_64", "cp38-abi3-manylinux_2_28_x86_64", "py2.py3-none-any"]
    others = ["cp312-cp312-manylinux2014_x86_64", "cp311-cp311-manylinux_2_34_x86_64", "py3-none-musllinux_1_2_x86_64"]
    for index, expected in enumerate([*usable, None]):
        wheels = tuple(PackageFile(f"https://example.org/a-1-{tag}.whl") for tag in (*others, *usable[index:][::-1]))
        found = select_wheel(Package(name="a", wheels=wheels), TARGET)
        assert (found and found.filename) == (expected and f"a-1-{expected}.whl")
