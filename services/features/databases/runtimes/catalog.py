"""Lists the engine versions that this release can run, and derives their runtime images from their locks.

Each engine has a bundled lock, and an admin can store a newer one in the cluster. Nothing here uses the network.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.features.databases.core.extensions import TRUSTED_BY_RUNTIME
from swarmbus.features.databases.core.runtime_versions import PGVECTOR, Versions, format_tag, list_newer, parse_version
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.runtimes.requirements import has_required_tools
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.syntax.image_names import CLUSTER_IMAGES_PORT, STACK_IMAGES_PORT, encode_stack_name
from swarmbus.kit.model.workloads.runtime_images import RUNTIME_NAMESPACE, Runtime, RuntimeImage
from swarmbus.operations.packages.locks import WHEEL_SOURCE, LockedRuntime

ENGINE_VERSIONS: Final[Mapping[Engine, tuple[int, ...]]] = {Engine.POSTGRES: (18, 17, 16), Engine.VALKEY: (9,)}
"""The major versions of each engine, newest first. The first is the default."""

RuntimeChoices = Mapping[str, tuple[Engine, int]]
"""The engine and the major version of each of a task's runtimes, by the runtime's name."""
Lock = Mapping[str, LockedRuntime]
"""An engine's packages for each architecture."""
StoredLocks = Mapping[tuple[Engine, int], Lock]
"""The locks in a cluster, by the engine and its major version."""
_NO_LOCKS: Final[StoredLocks] = {}


@cache
def read_lock(engine: Engine, major_version: int) -> Lock:
    """Return an engine's bundled lock. Raises InvalidArgument for an unsupported version."""
    if major_version not in ENGINE_VERSIONS[engine]:
        hint = f"choose one of {', '.join(map(str, ENGINE_VERSIONS[engine]))}"
        raise InvalidArgument.at("version", f"is not a supported version of {engine}", str(major_version), hint=hint)
    return msgspec.json.decode(_read_file(f"{engine}-{major_version}.json"), type=dict[str, LockedRuntime])


def choose_lock(engine: Engine, major_version: int, stored: StoredLocks) -> Lock:
    """Return the lock that commands use: the stored one, except for architectures whose bundled runtime is newer."""
    bundled = read_lock(engine, major_version)
    # The programs of this release work with one version of Barman and Patroni, so a stored lock never selects those.
    wheels = [each for each in next(iter(bundled.values())).packages if each.source == WHEEL_SOURCE]
    chosen = {}
    for architecture, runtime in stored.get((engine, major_version), {}).items():
        own = bundled.get(architecture)
        if own is not None and (not has_required_tools(engine, runtime) or is_newer(engine, own, runtime)):
            chosen[architecture] = own
        else:
            conda = (each for each in runtime.packages if each.source != WHEEL_SOURCE)
            chosen[architecture] = replace(runtime, packages=(*conda, *wheels))
    return chosen or bundled


def is_newer(engine: Engine, first: LockedRuntime, second: LockedRuntime) -> bool:
    """Return whether ``first`` has a newer package and no older one. The main packages decide, if they differ.

    Dates can't decide, because a later lock may come from an outdated mirror.
    """
    ours, theirs = get_main_versions(engine, first), get_main_versions(engine, second)
    if ours == theirs:
        ours, theirs = ({each.name: each.version for each in runtime.packages} for runtime in (first, second))
    return bool(list_newer(ours, theirs)) and not list_newer(theirs, ours)


def get_main_versions(engine: Engine, *runtimes: LockedRuntime) -> Versions:
    """Return the versions of the packages that write the data. If the runtimes differ, these are the highest."""
    found = [(engine.value, each.version) for each in runtimes]
    found += [(x.name, x.version) for each in runtimes for x in each.packages if x.name == PGVECTOR]
    return dict(sorted(found, key=lambda each: (each[0] == PGVECTOR, parse_version(each[1]))))


def build_runtime_image(runtimes: RuntimeChoices, stored: StoredLocks = _NO_LOCKS) -> RuntimeImage:
    locks = {name: choose_lock(*choice, stored) for name, choice in runtimes.items()}
    return RuntimeImage(
        runtimes={
            architecture: {name: _to_runtime(lock[architecture]) for name, lock in locks.items()}
            for architecture in sorted(set.intersection(*map(set, locks.values())))
        }
    )


def name_runtime_image(runtimes: RuntimeChoices, stored: StoredLocks) -> str:
    """Return the image's name without a store or a digest, such as ``swarmbus-runtimes/valkey:9.1.0``."""
    ordered = [runtimes[name] for name in sorted(runtimes)]
    engines = "-".join(dict.fromkeys(engine.value for engine, _ in ordered))
    tags = (
        format_tag(engine, get_main_versions(engine, *choose_lock(engine, major, stored).values()))
        for engine, major in ordered
    )
    return f"{RUNTIME_NAMESPACE}/{engines}:{'-'.join(tags)}"


def resolve_runtime_image(
    runtimes: RuntimeChoices, stack: str = "", *, stored: StoredLocks = _NO_LOCKS, port: int = 0
) -> str:
    """Return the name by which nodes pull a runtime image, without uploading anything. Raises InvalidArgument.

    ``stack`` selects that stack's part of the image store. ``port`` is the store's port, if an admin has changed it.
    """
    port = port or (STACK_IMAGES_PORT if stack else CLUSTER_IMAGES_PORT)
    directory = f"{encode_stack_name(stack)}/" if stack else ""
    digest = build_runtime_image(runtimes, stored).compute_digest()
    return f"127.0.0.1:{port}/{directory}{name_runtime_image(runtimes, stored)}@{digest}"


def _to_runtime(locked: LockedRuntime) -> Runtime:
    # PostgreSQL lets an application create an extension only if the extension's own control file allows it.
    trusted = TRUSTED_BY_RUNTIME if any(each.name == "postgresql" for each in locked.packages) else ()
    appended = {f"share/extension/{name}.control": "\ntrusted = true\n" for name in trusted}
    return replace(locked.to_runtime(), appended=appended)


def _read_file(name: str) -> bytes:
    return files("swarmbus.features.databases.runtimes").joinpath(name).read_bytes()
