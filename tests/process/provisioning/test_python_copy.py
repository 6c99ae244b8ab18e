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

from swarmbus.operations.provision import remote_python, remote_repair
from swarmbus.operations.provision.remote_python import (
    find_python_to_copy,
    find_site_packages,
    keep_python,
    read_manifest,
    set_location,
)

pytestmark = [pytest.mark.ci, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]
PROGRAM = "import bz2, ctypes, hashlib, lzma, pyexpat, sqlite3, ssl, sys, zlib; print(sys.prefix)"
OPENSSL_DIRECTORIES = """
import _ssl, ctypes
describe = ctypes.CDLL(getattr(_ssl, "__file__", None)).OpenSSL_version
describe.restype = ctypes.c_char_p
print(*map(describe, (4, 5, 8)))  # The directories of the configuration, the engines, and the providers.
"""


def run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def venv(tmp_path: Path) -> Path:
    run("/usr/bin/python3", "-m", "venv", "--without-pip", tmp_path / "venv")
    return tmp_path / "venv"


def test_copy_runs_unprivileged_on_system_that_has_only_c_library(venv: Path, tmp_path: Path) -> None:
    subprocess.run((sys.executable, "-I", remote_python.__file__, venv, "/venv"), check=True, umask=0o077)
    loaded = re.findall(r"/\S+/(?:ld-\S+|lib[cm]\.so\S*)", run("ldd", "/usr/bin/python3"))
    run("cp", "--parents", "--dereference", *loaded, tmp_path)
    tmp_path.chmod(0o755)
    (tmp_path / "proc").mkdir()
    enter = ("unshare", f"--mount-proc={tmp_path}/proc", "chroot", "--userspec=65534:65534", tmp_path)
    assert run(*enter, "/venv/bin/python3", "-Ic", PROGRAM) == "/venv\n"


def test_copy_uses_system_openssl_and_is_refreshed_after_python_update(venv: Path) -> None:
    assert keep_python(venv) == ""
    mapped = run(venv / "python/bin/python3", "-Ic", "import ssl; print(open('/proc/self/maps').read())")
    assert re.search(r" (/usr)?/lib\S*/libssl", mapped)
    assert find_python_to_copy(venv) is None
    current = read_manifest(venv / "python")
    (venv / "python/copy.json").write_text(json.dumps(current | {"modified_at": 0}))
    assert keep_python(venv) == ""
    assert read_manifest(venv / "python")["modified_at"] == current["modified_at"]

    planted = shutil.copy("/bin/false", venv.parent)
    os.chown(planted, 65534, 65534)
    (venv / "python/copy.json").write_text(json.dumps(current | {"original": planted}))
    assert find_python_to_copy(venv) is None


def test_copy_reads_no_certificates_or_settings_from_directory_of_original(tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path)
    assert keep_python(tmp_path) == ""
    set_location(tmp_path, tmp_path)
    python = ("env", "-i", tmp_path / "bin/python3", "-Ic")
    paths = run(*python, "import ssl, zoneinfo; print(ssl.get_default_verify_paths(), zoneinfo.TZPATH)")
    version = run(*python, OPENSSL_DIRECTORIES)
    assert f"{Path(sys.base_prefix).resolve()}/" not in paths + version
    assert int(run(*python, "import ssl; print(ssl.create_default_context().cert_store_stats()['x509_ca'])")) > 0


def test_environment_keeps_its_python_when_copy_fails(venv: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    assert "cannot copy the host's Python" in keep_python(venv)
    assert run(venv / "bin/python3", "-Ic", PROGRAM) == f"{venv}\n"
    assert not list(venv.glob("python*"))


def test_repair_with_another_python_keeps_paths_of_former_one(venv: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert keep_python(venv) == ""
    (module := find_site_packages(venv) / "lazy_module.py").touch()
    monkeypatch.setattr(remote_repair, "install_dir", lambda: venv)
    remote_repair.create_replacement(staging := venv.with_name("staging"))
    set_location(staging, staging)
    assert run(staging / "bin/python3", "-V") == run(sys.executable, "-V")
    assert run(staging / "python/bin/python3", "-V") == run("/usr/bin/python3", "-V")
    assert (staging / module.relative_to(venv)).exists()
