"""The script that installs a new node's system packages. It is sent together with ``remote_install.py``.

Invariants: no package is removed, and no service is enabled except the container engine's. In particular, the nftables
service stays disabled, because starting or stopping it flushes the host's firewall rules.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmbus.operations.provision.remote_install import (
    CONNECT_TIMEOUT_S,
    get_last_error_line,
    handle_stdin_request,
    has_systemd,
    is_root,
    run_and_get_error,
    run_package_command,
)

ENGINE_SOCKET = "/var/run/docker.sock"
OS_RELEASE = (Path("/etc/os-release"), Path("/usr/lib/os-release"))
DOCKER_REPOSITORY_FILE = Path("/etc/yum.repos.d/docker-ce.repo")
DOCKER_REPOSITORY = "https://download.docker.com/linux/{}/docker-ce.repo"
DOCKER_PACKAGES = "docker-ce docker-ce-cli containerd.io docker-buildx-plugin"
INSTALLERS = {"apt-get": "apt-get install -y --no-remove", "dnf": "dnf install -y", "zypper": "zypper install -y"}
FAMILIES = {
    "debian": "apt-get",
    "ubuntu": "apt-get",
    "fedora": "dnf",
    "rhel": "dnf",
    "centos": "dnf",
    "suse": "zypper",
}
"""The package manager of each distribution and of those that are derived from it."""
REFRESH = "apt-get update"
START_ENGINE = "systemctl enable --now docker"
PACKAGES = {"bwrap": "bubblewrap", "nft": "nftables", "ip": "iproute2", "conntrack": "conntrack", "tar": "tar"}
"""The package of each command that a node uses, by its name in Debian."""
BUILD_PACKAGES = {"git": "git", "gcc": "gcc", "g++": "g++", "make": "make", "mke2fs": "e2fsprogs"}
"""The same for the commands that builds on the cluster and Git followers use."""
RENAMED = {
    ("dnf", "git"): "git-core",
    ("zypper", "git"): "git-core",
    ("dnf", "g++"): "gcc-c++",
    ("zypper", "g++"): "gcc-c++",
    ("dnf", "iproute2"): "iproute",
    ("dnf", "conntrack"): "conntrack-tools",
    ("zypper", "conntrack"): "conntrack-tools",
}
ROOTLESS_COMMANDS = ("bwrap", "tar")
"""The commands that a node can use without root."""


def read_distributions() -> list[str]:
    """Return the host's distribution, followed by those that it is derived from."""
    text = next((path.read_text(errors="replace") for path in OS_RELEASE if path.exists()), "")
    return parse_distributions(text)


def parse_distributions(os_release: str) -> list[str]:
    fields = dict(re.findall(r"""(?m)^(\w+)=["']?([^"'\n]*)""", os_release))
    return [*fields.get("ID", "").split(), *fields.get("ID_LIKE", "").split()]


def find_command(name: str) -> str:
    """Return the path of a command. The PATH of an ssh login may lack the directories for administrators."""
    return shutil.which(name, path=os.environ.get("PATH", os.defpath) + ":/usr/sbin:/sbin") or ""


def find_package_manager(distributions: Sequence[str]) -> str:
    """Return the distribution's own package manager, because a host can have those of other distributions too."""
    own = [FAMILIES[name] for name in distributions if name in FAMILIES]
    return next(filter(find_command, own or INSTALLERS), "")


def plan_installation(tool: str, packages: str) -> list[str]:
    """Return the commands that install packages. The package lists of a new apt host are missing or stale."""
    return [*([REFRESH] if tool == "apt-get" else []), f"{INSTALLERS[tool]} {packages}"]


def plan_engine(tool: str, distributions: Sequence[str], has_docker_repository: bool) -> tuple[str, list[str]]:
    """Return the name of the distribution's Docker package, and the commands that install it."""
    if tool == "apt-get":
        # Some providers turn off recommended packages, but containers don't start without the one for AppArmor.
        return "docker.io", plan_installation(tool, "--install-recommends docker.io")
    if tool == "zypper" or "amzn" in distributions:
        return "docker", plan_installation(tool, "docker")
    if {"rhel", "centos", "ol"}.isdisjoint(distributions):
        return "moby-engine", plan_installation(tool, "moby-engine")
    # Red Hat Enterprise Linux and its rebuilds have only Podman.
    repository = DOCKER_REPOSITORY.format("rhel" if distributions[0] == "rhel" else "centos")
    setup = [*plan_installation(tool, "dnf-plugins-core"), f"dnf config-manager --add-repo {repository}"]
    commands = [*([] if has_docker_repository else setup), *plan_installation(tool, DOCKER_PACKAGES)]
    return "docker-ce from Docker's repository", commands


