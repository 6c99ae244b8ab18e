"""Tests how a host installs a .deb from ``swarmctl node upgrade``, and as which user, with a real dpkg in a private
root.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from swarmbus.operations.upgrade import remote_upgrade
from tests.support.nodes.swarm import clean_environment

MISSING = "" if os.geteuid() == 0 and shutil.which("dpkg") else "needs root and dpkg"
pytestmark = [pytest.mark.skipif(MISSING != "", reason=MISSING)]
INSTALL = """
import sys
from pathlib import Path
from swarmbus.operations.upgrade import remote_upgrade

home = Path(sys.argv[1])
remote_upgrade.install_package(home, remote_upgrade.sibling_path(home, "old"), {"release": sys.argv[2]})
"""
CHANGE = """
import os, sys
from pathlib import Path
from swarmbus.operations.upgrade import remote_upgrade

home = Path(sys.argv[1])
remote_upgrade.as_owner(home, lambda: Path(home, "who").write_text(str(os.geteuid())))
"""
UNPRIVILEGED_UID = 65534
POSTINST = Path(__file__).parents[3] / "packaging/debian/postinst"


class PackagedHost:
    """A host with an older release installed in ``install_dir``."""

    def __init__(self, directory: Path) -> None:
        self.root, self._built = directory / "root", directory / "built"
        self.install_dir = self.root / "opt" / "swarmbus"
        (self.root / "var/lib/dpkg/updates").mkdir(parents=True)
        (self.root / "var/lib/dpkg/info").mkdir()
        (self.root / "var/lib/dpkg/status").touch()
        self.fill(self.install_dir, "older")

    @staticmethod
    def fill(install_dir: Path, text: str, python: str = "python3.11") -> Path:
        package = install_dir / "lib" / python / "site-packages" / "swarmbus"
        package.mkdir(parents=True)
        (package / "public.py").write_text(text)
        return package

    @property
    def installed_release(self) -> str:
        """Return the installed release."""
        return (self.install_dir / "lib/python3.11/site-packages/swarmbus/public.py").read_text()

    def install_package(self, *, python: str = "python3.11", needs: str = "", release: str = "") -> str:
        """Install a package with a newer release. Returns the error output, which is empty on success."""
        package = self.fill(self._built / "opt" / "swarmbus", "newer", python)
        (self._built / "DEBIAN").mkdir()
        control = (
            "Package: swarmbus\nVersion: 2\nArchitecture: all\nMaintainer: n <n@localhost>\nDescription: swarmbus\n"
        )
        (self._built / "DEBIAN" / "control").write_text(control + (f"Depends: {needs}\n" if needs else ""))
        file = self._built.with_suffix(".deb")
        subprocess.run(["dpkg-deb", "--build", self._built, file], check=True, capture_output=True)
        done = subprocess.run(
            [sys.executable, "-c", INSTALL, self.install_dir, release or remote_upgrade.compute_package_digest(package)],
            input=file.read_bytes(), env={**clean_environment(), "DPKG_ROOT": str(self.root)}, capture_output=True, check=False,
        )  # fmt: skip
        assert bool(done.returncode) == bool(done.stderr)
        return done.stderr.decode()


@pytest.fixture
def machine(tmp_path: Path) -> PackagedHost:
    return PackagedHost(tmp_path)


def test_deb_package_of_requested_release_is_installed(machine: PackagedHost) -> None:
    assert machine.install_package() == ""
    assert machine.installed_release == "newer"


def test_package_of_different_release_is_rejected(machine: PackagedHost) -> None:
    assert "the package contains a different version than the host" in machine.install_package(
        release="that of this machine"
    )
    assert machine.installed_release == "older"


def test_package_for_different_python_is_rejected(machine: PackagedHost) -> None:
    assert "the package is built for python3.13" in machine.install_package(python="python3.13")
    assert machine.installed_release == "older"


def test_previous_release_is_kept_when_new_package_has_missing_dependency(machine: PackagedHost) -> None:
    """dpkg reports the missing dependency after replacing the files, so the node wouldn't start after the next boot."""
    assert "swarmbus depends on restic; however: Package restic is not installed." in machine.install_package(
        needs="restic"
    )
    assert machine.installed_release == "older"
    assert [path.name for path in machine.install_dir.parent.iterdir()] == ["swarmbus"]


