"""Downloads locked packages into the user's cache, from conda-forge or its mirror, and from the Python package index.

Invariants:

- A file in the cache is named after its SHA-256 digest, and is verified each time before it is used.
- Processes can share the cache, because a file is renamed into it only when it is complete.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import ssl
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from itertools import compress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from swarmbus import VERSION
from swarmbus.client.connection import RUNS_ON_LEADER
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.text import get_last_line
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import read_chunks
from swarmbus.kit.runtime.host.system_commands import run_program
from swarmbus.kit.runtime.tls import create_client_context
from swarmbus.operations.packages.build_cache import get_cache_directory
from swarmbus.operations.packages.locks import WHEEL_SOURCE, LockedPackage, read_pip_lock

CACHE_VARIABLE: Final = "SWARMBUS_PACKAGE_CACHE"
MIRROR_VARIABLE: Final = "SWARMBUS_CONDA_MIRROR"
CHANNEL: Final = "conda-forge"
PARALLEL_DOWNLOADS: Final = 4
ATTEMPTS_MAX: Final = 3
READ_TIMEOUT_S: Final = 60.0
PIP_TIMEOUT_S: Final = 600.0
PROGRESS_INTERVAL_S: Final = 3.0
UNUSED_S: Final = 90 * 86400.0
"""A download removes the cached files that haven't been used for this long."""
MEGABYTE: Final = 1_000_000
CONDA_HINT: Final = f"to use a mirror of {CHANNEL}, set {MIRROR_VARIABLE} to its URL"
_TRUST_HINT: Final = "to trust the CA of a proxy or a mirror, set SSL_CERT_FILE to a file with its certificate"
_WHEEL_HINT: Final = "to use a mirror of the Python package index, set PIP_INDEX_URL to its URL"


def get_package_cache() -> Path:
    if RUNS_ON_LEADER.get():
        raise FailedPrecondition("the leader cannot download packages: run the command again to upload them")
    chosen = os.environ.get(CACHE_VARIABLE)
    return Path(chosen).expanduser().absolute() if chosen else get_cache_directory() / "packages"


def get_package_path(package: LockedPackage) -> Path:
    return get_package_cache() / package.sha256


def get_channel_url() -> str:
    """Return the channel's URL, without a final slash. Raises InvalidArgument."""
    if mirror := os.environ.get(MIRROR_VARIABLE):
        if not mirror.startswith(("https://", "http://", "file://")) or "@" in mirror or not mirror.isascii():
            hint = "use the URL of the directory that has linux-64 and noarch"
            raise InvalidArgument.at(MIRROR_VARIABLE, "must be an https, http, or file URL without a login", hint=hint)
        return mirror.rstrip("/")
    from rattler import Channel  # noqa: PLC0415 - it is large, and only a download needs it

    return Channel(CHANNEL).base_url.rstrip("/")


def find_fallback_certificates() -> str | None:
    """Return certifi's CA file if neither the user nor this Python has one, as with python.org's for macOS."""
    paths = ssl.get_default_verify_paths()
    is_chosen = os.environ.get(paths.openssl_cafile_env) or os.environ.get(paths.openssl_capath_env)
    if is_chosen or paths.cafile or (paths.capath and any(Path(paths.capath).glob("*.0"))):
        return None
    import certifi  # noqa: PLC0415 - only a download needs it

    return certifi.where()


def create_tls_context() -> ssl.SSLContext:
    return create_client_context(cafile=find_fallback_certificates())


async def download_packages(packages: Sequence[LockedPackage], title: str, report: Callable[[str], None]) -> None:
    """Download the packages that the cache lacks. ``report`` receives the progress. Raises a SwarmError."""
    try:
        missing = await asyncio.to_thread(_list_missing_packages, packages)
        if not missing:
            return
        wheels = [each for each in missing if each.source == WHEEL_SOURCE]
        conda = [each for each in missing if each.source != WHEEL_SOURCE]
        conda += _list_missing_packages([read_pip_lock()] if wheels else [])
        report(f"downloading {title} ({max(1, sum(each.size_bytes for each in missing) / MEGABYTE):.0f} MB)")
        get_package_cache().mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix=".half-", dir=get_package_cache()) as scratch:
            if conda:
                await _CondaDownloads(get_channel_url(), Path(scratch)).run(conda, report)
            if wheels:
                await _download_wheels(wheels, Path(scratch))
        _remove_unused_files()
    except OSError as error:
        raise FailedPrecondition(
            f"cannot store {title} in {get_package_cache()}: {error.strerror or error}",
            hint=f"to use another directory, set {CACHE_VARIABLE}",
        ) from error


