"""Describes the interpreter and the platform that Python packages are selected for."""

from __future__ import annotations

from typing import Any, Final

from packaging.markers import Marker, default_environment

from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.packages.uv import PLATFORMS

GLIBC_BASELINE: Final = 28
"""The minor version of the oldest glibc that nodes can have."""
_UV_GLIBC_VERSIONS: Final = range(31, 41)
"""The newer glibc versions for which uv has a platform name."""


class Target(FrozenStruct):
    """An interpreter on a platform."""

    version: tuple[int, int, int]
    architecture: str
    """The architecture of Linux nodes, or empty for the deploying host."""
    glibc: int = GLIBC_BASELINE
    implementation: str = "cpython"
    abi: str = ""
    """The interpreter's ABI tag. The default is that of a standard CPython build."""

    @property
    def full_version(self) -> str:
        return ".".join(map(str, self.version))

    @property
    def minor_version(self) -> str:
        return f"{self.version[0]}.{self.version[1]}"

    @property
    def uv_options(self) -> tuple[str, ...]:
        """The options that make uv select packages for this target."""
        options = ("--python-version", self.full_version)
        if not self.architecture:
            return options
        if self.glibc < _UV_GLIBC_VERSIONS[0] or self.architecture == "riscv64":
            return (*options, "--python-platform", PLATFORMS[self.architecture])
        glibc = min(self.glibc, _UV_GLIBC_VERSIONS[-1])
        return (*options, "--python-platform", f"{self.architecture}-manylinux_2_{glibc}")

    def satisfies(self, marker: str, extra: str = "", **variables: Any) -> bool:
        """Return whether an environment marker holds. Raises ValueError if it is invalid."""
        if not marker:
            return True
        environment: dict[str, Any] = {**default_environment(), "extra": extra, **variables}
        environment |= {
            "python_version": self.minor_version,
            "python_full_version": self.full_version,
            "implementation_version": self.full_version,
            "implementation_name": self.implementation,
            "platform_python_implementation": "PyPy" if self.implementation == "pypy" else "CPython",
        }
        if self.architecture:
            environment |= {"os_name": "posix", "sys_platform": "linux", "platform_system": "Linux"}
            environment |= {"platform_machine": self.architecture, "platform_release": "0", "platform_version": ""}
        return Marker(marker).evaluate(environment)
