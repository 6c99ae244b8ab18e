"""Defines locks, which identify the exact package files of a runtime."""

from __future__ import annotations

from importlib.resources import files
from typing import Annotated, Final

import msgspec

from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.runtime_images import Runtime, RuntimePackage

WHEEL_SOURCE: Final = "wheel"
RESTIC_PACKAGES: Final = ("restic", "openssh", "ca-certificates")
"""The conda packages of every runtime that uploads backups."""


class LockedPackage(Value):
    name: str
    version: str
    source: str
    """A subdirectory of the conda-forge channel, such as ``linux-64``, or ``WHEEL_SOURCE`` for the Python index."""
    file_name: Annotated[str, msgspec.Meta(pattern=r"\A\w[\w.+!-]*\Z")]
    sha256: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    """Like ``file_name``, this becomes a path in the user's cache, and can come from a mirror or a cluster."""
    size_bytes: int

    @property
    def digest(self) -> str:
        return f"sha256:{self.sha256}"


class LockedRuntime(Value):
    version: str
    """The full version of the main package, such as ``18.6``."""
    glibc: tuple[int, int]
    packages: tuple[LockedPackage, ...]

    def to_runtime(self) -> Runtime:
        packages = (
            RuntimePackage(file_name=x.file_name, digest=x.digest, size_bytes=x.size_bytes) for x in self.packages
        )
        return Runtime(packages=tuple(packages), glibc=self.glibc)


def read_pip_lock() -> LockedPackage:
    """Return the conda package of pip, which downloads the wheels."""
    content = files("swarmbus.operations.packages").joinpath("pip.json").read_bytes()
    return msgspec.json.decode(content, type=LockedPackage)
