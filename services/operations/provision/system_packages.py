"""Installs the container engine and the other system packages of a new node, and reports the result."""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby
from typing import Final

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.firewall.forwarding import explain_blocked_forwarding
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.provision import remote_install, remote_packages
from swarmbus.operations.provision.remote_host import RemoteHost

_CONSEQUENCES: Final = {
    "bwrap": "a root node rejects native processes, and any other node doesn't isolate them",
    "nft": "ports of native processes are open to other hosts, and overlay networks are unavailable",
    "ip": "overlay networks are unavailable",
    "conntrack": "connections to a lost task on an overlay network are not reset",
    "tar": "`swarmctl cp` doesn't work for native processes",
    "mke2fs": "the node cannot run builds",
    "git": "the node cannot follow a Git branch, or build with packages from Git",
    **dict.fromkeys(("gcc", "g++", "make"), "builds on the node cannot compile native modules"),
}


class EngineResult(FrozenStruct):
    """The result of ``remote_packages.set_up_engine``."""

    installed: str = ""
    is_enabled: bool = False
    """Whether this step has enabled the engine's service."""
    warning: str = ""
    hint: str = ""


class PackagesResult(FrozenStruct):
    """The result of ``remote_packages.install_packages``."""

    installed: list[str]
    missing: dict[str, str]
    """The package of each command that is still missing."""
    reason: str
    command: str
    """The command that installs the missing packages, or empty if the package manager is unknown."""


class SandboxResult(FrozenStruct):
    """The result of ``remote_install.set_up_sandbox``."""

    profile: str
    problem: str
    firewall: list[str]


def prepare_system(host: RemoteHost, report: Callable[[str], None]) -> bool:
    """Install what tasks need, and warn about what still restricts them. Return whether the node needs a restart."""
    packages, found = install_packages(host, report), host.run_step("sandbox", SandboxResult)
    report_sandbox(found.profile, "" if "bwrap" in packages.missing else found.problem, report)
    for problem, remedy in map(explain_blocked_forwarding, HOST_FIREWALL.decode(found.firewall).blocking_chains):
        report(f"warning: {problem}")
        report(f"  hint: as root on the host, run: {remedy}")
    install_build_tools(host, report)
    return bool(packages.installed or (found.profile and not found.problem))


def report_sandbox(profile: str, problem: str, report: Callable[[str], None]) -> None:
    """Report the result of ``install_sandbox_profile``, and the output of ``SANDBOX_CHECK``."""
    if profile:
        report(profile)
    for label, line in zip(("warning", "  hint"), problem.splitlines(), strict=False):
        report(f"{label}: {line}")


def set_up_engine(host: RemoteHost, report: Callable[[str], None]) -> None:
    """Install and start Docker. Raises Unavailable or FailedPrecondition."""
    result = host.with_script(remote_install, remote_packages).run_step("engine", EngineResult)
    if result.installed:
        report(f"installed the container engine {result.installed}")
    elif result.is_enabled:
        report("enabled the container engine, which was already installed")
    if result.warning:
        report(f"warning: {result.warning}")
        report(f"  hint: {result.hint}")


def install_build_tools(host: RemoteHost, report: Callable[[str], None]) -> None:
    """Install Git and a compiler, which a running node uses without a restart. Every failure is a warning."""
    try:
        install_packages(host, report, for_builds=True)
    except SwarmError as error:
        report(f"warning: cannot install Git and a compiler: {error}")


def install_packages(host: RemoteHost, report: Callable[[str], None], *, for_builds: bool = False) -> PackagesResult:
    """Install the packages that a node uses. A failure is a warning, because the node also runs without them."""
    result = host.with_script(remote_install, remote_packages).run_step(
        "packages", PackagesResult, for_builds=for_builds
    )
    if result.installed:
        report(f"installed {', '.join(result.installed)}")
    if result.missing:
        report(f"warning: cannot install {', '.join(result.missing.values())}: {result.reason}")
        for consequence, commands in groupby(result.missing, _CONSEQUENCES.get):
            report(f"  without {', '.join(result.missing[each] for each in commands)}, {consequence}")
        remedy = f"run `{result.command}` as root" if result.command else "install the packages"
        report(f"  hint: {remedy} on the host{'' if for_builds else ', and restart the node'}")
    return result
