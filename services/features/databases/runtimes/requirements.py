"""Lists the packages of each engine's runtime, and resolves them for ``db update-engines`` and ``tools/lock-runtimes``.

Invariant: a runtime has every program and library that its tasks run, apart from glibc, a shell, and coreutils.
``tests/process/databases/test_minimal_host.py`` checks that.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from swarmbus.features.databases.records import Engine
from swarmbus.kit.errors import NotFound
from swarmbus.operations.packages.locks import RESTIC_PACKAGES, LockedRuntime

PYTHON: Final = "3.13"
_SERVERS: Final = {Engine.POSTGRES: "postgresql", Engine.VALKEY: "valkey-server"}
_BARMAN: Final = ("psycopg2", "python-dateutil", "zstandard", "rsync", "file")
"""Version 0.5.0 ignores a stored lock without these. Patroni needs the first two, and zstandard supplies zstd."""
_PATRONI: Final = ("psutil", "pyyaml")
"""Its other requirements are a wheel, or are only for patronictl, which swarmbus doesn't run."""
_TOOLS: Final[Mapping[Engine, tuple[str, ...]]] = {
    Engine.POSTGRES: ("pgvector", f"python={PYTHON}", *_BARMAN, *_PATRONI, *RESTIC_PACKAGES),
    Engine.VALKEY: RESTIC_PACKAGES,
}
_NSS_WRAPPER: Final = "nss_wrapper"
"""Supplies the passwd entry that initdb and Barman require, on a node without a sandbox. Arm has no such package."""


def has_required_tools(engine: Engine, runtime: LockedRuntime) -> bool:
    return {each.partition("=")[0] for each in _TOOLS[engine]} <= {each.name for each in runtime.packages}


async def resolve_engine(engine: Engine, major_version: int, architecture: str) -> LockedRuntime:
    """Return an engine's newest conda packages. Raises NotFound if the channel lacks one, or another SwarmError."""
    from swarmbus.operations.packages.solver import resolve_packages  # noqa: PLC0415 - only one command needs it

    server = _SERVERS[engine]
    specs = (f"{server}={major_version}", *_TOOLS[engine])
    if engine is Engine.POSTGRES:
        with suppress(NotFound):
            return (await resolve_packages((*specs, _NSS_WRAPPER), architecture)).to_runtime(server)
    return (await resolve_packages(specs, architecture)).to_runtime(server)
