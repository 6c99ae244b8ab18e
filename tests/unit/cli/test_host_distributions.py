"""Tests the choice of packages and of an interpreter for each distribution, and the installation of packages."""

from __future__ import annotations

import io
import socket
import tarfile
import threading
from pathlib import Path

import pytest

from swarmbus.operations.provision import remote_packages
from swarmbus.operations.provision.host_python import NodePython, parse_host_platform
from swarmbus.operations.provision.install_archive import find_platform_blocker, reset_ownership
from swarmbus.operations.provision.remote_packages import (
    find_package_manager,
    install_packages,
    parse_distributions,
    plan_engine,
    set_up_engine,
)

DEBIAN, UBUNTU = "ID=debian\n", "ID=ubuntu\nID_LIKE=debian\n"
ROCKY, ALMA = (f'ID="{name}"\nID_LIKE="rhel centos fedora"\n' for name in ("rocky", "almalinux"))
AMAZON = 'ID="amzn"\nID_LIKE="fedora"\n'


class Host:
    """Fake commands for root, which record their arguments."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def add_command(self, name: str, script: str = "") -> None:
        file = self.directory / name
        file.write_text(f'#!/bin/sh\ncd {self.directory}; echo {name} "$@" >> calls\n{script}\n')
        file.chmod(0o755)

    @property
    def calls(self) -> list[str]:
        return (self.directory / "calls").read_text().splitlines()

    def set_release(self, text: str) -> None:
        (self.directory / "os-release").write_text(text)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    replacements = {
        "find_command": lambda name: str(tmp_path / name) if (tmp_path / name).exists() else "",
        "is_root": lambda: True,
        "has_systemd": lambda: True,
        "OS_RELEASE": (tmp_path / "os-release",),
        "ENGINE_SOCKET": "docker.sock",
        "DOCKER_REPOSITORY_FILE": tmp_path / "docker-ce.repo",
    }
    for name, value in replacements.items():
        monkeypatch.setattr(remote_packages, name, value)
    return Host(tmp_path)


@pytest.mark.parametrize(
    ("release", "last_command"),
    [
        (DEBIAN, "apt-get install -y --no-remove --install-recommends docker.io"),
        (UBUNTU, "apt-get install -y --no-remove --install-recommends docker.io"),
        (AMAZON, "dnf install -y docker"),
        ("ID=fedora\n", "dnf install -y moby-engine"),
        (ROCKY, "dnf install -y docker-ce "),
        (ALMA, "dnf install -y docker-ce "),
        ('ID="ol"\nID_LIKE="fedora"\n', "dnf install -y docker-ce "),
        ('ID="opensuse-leap"\nID_LIKE="suse opensuse"\n', "zypper install -y docker"),
    ],
)
def test_engine_package_follows_distribution_when_host_has_several_package_managers(
    host: Host, release: str, last_command: str
) -> None:
    for name in ("apt-get", "dnf", "zypper"):
        host.add_command(name)
    distributions = parse_distributions(release)
    _, commands = plan_engine(find_package_manager(distributions), distributions, has_docker_repository=False)
    assert commands[-1].startswith(last_command)
    assert any("--add-repo" in each for each in commands) == ("docker-ce" in last_command)


def test_existing_docker_repository_is_kept() -> None:
    assert len(plan_engine("dnf", parse_distributions(ROCKY), has_docker_repository=True)[1]) == 1


def test_failed_engine_installation_prints_its_commands(host: Host) -> None:
    host.set_release(AMAZON)
    host.add_command("systemctl", "exit 1")
    host.add_command("dnf", "echo no mirror >&2; exit 1")
    with pytest.raises(SystemExit, match=r"no mirror\. Run `dnf install -y docker` on the host"):
        set_up_engine({})


def test_installed_engine_is_started_despite_stale_socket(host: Host) -> None:
    (host.directory / "docker.sock").touch()
    host.add_command("systemctl")
    assert "doesn't respond" in set_up_engine({})["warning"]
    assert host.calls == ["systemctl cat docker.service", "systemctl enable --now docker"]


@pytest.mark.parametrize("header", ["Server: Docker", "Libpod-Api-Version: 5.2"])
def test_running_engine_is_enabled_unless_it_is_podman(host: Host, header: str) -> None:
    host.add_command("systemctl", 'test "$1" != is-enabled')
    is_podman = "Libpod" in header

    def respond() -> None:
        for _ in range(1 if is_podman else 2):
            with server.accept()[0] as connection:
                connection.recv(100)
                connection.sendall(f"HTTP/1.0 200 OK\r\n{header}\r\n\r\nOK".encode())

    with socket.socket(socket.AF_UNIX) as server:
        server.bind("docker.sock")
        server.listen()
        threading.Thread(target=respond, daemon=True).start()
        result = set_up_engine({})
    assert "Podman" in result["warning"] if is_podman else result == {"installed": "", "is_enabled": True}


def test_engine_installation_does_not_remove_podman_docker(host: Host) -> None:
    host.set_release(ROCKY)
    host.add_command("systemctl", "exit 1")
    host.add_command("dnf")
    host.add_command("docker", 'exec /usr/bin/podman "$@"')
    with pytest.raises(SystemExit, match="`dnf remove podman-docker`"):
        set_up_engine({})
    assert host.calls == ["systemctl cat docker.service"]


def test_packages_are_installed_without_services_when_one_repository_is_broken(host: Host) -> None:
    host.set_release(UBUNTU)
    for name in ("ip", "tar", "conntrack", "systemctl"):
        host.add_command(name)
    host.add_command("apt-get", 'test "$1" = install && : > nft && : > bwrap')
    result = install_packages({})
    assert (result["installed"], result["missing"]) == (["bubblewrap", "nftables"], {})
    assert host.calls == ["apt-get update", "apt-get install -y --no-remove bubblewrap nftables"]


@pytest.mark.parametrize(
    ("release", "command"),
    [(DEBIAN, "apt-get install -y --no-remove git gcc g++ make"), (ROCKY, "dnf install -y git-core gcc gcc-c++ make")],
)
def test_build_tools_are_installed_once(host: Host, release: str, command: str) -> None:
    host.set_release(release)
    host.add_command("mke2fs")
    host.add_command(command.split(maxsplit=1)[0], ": > git; : > gcc; : > g++; : > make")
    assert not install_packages({"for_builds": True})["missing"]
    assert not install_packages({"for_builds": True})["installed"]
    assert [each for each in host.calls if " install " in each] == [command]


def test_unavailable_package_does_not_block_other_packages(host: Host) -> None:
    host.set_release(ROCKY)
    host.add_command("bwrap")
    script = 'case "$*" in *conntrack*) echo no match >&2; exit 1;; *nftables) : > nft;; *iproute) : > ip;; *) : > tar;; esac'
    host.add_command("dnf", script)
    result = install_packages({})
    assert result["installed"] == ["nftables", "iproute", "tar"]
    assert (result["missing"], result["command"]) == (
        {"conntrack": "conntrack-tools"},
        "dnf install -y conntrack-tools",
    )
    assert "no match" in result["reason"]


@pytest.mark.parametrize(
    ("described", "blocker"),
    [
        ("aarch64|glibc 2.34", ""),
        ("x86_64|glibc 2.26", "requires glibc 2.28"),
        ("x86_64|", "no packages are available"),
        ("armv7l|glibc 2.31", "no packages are available"),
    ],
)
def test_python_upload_depends_on_architecture_and_libc(described: str, blocker: str) -> None:
    found = find_platform_blocker(parse_host_platform(described))
    assert blocker in found
    assert bool(found) == bool(blocker)


def test_uploaded_files_belong_to_root_and_are_readable(tmp_path: Path) -> None:
    member = tarfile.TarInfo("swarmbus/public.py")
    member.uid, member.uname, member.mode = 1000, "ana", 0o666
    assert (reset_ownership(member).uid, member.uname, member.mode) == (0, "", 0o644)
    for name in ("bin/python3.12", "bin/pip", "lib/python3.12/os.py", "lib/python3.12/test/test_os.py"):
        (tmp_path / name).parent.mkdir(0o700, parents=True, exist_ok=True)
        (tmp_path / name).touch(0o700 if name.startswith("bin") else 0o600)
    with tarfile.open(fileobj=io.BytesIO(NodePython(tmp_path, (3, 12, 1)).build_archive())) as archive:
        modes = {each.name: each.mode for each in archive if not each.issym()}
    assert modes.pop("copy.json") == 0o644
    assert modes == {"lib": 0o755, "lib/python3.12": 0o755, "lib/python3.12/os.py": 0o644, "bin/python3.12": 0o755}
