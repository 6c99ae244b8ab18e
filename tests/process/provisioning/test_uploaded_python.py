"""Tests ``swarmctl init``, ``node upgrade``, and ``uninstall`` on hosts that have no suitable Python."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from swarmbus.operations.packages.uv import find_uv
from tests.support.hosts.ports import free_remote_api
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.third_party import language_runtimes
from tests.support.third_party.python_trees import INTERPRETER, uv_environment

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.skipif(MISSING != "" or not shutil.which("sudo"), reason=MISSING or "needs sudo"),
]
FAILING = "#!/bin/sh\nexit 1\n"
DEBIAN = '#!/bin/sh\nexec /usr/bin/python3 "$@"\n'
PRERELEASE = """#!/bin/sh
code=$3; shift 3
exec /run/python/bin/python3 -I -c "import collections, json, platform, subprocess, sys, tarfile, typing, zipfile
sys.hexversion = 0x030F00C1
sys.version_info = collections.namedtuple('version', 'major minor micro releaselevel serial')(3, 15, 0, 'candidate', 1)
$code" "$@"
"""
"""Runs ``python3 FLAGS -c CODE`` with another version number."""


def create_host(tmp_path: Path, user: str, python: str) -> SshMachine:
    """Return a host whose only Python is this script, and whose package manager fails."""
    programs = tmp_path / "programs"
    programs.mkdir()
    scripts = dict.fromkeys(("apt-get", "systemctl", *(f"python3.{minor}" for minor in range(11, 20))), FAILING)
    for name, text in (scripts | {"python3": python}).items():
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)
    return SshMachine(tmp_path / "m1", "m1", Path("/run/programs"), user=user)


def copy_programs(host: SshMachine) -> None:
    """Copy the scripts to a directory that every user can read."""
    shutil.copytree(host.directory.with_name("programs"), host.path("/run/programs"))


@pytest.mark.skipif(language_runtimes.MISSING != "", reason=language_runtimes.MISSING)
@pytest.mark.parametrize("python", [FAILING, DEBIAN], ids=["none", "debian"])
def test_sudo_user_installs_upgrades_and_uninstalls_node_on_host_without_python(tmp_path: Path, python: str) -> None:
    mirrored = language_runtimes.build_upload_environment(tmp_path)
    with create_host(tmp_path, "ana", python) as host:
        copy_programs(host)
        options = ("--hostname", "m1", "--listen-remote-api", free_remote_api())
        output = host.swarmctl("init", "m1", "--", *options, variables=mirrored)
        assert "uploaded Python 3.15." in output
        assert host.run("ls /opt") == "swarmbus\n"
        assert "uploading" not in host.swarmctl("init", "m1")
        assert host.run("find /opt -mindepth 1 ! -type l '(' ! -user root -o -perm /022 ')'") == ""
        assert "already runs this version" in host.swarmctl("node", "upgrade", "--dry-run", variables=mirrored)
        host.run("""sudo sed -i 's/"version": "[^"]*"/"version": "3.15.0"/' /opt/swarmbus/python/copy.json""")
        assert "with an uploaded Python 3.15." in host.swarmctl("node", "upgrade", variables=mirrored)
        assert "already runs this version" in host.swarmctl("node", "upgrade", "--dry-run", variables=mirrored)
        assert "/opt/swarmbus/lib/cpython-3.15." in host.run("sudo sh -c 'readlink /proc/[0-9]*/exe; true'")
        assert "broken" not in host.swarmctl("init", "m1")
        assert "Ready" in host.swarmctl("node", "ls")
        host.swarmctl("uninstall", "--destroy-cluster", "m1")
        assert host.run("ls /opt") == ""


@pytest.mark.skipif(INTERPRETER is None or not find_uv(), reason="needs uv and a relocatable interpreter")
def test_init_uploads_python_without_tar_for_user_without_root_when_python_is_prerelease(tmp_path: Path) -> None:
    uv = uv_environment(tmp_path) | {"SWARMBUS_PACKAGE_CACHE": str(tmp_path / "packages")}
    with create_host(tmp_path, "bob", PRERELEASE) as host:
        copy_programs(host)
        as_root = (host.bin / "ssh", "root@m1", "mount --bind /dev/null $(command -v tar)")
        subprocess.run(as_root, check=True)
        output = host.swarmctl("init", "m1", "--", "--listen-remote-api", free_remote_api(), variables=uv)
        assert "uploaded Python 3.15." in output
        assert "warning: cannot install tar: only root can install packages" in output
        assert "apt-get install -y --no-remove tar` as root" in output
        assert "Ready" in host.swarmctl("node", "ls")


def test_init_changes_nothing_when_host_with_old_python_is_unsuitable_or_download_fails(tmp_path: Path) -> None:
    offline = {"UV_PYTHON_INSTALL_DIR": str(tmp_path / "none"), "UV_OFFLINE": "1", "UV_CACHE_DIR": str(tmp_path / "uv")}
    offline |= dict.fromkeys(("SWARMBUS_PACKAGE_CACHE", "XDG_CACHE_HOME"), str(tmp_path / "cache"))
    offline["SWARMBUS_CONDA_MIRROR"] = "http://127.0.0.1:1"
    with create_host(tmp_path, "ana", DEBIAN) as host:
        copy_programs(host)
        taken = ("--listen-remote-api", f"127.0.0.1:{host.port}")
        assert "ports already in use" in host.swarmctl("init", "m1", "--", *taken, fails=True, variables=offline)
        output = host.swarmctl(
            "init", "m1", "--", "--listen-remote-api", free_remote_api(), fails=True, variables=offline
        )
        assert "cannot download Python" in output
        assert "alternatively, install Python 3.15 on the host" in output
        assert host.run("ls /opt") == ""