def test_previous_release_is_kept_when_new_package_loses_a_driver(machine: PackagedHost, tmp_path: Path) -> None:
    for root, output in ((machine.root, "driver mine"), (tmp_path / "built", "")):
        (python := root / "opt/swarmbus/bin/python3").parent.mkdir(parents=True)
        python.write_text(f"#!/bin/sh\necho {output}\n")
        python.chmod(0o755)
    assert "the driver mine does not load" in machine.install_package()
    assert machine.installed_release == "older"


@pytest.fixture
def unpacked(tmp_path: Path) -> Path:
    """An installation that dpkg has just moved from Python 3.11 to 3.15."""
    home = tmp_path / "swarmbus"
    for root, python in ((home / "previous", "python3.11"), (home, "python3.15")):
        for name in ("bin", f"python/lib/{python}", "python/bin", f"lib/{python}/site-packages"):
            (root / name).mkdir(parents=True)
        shutil.copy("/bin/cat", root / "python/bin" / python)
        (root / "python/bin/python3").symlink_to(python)
        (root / "bin" / python).symlink_to(f"../python/bin/{python}")
    (home / "bin/python3").symlink_to(Path(sys.executable).resolve())
    return home


def configure_package(home: Path) -> None:
    """Run the part of postinst that changes only the installation."""
    script, end, _ = POSTINST.read_text().partition("\nrm -rf previous\n")
    assert end
    subprocess.run(("sh", "-c", script.replace("/opt/swarmbus", str(home))), check=True)


@pytest.mark.ci
def test_package_moves_only_added_packages_to_new_python(unpacked: Path) -> None:
    old, new = unpacked / "previous/lib/python3.11/site-packages", unpacked / "lib/python3.15/site-packages"
    for packages, name, version in ((old, "mine", 1), (old, "backports_zstd", 1), (old, "own", 1), (new, "own", 2)):
        (about := packages / f"{name}-{version}.dist-info").mkdir()
        (about / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
        (about / "RECORD").write_text(f"{about.name}/METADATA,,\n{about.name}/RECORD,,\n{name}{version}.py,,\n")
        (packages / f"{name}{version}.py").touch()
    configure_package(unpacked)
    assert sorted(os.listdir(new)) == ["mine-1.dist-info", "mine1.py", "own-2.dist-info", "own2.py"]


@pytest.mark.ci
def test_package_keeps_python_of_process_that_started_before_rollback(unpacked: Path) -> None:
    replaced = shutil.copytree(unpacked / "previous", unpacked.with_suffix(".in-use") / "replaced", symlinks=True)
    with subprocess.Popen((replaced / "bin/python3.11",), stdin=subprocess.PIPE):
        configure_package(unpacked)
    assert (unpacked / "python/lib/python3.11").is_dir()
    configure_package(unpacked)
    assert not (unpacked / "python/lib/python3.11").exists()


@pytest.mark.ci
def test_upgrade_runs_as_owner_of_installation_when_owner_is_not_root() -> None:
    """Otherwise, anyone with access to a node's user could make root run any executable."""
    ids = remote_upgrade.run_as_user([UNPRIVILEGED_UID, UNPRIVILEGED_UID], "sh", "-c", "id -u; id -G", extra_groups=[0])
    assert ids.stdout.split() == [str(UNPRIVILEGED_UID)] * 2
    with tempfile.TemporaryDirectory() as install_dir:
        os.chown(install_dir, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
        subprocess.run([sys.executable, "-c", CHANGE, install_dir], env=clean_environment(), check=True)
        assert Path(install_dir, "who").read_text() == str(UNPRIVILEGED_UID)
