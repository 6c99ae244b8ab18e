"""Installs packages from conda-forge in the build cache, for the deploying host or for the nodes.

A selection is resolved once, and its lock is stored next to the downloaded packages. Later deployments therefore need no
network, and produce the same layers, until one of them updates the lock.
"""

from __future__ import annotations

import asyncio
import platform
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from ssl import SSLError
from typing import Any, Final, NamedTuple
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import msgspec

from swarmbus.kit.errors import FailedPrecondition, NotFound, Unavailable
from swarmbus.kit.runtime.json_files import read_json_or_none
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory
from swarmbus.operations.packages.conda_archives import unpack_package
from swarmbus.operations.packages.downloads import (
    CHANNEL,
    create_tls_context,
    download_packages,
    get_channel_url,
    get_package_cache,
    get_package_path,
)
from swarmbus.operations.packages.locks import LockedRuntime
from swarmbus.operations.packages.runtime_request import RuntimeRequest, build_update_error
from swarmbus.operations.packages.solver import resolve_packages

CONNECT_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.2
_LAYOUT: Final = 1
"""Change this whenever a code change makes the same packages produce other files."""


class CondaRecipe(NamedTuple):
    """Describes how packages become a runtime."""

    title: str
    packages: tuple[str, ...]
    """The names of the packages. The first one determines the runtime's version."""
    files: str
    """A regular expression for the paths to unpack."""
    finish: Callable[[Path], None] = lambda _: None


class CondaRuntime(NamedTuple):
    prefix: Path
    version: str


def get_host_platform() -> str:
    """Return the deploying host's platform. On Linux, that is its architecture, as for a node."""
    if platform.system() == "Darwin":
        return "osx-arm64" if platform.machine() == "arm64" else "osx-64"
    return platform.machine()


class CondaSelection(NamedTuple):
    """The acceptable versions of a runtime for a platform."""

    recipe: CondaRecipe
    versions: Sequence[str]
    """Ranges in conda's syntax, in order of preference."""
    platform: str

    def find(self, request: RuntimeRequest) -> CondaRuntime | None:
        """Return the runtime if an earlier deployment installed it."""
        lock = read_json_or_none(self._lock_path, LockedRuntime)
        if lock is None or not (request.cache / "conda" / self._compute_key(lock)).exists():
            return None
        return self.install(request)

    def install_as_fallback(self, request: RuntimeRequest, cause: str) -> CondaRuntime:
        """Install the runtime because its usual download failed, and report that. Raises Unavailable with both causes."""
        try:
            runtime = self.install(request)
        except Unavailable as error:
            raise Unavailable(f"{cause}; {CHANNEL} also failed: {error}") from None
        target = "" if self.platform == get_host_platform() else f" for {self.platform}"
        name = f"{self.recipe.title} {runtime.version}{target}"
        request.report(f"using {name} from {CHANNEL}, because the usual download failed: {cause}")
        return runtime

    def update(self, request: RuntimeRequest, series: str) -> None:
        """If the request is for an update, lock the newest packages of a series such as ``3.12``.

        Does nothing without an earlier lock. Raises FailedPrecondition, and then leaves that lock unchanged.
        """
        if not request.updates_runtimes or (stored := read_json_or_none(self._lock_path, LockedRuntime)) is None:
            return
        limits = f"{series}.*,>={stored.version}"
        versions = ["|".join(f"{part},{limits}" for part in each.split("|")) for each in self.versions]
        try:
            lock = self._replace(versions=versions)._resolve(request)
            self._unpack(request, lock)
            self._lock_path.write_bytes(msgspec.json.encode(lock))
        except (FailedPrecondition, Unavailable, OSError) as error:
            raise build_update_error(f"{self.recipe.title} {stored.version}", error) from None

    def install(self, request: RuntimeRequest) -> CondaRuntime:
        """Return the runtime, installing it if necessary. Raises Unavailable."""
        stored = read_json_or_none(self._lock_path, LockedRuntime)
        try:
            lock = stored or self._resolve(request)
            prefix = self._unpack(request, lock)
        except (FailedPrecondition, OSError) as error:
            if request.canceled.is_set():
                raise
            if stored and not all(get_package_path(each).exists() for each in stored.packages):
                with suppress(OSError):  # The channel may no longer have these files, so resolve again next time.
                    self._lock_path.unlink()
            raise Unavailable(str(error)) from None
        if stored is None:
            with suppress(OSError):  # The cache may be read-only.
                self._lock_path.parent.mkdir(parents=True, exist_ok=True)
                self._lock_path.write_bytes(msgspec.json.encode(lock))
        return CondaRuntime(prefix, lock.version)

    def _unpack(self, request: RuntimeRequest, lock: LockedRuntime) -> Path:
        def fill(prefix: Path) -> None:
            title = f"{self.recipe.title} {lock.version}"
            run_until_canceled(request, download_packages(lock.packages, title, request.report))
            for package in lock.packages:
                unpack_package(get_package_path(package), prefix, self.recipe.files)
            self.recipe.finish(prefix)

        return get_or_build_directory(request.cache / "conda", self._compute_key(lock), request.clock, fill)

    @property
    def _lock_path(self) -> Path:
        key = compute_cache_key(self.recipe.packages, self.versions, self.platform)
        return get_package_cache() / "locks" / f"{self.recipe.packages[0]}-{key}.json"

    def _compute_key(self, lock: LockedRuntime) -> str:
        return compute_cache_key(_LAYOUT, self.recipe.files, [each.sha256 for each in lock.packages])

    def _resolve(self, request: RuntimeRequest) -> LockedRuntime:
        main, *others = self.recipe.packages
        for version in self.versions:
            check_channel()
            with suppress(NotFound):
                specs = (f"{main} {version}", *others)
                return run_until_canceled(request, resolve_packages(specs, self.platform)).to_runtime(main)
        raise FailedPrecondition(f"no matching version of {self.recipe.title} is available for {self.platform}")


def check_channel() -> None:
    """Raise FailedPrecondition if the channel doesn't respond, because the solver would retry for minutes."""
    channel = get_channel_url()
    if channel.startswith("file:"):
        return
    try:
        request = Request(f"{channel}/noarch/repodata.json.zst", method="HEAD")  # noqa: S310
        urlopen(request, timeout=CONNECT_TIMEOUT_S, context=create_tls_context()).close()  # noqa: S310
    except HTTPError as error:
        error.close()
    except (OSError, HTTPException, ValueError) as error:
        if not isinstance(reason := getattr(error, "reason", error), SSLError):  # The solver has other CA certificates.
            raise FailedPrecondition(f"cannot connect to {channel}: {reason}") from None


def run_until_canceled[Result](request: RuntimeRequest, work: Coroutine[Any, Any, Result]) -> Result:
    async def wait() -> Result:
        task = asyncio.create_task(work, name="packages")  # noqa: TID251 - asyncio.run cancels and awaits it
        while not (await asyncio.wait([task], timeout=_POLL_INTERVAL_S))[0]:
            if request.canceled.is_set():
                raise FailedPrecondition("the deployment was interrupted")
        return task.result()

    return asyncio.run(wait())
