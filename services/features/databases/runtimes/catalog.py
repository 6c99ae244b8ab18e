"""Lists the engine versions that this release can run, and derives their runtime images from the lock files.

The results depend only on the lock files, which are part of swarmbus. Nothing here uses the network or the cluster.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from typing import Final

import msgspec

from swarmbus.features.databases.core.extensions import TRUSTED_BY_RUNTIME
from swarmbus.features.databases.records import Engine
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.syntax.image_names import CLUSTER_IMAGES_PORT, STACK_IMAGES_PORT, encode_stack_name
from swarmbus.kit.model.workloads.runtime_images import RUNTIME_NAMESPACE, Runtime, RuntimeImage, RuntimePackage
from swarmbus.operations.packages.locks import LockedRuntime

ENGINE_VERSIONS: Final[Mapping[Engine, tuple[int, ...]]] = {Engine.POSTGRES: (18, 17, 16), Engine.VALKEY: (9,)}
"""The major versions of each engine, newest first. The first is the default."""

RuntimeChoices = Mapping[str, tuple[Engine, int]]
"""The engine and the major version of each of a task's runtimes, by the runtime's name."""


@cache
def read_lock(engine: Engine, major_version: int) -> Mapping[str, LockedRuntime]:
    """Return an engine's packages for each architecture. Raises InvalidArgument for an unsupported version."""
    if major_version not in ENGINE_VERSIONS[engine]:
        hint = f"choose one of {', '.join(map(str, ENGINE_VERSIONS[engine]))}"
        raise InvalidArgument.at("version", f"is not a supported version of {engine}", str(major_version), hint=hint)
    return msgspec.json.decode(_read_file(f"{engine}-{major_version}.json"), type=dict[str, LockedRuntime])


def build_runtime_image(runtimes: RuntimeChoices) -> RuntimeImage:
    architectures = sorted(set.intersection(*(set(read_lock(*choice)) for choice in runtimes.values())))
    return RuntimeImage(
        runtimes={
            architecture: {name: _to_runtime(read_lock(*choice)[architecture]) for name, choice in runtimes.items()}
            for architecture in architectures
        }
    )


def name_runtime_image(runtimes: RuntimeChoices) -> str:
    """Return the image's name without a store or a digest, such as ``swarmbus-runtimes/postgres:18.6``."""
    ordered = [runtimes[name] for name in sorted(runtimes)]
    engines = "-".join(dict.fromkeys(engine.value for engine, _ in ordered))
    versions = "-".join(next(iter(read_lock(*choice).values())).version for choice in ordered)
    return f"{RUNTIME_NAMESPACE}/{engines}:{versions}"


def resolve_runtime_image(runtimes: RuntimeChoices, stack: str = "", *, port: int = 0) -> str:
    """Return the reference that ``ensure_runtime_image`` returns, without uploading anything. Raises InvalidArgument.

    ``stack`` selects that stack's part of the image store. ``port`` is the store's port, if an admin has changed it.
    """
    port = port or (STACK_IMAGES_PORT if stack else CLUSTER_IMAGES_PORT)
    directory = f"{encode_stack_name(stack)}/" if stack else ""
    digest = build_runtime_image(runtimes).compute_digest()
    return f"127.0.0.1:{port}/{directory}{name_runtime_image(runtimes)}@{digest}"


def _to_runtime(locked: LockedRuntime) -> Runtime:
    packages = (
        RuntimePackage(file_name=each.file_name, digest=each.digest, size_bytes=each.size_bytes)
        for each in locked.packages
    )
    # PostgreSQL lets an application create an extension only if the extension's own control file allows it.
    trusted = TRUSTED_BY_RUNTIME if any(each.name == "postgresql" for each in locked.packages) else ()
    appended = {f"share/extension/{name}.control": "\ntrusted = true\n" for name in trusted}
    return Runtime(packages=tuple(packages), glibc=locked.glibc, appended=appended)


def _read_file(name: str) -> bytes:
    return files("swarmbus.features.databases.runtimes").joinpath(name).read_bytes()
