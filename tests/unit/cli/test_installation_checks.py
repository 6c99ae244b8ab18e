"""Tests how the installer stages an installation, and how it detects a broken one."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmbus.operations.provision import remote_install, remote_repair


def test_installer_imports_nothing_from_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("venv", "compileall"):
        (tmp_path / f"{module}.py").write_text("open('imported', 'w').close()")
    for step in ("extract_archive", "keep_python", "find_startup_error"):
        monkeypatch.setattr(remote_install, step, lambda _: "")
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)
    monkeypatch.chdir(tmp_path)
    with remote_install.stage_installation(tmp_path / "home", remote_install.create_virtualenv):
        assert not (tmp_path / "imported").exists()


def test_script_that_archive_omits_is_not_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "bin").mkdir()
    for name in ("python3", *remote_install.PROGRAMS):
        (tmp_path / "bin" / name).symlink_to(sys.executable)
    info = tmp_path / "swarmbus-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: swarmbus\n")
    (info / "RECORD").write_text("bin/segno,,\nmodule.py,,\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(remote_repair, "has_systemd", lambda: False)
    monkeypatch.setattr(remote_repair, "find_startup_error", lambda _: "")
    assert remote_repair.find_damage(tmp_path) == f"{tmp_path}/module.py is missing"
    (tmp_path / "module.py").touch()
    assert remote_repair.find_damage(tmp_path) == ""


def test_failed_join_keeps_token_private_and_restores_guards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TOKEN", "SETTINGS", "NODE_RECORD"):
        monkeypatch.setattr(remote_install, name, tmp_path / name)
    monkeypatch.setattr(remote_install, "is_root", lambda: True)
    for name in ("systemctl", "journalctl"):
        (tmp_path / name).touch(0o755)
        (tmp_path / name).write_text(f"#!/bin/sh\n{shutil.which('stat')} -c %a {remote_install.TOKEN} >&2; exit 1")
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / remote_install.LEFT_MARKER).touch()
    before = set(tmp_path.iterdir())
    with pytest.raises(SystemExit, match=r"^600$"):
        remote_install.start_with_systemd("supervisor", tmp_path, {}, "token")
    assert set(tmp_path.iterdir()) == before


@pytest.mark.parametrize(
    ("step", "names"),
    [
        (remote_install.install, ["home.old"]),
        (remote_repair.repair, ["home.old"]),
        (remote_repair.repair, ["home", "home.old"]),
    ],
)
def test_installer_clears_previous_release_of_killed_upgrade_and_keeps_only_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: Callable[..., object], names: list[str]
) -> None:
    for name in names:
        (tmp_path / name / "lib/python3.15/site-packages/driver").mkdir(parents=True)
    for name in ("extract_archive", "keep_python", "find_startup_error", "link_executables"):
        monkeypatch.setattr(remote_install, name, lambda _: "")
    for name in ("has_systemd", "lock_installation", "link_executables"):
        monkeypatch.setattr(remote_repair, name, lambda *_: "")
    for module in (remote_install, remote_repair):
        monkeypatch.setattr(module, "install_dir", lambda: tmp_path / "home")
    step({"state_dir": str(tmp_path / "state")})
    assert sorted(each.name for each in tmp_path.iterdir()) == ["home", "home.broken"]
    assert (tmp_path / "home.broken/lib/python3.15/site-packages/driver").exists()
