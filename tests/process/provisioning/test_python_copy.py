"""Tests an installation's own copy of the host's Python."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.operations.provision import remote_python
from swarmbus.operations.provision.remote_python import find_python_to_copy, keep_python, read_manifest

pytestmark = [pytest.mark.process, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]
PROGRAM = "import bz2, ctypes, hashlib, lzma, pyexpat, sqlite3, ssl, sys, zlib; print(sys.prefix)"


def run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def home(tmp_path: Path) -> Path:
    run("/usr/bin/python3", "-m", "venv", "--without-pip", tmp_path / "home")
    return tmp_path / "home"


def test_copy_runs_unprivileged_on_system_that_has_only_c_library(home: Path, tmp_path: Path) -> None:
    subprocess.run((sys.executable, "-I", remote_python.__file__, home, "/home"), check=True, umask=0o077)
    loaded = re.findall(r"/\S+/(?:ld-\S+|lib[cm]\.so\S*)", run("ldd", "/usr/bin/python3"))
    run("cp", "--parents", "--dereference", *loaded, tmp_path)
    tmp_path.chmod(0o755)
    (tmp_path / "proc").mkdir()
    enter = ("unshare", f"--mount-proc={tmp_path}/proc", "chroot", "--userspec=65534:65534", tmp_path)
    assert run(*enter, "/home/bin/python3", "-Ic", PROGRAM) == "/home\n"


def test_copy_uses_system_openssl_and_is_refreshed_after_python_update(home: Path) -> None:
    assert keep_python(home) == ""
    mapped = run(home / "python/bin/python3", "-Ic", "import ssl; print(open('/proc/self/maps').read())")
    assert re.search(r" (/usr)?/lib\S*/libssl", mapped)
    assert find_python_to_copy(home) is None
    current = read_manifest(home / "python")
    (home / "python/copy.json").write_text(json.dumps(current | {"modified_at": 0}))
    assert keep_python(home) == ""
    assert read_manifest(home / "python")["modified_at"] == current["modified_at"]

    planted = shutil.copy("/bin/false", home.parent)
    os.chown(planted, 65534, 65534)
    (home / "python/copy.json").write_text(json.dumps(current | {"original": planted}))
    assert find_python_to_copy(home) is None


def test_environment_keeps_its_python_when_copy_fails(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    assert "cannot copy the host's Python" in keep_python(home)
    assert run(home / "bin/python3", "-Ic", PROGRAM) == f"{home}\n"
    assert not list(home.glob("python*"))