class _CondaDownloads:
    """Downloads conda packages in threads."""

    def __init__(self, channel_url: str, scratch: Path) -> None:
        self._channel_url = channel_url
        self._scratch = scratch
        self._tls = create_tls_context()
        self._received_bytes: dict[str, int] = {}
        self._stopped = threading.Event()

    async def run(self, packages: Sequence[LockedPackage], report: Callable[[str], None]) -> None:
        total_bytes = sum(each.size_bytes for each in packages)
        self._received_bytes = {each.sha256: 0 for each in packages}
        threads = ThreadPoolExecutor(PARALLEL_DOWNLOADS, "packages")
        loop = asyncio.get_running_loop()
        downloads = asyncio.gather(*(loop.run_in_executor(threads, self._download, each) for each in packages))
        try:
            while not (await asyncio.wait([downloads], timeout=PROGRESS_INTERVAL_S))[0]:
                report(f"  {sum(self._received_bytes.values()) / MEGABYTE:.0f} of {total_bytes / MEGABYTE:.0f} MB")
            downloads.result()
        finally:
            self._stopped.set()
            downloads.cancel()
            threads.shutdown(wait=False, cancel_futures=True)

    def _download(self, package: LockedPackage) -> None:
        url, target = f"{self._channel_url}/{package.source}/{package.file_name}", self._scratch / package.file_name
        reason = ""
        for _ in range(ATTEMPTS_MAX):
            if self._stopped.is_set():
                return
            target.write_bytes(b"")
            if not (reason := self._fetch(url, package, target)):
                _add_to_cache(target, package, CONDA_HINT)
                return
        raise _build_download_error(url, reason, _TRUST_HINT if "CERTIFICATE_VERIFY_FAILED" in reason else CONDA_HINT)

    def _fetch(self, url: str, package: LockedPackage, target: Path) -> str:
        """Write a response to a file. Return the reason that the transfer failed, or an empty string."""
        request = Request(url, headers={"User-Agent": f"swarmbus/{VERSION}"})  # noqa: S310 - the scheme is checked
        try:
            with (
                urlopen(request, timeout=READ_TIMEOUT_S, context=self._tls) as response,  # noqa: S310
                target.open("wb") as file,
            ):
                for chunk in read_chunks(response, package.size_bytes + 1):
                    if self._stopped.is_set():
                        return "canceled"
                    file.write(chunk)
                    self._received_bytes[package.sha256] = file.tell()
                return "the response is incomplete" if file.tell() < package.size_bytes else ""
        except HTTPError as error:
            error.close()
            return f"HTTP status {error.code}"
        except (OSError, HTTPException, ValueError) as error:
            return str(getattr(error, "reason", error))


async def _download_wheels(wheels: Sequence[LockedPackage], scratch: Path) -> None:
    """Download wheels with pip, so that the user's index settings apply.

    pip itself is a locked package, because an installation from the Debian package or from ``node add`` has none.
    """
    from swarmbus.kit.runtime.conda_package import extract_package  # noqa: PLC0415 - most commands don't need zstd

    await asyncio.to_thread(extract_package, get_package_path(read_pip_lock()), scratch / "pip", str)
    command = (
        sys.executable, "-I", str(scratch / "pip" / "site-packages" / "pip"), "download", "--quiet", "--no-input",
        "--disable-pip-version-check", "--no-cache-dir", "--no-deps", "--only-binary=:all:",
        "--ignore-requires-python", "--dest", str(scratch), *(f"{each.name}=={each.version}" for each in wheels),
    )  # fmt: skip  # related arguments share a line
    names = ", ".join(each.file_name for each in wheels)
    try:
        done = await run_program(command, PIP_TIMEOUT_S)
    except TimeoutError:
        raise _build_download_error(names, "pip timed out", _WHEEL_HINT) from None
    for wheel in wheels:
        if not (scratch / wheel.file_name).is_file():
            reason = get_last_line(done.stderr) or "the index has another file for that version"
            raise _build_download_error(wheel.file_name, reason, _WHEEL_HINT)
        _add_to_cache(scratch / wheel.file_name, wheel, _WHEEL_HINT)


def _list_missing_packages(packages: Sequence[LockedPackage]) -> list[LockedPackage]:
    """Return the packages that are absent from the cache or corrupt, and mark the others as used."""

    def is_missing(package: LockedPackage) -> bool:
        path = get_package_path(package)
        if not path.is_file() or _hash_file(path) != package.sha256:
            return True
        with suppress(OSError):  # The cache may be read-only.
            os.utime(path)
        return False

    unique = {each.sha256: each for each in packages}.values()
    with ThreadPoolExecutor(os.cpu_count(), "checksums") as pool:
        return list(compress(unique, pool.map(is_missing, unique)))


def _add_to_cache(file: Path, package: LockedPackage, hint: str) -> None:
    if (found := _hash_file(file)) != package.sha256:
        reason = f"its SHA-256 digest is {found}, but the lock requires {package.sha256}"
        raise _build_download_error(package.file_name, reason, hint)
    file.chmod(0o644)
    file.replace(get_package_path(package))


def _remove_unused_files() -> None:
    for path in get_package_cache().glob("[0-9a-f]" * 64):
        with suppress(OSError):  # Another process may have removed the file.
            if path.stat().st_mtime < SystemClock().wall() - UNUSED_S:
                path.unlink()


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _build_download_error(subject: str, reason: str, hint: str) -> FailedPrecondition:
    return FailedPrecondition(f"cannot download {subject}: {reason}", hint=hint)
