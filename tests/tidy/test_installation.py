"""Checks that the packages are complete, and that no instructions install swarmbus from a package index."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "packaging" / "swarmbus.service"


def tracked(folder: str) -> set[str]:
    """Return the names of the files in a directory, except those that Git ignores."""
    done = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", folder],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return {name for name in done.stdout.split() if (ROOT / name).is_file()}


def test_wheel_and_sdist_contain_all_runtime_files(tmp_path: Path) -> None:
    built = subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-d", tmp_path],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert built.returncode == 0, built.stderr
    sources = {name for name in tracked("services") if not name.endswith("README.md")}
    wheel = next(tmp_path.glob("*.whl"))
    with zipfile.ZipFile(wheel) as packed:
        names = set(packed.namelist())
        packed.extractall(tmp_path / "installed")
    assert {name.replace("services/", "swarmbus/", 1) for name in sources} - names == set()
    assert {Path(name).name for name in names if ".data/" in name} == {"swarmbus.service", "supervisor.1", "swarmctl.1"}
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as packed_sources:
        within = {name.partition("/")[2] for name in packed_sources.getnames()}
    assert sources - within == set()
    environment = {**os.environ, "PYTHONPATH": str(tmp_path / "installed")}
    output = subprocess.run(
        [sys.executable, "-P", "-c", "import swarmbus.cli.swarmctl as it; print(it.__file__); it.main(['--version'])"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert str(tmp_path) in output
    assert wheel.name.split("-")[1] in output


@pytest.mark.system
def test_systemd_unit_is_valid(tmp_path: Path) -> None:
    program = shutil.which("systemd-analyze")
    if program is None:
        pytest.skip("systemd-analyze is not installed")
    unit = tmp_path / UNIT.name
    unit.write_text(re.sub(r"^(ExecStart=)\S+", rf"\1{shutil.which('true')}", UNIT.read_text(), flags=re.MULTILINE))
    done = subprocess.run([program, "verify", "--man=no", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if UNIT.name in line]) == (0, [])


def test_systemd_unit_stops_node_without_killing_tasks() -> None:
    settings = dict(line.split("=", 1) for line in UNIT.read_text().splitlines() if re.match(r"\w+=", line))
    assert settings["KillMode"] == "process"
    assert settings["WantedBy"] == "multi-user.target"


def test_instructions_never_install_swarmbus_from_index() -> None:
    """The project doesn't own this name on PyPI, so anyone who registers it could run code on users' hosts."""
    matches = subprocess.run(
        [
            "git",
            "grep",
            "--untracked",
            "-hE",
            "(pip|pipx|uv tool) (install|inject|run) .*swarmbus",
            "--",
            "*.md",
            "*.py",
            "*.1",
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    ).stdout
    assert [
        line
        for line in matches.splitlines()
        if re.search(r"""["' ]swarmbus\b(?! *@)""", line) and "git grep" not in line
    ] == []


@pytest.mark.skipif(shutil.which("actionlint") is None, reason="actionlint is not installed: run `make test-deps`")
def test_github_workflow_passes_actionlint() -> None:
    workflows = sorted((ROOT / ".github" / "workflows").iterdir())
    done = subprocess.run(["actionlint", *workflows], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "")