def run_commands(commands: Sequence[str]) -> dict[str, str]:
    """Run commands until one fails, and return the error of each failed command.

    A failed refresh alone isn't an error, because one broken repository is enough to cause it.
    """
    errors = {}
    for command in commands:
        done = run_package_command(*command.split())
        if done.returncode:
            errors[command] = get_last_error_line(done.stderr or done.stdout)
            if command != REFRESH:
                return errors
    return {}


def format_errors(errors: dict[str, str]) -> str:
    return "; ".join(f"`{command}`: {error}" for command, error in errors.items())


def install_packages(request: dict[str, Any]) -> dict[str, Any]:
    """Install the missing commands that a node uses. Report those that are still missing, and how to install them."""
    wanted = BUILD_PACKAGES if request.get("for_builds") else PACKAGES
    missing = [name for name in wanted if (is_root() or name in ROOTLESS_COMMANDS) and not find_command(name)]
    tool = find_package_manager(read_distributions())
    packages = {name: RENAMED.get((tool, wanted[name]), wanted[name]) for name in missing}
    if not tool:
        why = "no supported package manager found"
    elif is_root():
        why = ""
    else:
        why = "only root can install packages"
    if missing and not why:
        errors = run_commands(plan_installation(tool, " ".join(packages.values())))
        why = format_errors(errors)
        if errors and len(missing) > 1 and REFRESH not in errors:  # One unavailable package fails the whole command.
            for package in packages.values():
                run_commands([f"{INSTALLERS[tool]} {package}"])
    left = {name: package for name, package in packages.items() if not find_command(name)}
    return {
        "installed": [package for name, package in packages.items() if name not in left],
        "missing": left,
        "reason": why or "the package is installed, but its command is missing",
        "command": " && ".join(plan_installation(tool, " ".join(left.values()))) if tool else "",
    }


def identify_engine() -> str:
    """Return ``docker`` or ``podman`` for the engine that responds on Docker's socket, or an empty string."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(CONNECT_TIMEOUT_S)
        connection.connect(ENGINE_SOCKET)
        with suppress(OSError):  # An engine that is still starting accepts the connection, but responds late.
            connection.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
            if b"libpod" in connection.recv(4096).lower():
                return "podman"
        return "docker"
    return ""


def has_podman_wrapper() -> bool:
    """Return whether ``docker`` is the script of the package podman-docker, which conflicts with Docker's packages."""
    with suppress(OSError), Path(find_command("docker")).open("rb") as file:
        start = file.read(1024)
        return start.startswith(b"#!") and b"podman" in start
    return False


def set_up_engine(request: dict[str, Any]) -> dict[str, Any]:
    """Install Docker unless it is present, and make it run now and after each boot."""
    if not is_root():
        if Path(ENGINE_SOCKET).exists():
            return {}
        sys.exit("installing a container engine requires root: connect as root, or omit --engine")
    distributions, running = read_distributions(), identify_engine()
    tool = find_package_manager(distributions)
    removal = (
        f"remove podman-docker{f' with `{tool} remove podman-docker`' if tool else ''}, and run this command again"
    )
    if running == "podman":
        return {"warning": f"{ENGINE_SOCKET} belongs to Podman, which isn't supported", "hint": removal}
    has_unit = has_systemd() and not run_and_get_error("systemctl", "cat", "docker.service")
    installed = ""
    if not running and not has_unit and not find_command("dockerd"):
        if has_podman_wrapper():
            sys.exit(f"cannot install Docker, because the package podman-docker conflicts with it: {removal}")
        installed = install_engine(tool, distributions)
        has_unit = has_systemd()
    is_started = has_unit and not (running and not run_and_get_error("systemctl", "is-enabled", "docker.service"))
    why = format_errors(run_commands([START_ENGINE])) if is_started else ""
    if identify_engine():
        return {"installed": installed, "is_enabled": is_started and not why}
    if why:
        sys.exit(f"cannot start Docker: {why}. For the reason, run `journalctl -u docker` on the host")
    return {
        "installed": installed,
        "warning": f"Docker is installed, but doesn't respond on {ENGINE_SOCKET}, so the node cannot run containers",
        "hint": "run `journalctl -u docker` on the host for the reason" if has_unit else "start dockerd on the host",
    }


def install_engine(tool: str, distributions: Sequence[str]) -> str:
    """Install Docker and return the name of its package."""
    if not tool:
        sys.exit("no supported package manager found: install Docker Engine manually, and run this command again")
    package, commands = plan_engine(tool, distributions, DOCKER_REPOSITORY_FILE.exists())
    why = format_errors(run_commands(commands))
    if why:
        sys.exit(
            f"cannot install Docker: {why}. Run `{' && '.join(commands)}` on the host for details, or omit --engine"
        )
    return package


if __name__ == "__main__":
    handle_stdin_request({"engine": set_up_engine, "packages": install_packages})
