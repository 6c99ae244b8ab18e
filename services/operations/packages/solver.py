"""Resolves package specs to the newest packages of conda-forge that run on every supported host."""

from __future__ import annotations

import json
import os
import platform
import re
import sys
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.runtime.host.system_commands import run_program
from swarmbus.operations.packages import solver_process
from swarmbus.operations.packages.build_cache import get_cache_directory
from swarmbus.operations.packages.downloads import CHANNEL, CONDA_HINT, find_fallback_certificates, get_channel_url
from swarmbus.operations.packages.locks import LockedPackage, LockedRuntime
from swarmbus.operations.packages.uv import GLIBC_MIN

SUBDIRECTORIES: Final = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
"""The channel's subdirectory for each architecture of a Linux node."""
SOLVER_TIMEOUT_S: Final = 600.0
_CHANNEL_GLIBC: Final = (2, 17)
"""The version that packages need if they don't specify one."""


class Resolution(NamedTuple):
    packages: tuple[LockedPackage, ...]
    """The packages, sorted by name."""
    glibc: tuple[int, int]
    """The oldest version of glibc that the packages work with."""
    dependencies: dict[str, list[str]] = {}
    """The names of the packages that each package needs. The keys are in the order in which they were built."""

    def list_oldest_first(self) -> list[LockedPackage]:
        """Return the installation order. An old package can have an outdated copy of a newer package's library."""
        packages = {each.name: each for each in self.packages}
        return [packages[name] for name in self.dependencies]

    def to_runtime(self, main_package: str) -> LockedRuntime:
        version = next(each.version for each in self.packages if each.name == main_package)
        return LockedRuntime(version=version, glibc=self.glibc, packages=self.packages)


async def resolve_packages(
    specs: Sequence[str], architecture: str, glibc: tuple[int, int] = GLIBC_MIN, constraints: Sequence[str] = ()
) -> Resolution:
    """Resolve specs such as ``python=3.13``, with their dependencies.

    ``architecture`` is a key of ``SUBDIRECTORIES``, or a subdirectory such as ``osx-arm64``. Raises NotFound if no
    packages satisfy the specs, and another SwarmError if the channel can't be read. ``constraints`` are specs that
    apply only to packages that are needed anyway.
    """
    subdirectory, channel = SUBDIRECTORIES.get(architecture, architecture), get_channel_url()
    if "-" not in subdirectory:
        raise NotFound(f"{CHANNEL} has no packages for the architecture {architecture}")
    request = {
        "path": sys.path,
        "channel": channel,
        "cache": str(get_cache_directory() / "repodata"),
        "specs": list(specs),
        "subdirectory": subdirectory,
        "host": _describe_host(subdirectory, glibc),
        "constraints": list(constraints),
    }
    command = (sys.executable, "-P", solver_process.__file__)
    certificates = find_fallback_certificates()
    env = {**os.environ, "SSL_CERT_FILE": certificates} if certificates else None
    try:
        done = await run_program(command, SOLVER_TIMEOUT_S, stdin=json.dumps(request).encode(), env=env)
        if done.returncode == 0:
            return _parse_records(done.stdout)
    except (OSError, msgspec.DecodeError) as error:
        reason = str(error) or "the request timed out"
    else:
        reason = done.stderr.strip() or f"the solver exited with code {done.returncode}"
        if done.returncode == solver_process.UNSOLVABLE_EXIT_CODE:
            raise NotFound(f"cannot resolve {', '.join(specs)} for {subdirectory} from {CHANNEL}: {reason}")
    raise FailedPrecondition(f"cannot read the package index of {channel}: {' '.join(reason.split())}", hint=CONDA_HINT)


def _describe_host(subdirectory: str, glibc: tuple[int, int]) -> dict[str, str]:
    """Return conda's virtual packages, each as ``VERSION[=BUILD]``. A node can have its architecture's oldest CPU."""
    if subdirectory.startswith("osx-"):
        return {"__unix": "0", "__osx": platform.mac_ver()[0] or "13.5"}
    cpu = "x86_64" if subdirectory == "linux-64" else subdirectory.removeprefix("linux-")
    return {"__unix": "0", "__linux": "4.18", "__glibc": ".".join(map(str, glibc)), "__archspec": f"1={cpu}"}


def _parse_records(text: str) -> Resolution:
    records = msgspec.json.decode(text)
    names = {record["name"]: [re.split(r"[^\w.+-]", each)[0] for each in record["depends"]] for record in records}
    needed = [re.match(r"__glibc >=(\d+)\.(\d+)", each) for record in records for each in record.pop("depends")]
    packages = sorted(msgspec.convert(records, list[LockedPackage]), key=lambda each: each.name)
    glibc = max(((int(found[1]), int(found[2])) for found in needed if found), default=_CHANNEL_GLIBC)
    return Resolution(tuple(packages), glibc, names)
