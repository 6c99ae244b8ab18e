"""Finds the Node.js of this host, and downloads official Node.js releases into the build cache."""

from __future__ import annotations

import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from http.client import HTTPException
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final, NamedTuple
from urllib.request import urlopen

import msgspec

from swarmbus.features.applications.builders.binaries import find_system_requirements
from swarmbus.features.applications.builders.library_paths import add_library_path
from swarmbus.features.applications.builders.node.version_ranges import Version, format_version, parse_version
from swarmbus.features.applications.builders.runtime_libraries import SUPPLIED_LIBRARIES
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.runtime.files import READ_BYTES
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory
from swarmbus.operations.packages.downloads import create_tls_context

MIRROR_VARIABLE: Final = "NODEJS_ORG_MIRROR"
DEFAULT_MIRROR: Final = "https://nodejs.org/dist"
TIMEOUT_S: Final = 20.0
"""The time limit for running ``node`` to identify it, and for each read of a download."""
DOWNLOAD_BYTES_MAX: Final = 256 << 20
_ARCHITECTURES: Final = {"x86_64": "x64", "aarch64": "arm64"}
_NPM: Final = "lib/node_modules/npm"
_LAYOUT: Final = 1
"""Change this whenever a code change makes the same installation produce another runtime."""
_DESCRIBE: Final = (
    "JSON.stringify([process.execPath, process.version, process.release.lts || '', Object.keys(process.config.variables)"
    ".some(name => name.startsWith('node_shared') && String(process.config.variables[name]) === 'true')])"
)
ReleaseFilter = Callable[[Version, str], bool]
"""Returns whether a release is acceptable, given its version and its LTS code name, which can be empty."""


class NodeInstallation(NamedTuple):
    """A directory with ``bin/node``."""

    prefix: Path
    executable: Path
    version: Version
    portable_architecture: str = ""
    """The architecture of the Linux nodes that can run a copy of it. Empty if it needs this host's libraries."""
    lts_name: str = ""
    wanted: str = ""
    """The range or alias of the versions that the application accepts."""
    is_from_conda: bool = False

    @property
    def npm_directory(self) -> Path | None:
        """The npm package that belongs to this installation, or else the one on the PATH."""
        if (self.prefix / _NPM).is_dir():
            return self.prefix / _NPM
        script = Path(os.path.realpath(shutil.which("npm") or os.devnull))
        return script.parent.parent if script.name == "npm-cli.js" else None


class _Release(msgspec.Struct, frozen=True):
    version: str
    lts: str | bool = False


def find_local_node(directory: Path) -> NodeInstallation | None:
    """Return the Node.js that ``node`` runs in a directory, which a version manager may select."""
    try:
        output = subprocess.check_output(
            ("node", "-p", _DESCRIBE), cwd=directory, stderr=subprocess.DEVNULL, timeout=TIMEOUT_S
        )
        path, version, lts_name, uses_shared_libraries = json.loads(output)
        binary = read_binary_platform(Path(path))
        uses_shared_libraries |= bool(find_system_requirements([Path(path)], SUPPLIED_LIBRARIES)[1])
    except OSError, ValueError, subprocess.SubprocessError:
        return None
    prefix = Path(path).parent.parent
    architecture = ""
    if binary and binary.loader.startswith("/lib") and "musl" not in binary.loader and not uses_shared_libraries:
        architecture = normalize_architecture(binary.architecture) if (prefix / _NPM).is_dir() else ""
    return NodeInstallation(prefix, Path(path), parse_version(version), architecture, lts_name)


def choose_release(request: BuildRequest, is_acceptable: ReleaseFilter, *, is_update: bool = False) -> Version | None:
    """Return the newest acceptable release, preferring LTS releases, or None if there is none. Raises Unavailable.

    If the list of releases can't be fetched, a release that was downloaded earlier is used, unless ``is_update``.
    """
    try:
        releases = msgspec.json.decode(b"".join(_download_chunks("index.json")), type=list[_Release])
    except msgspec.DecodeError as error:
        raise Unavailable(f"the list of Node.js releases is invalid: {error}") from None
    except Unavailable:
        cached = (parse_version(each.name.removeprefix("node-")) for each in (request.cache / "node").glob("node-v*"))
        if not is_update and (found := [each for each in cached if is_acceptable(each, "")]):
            return max(found)
        raise
    candidates = [
        (bool(each.lts), version)
        for each in releases
        if is_acceptable(version := parse_version(each.version), each.lts if isinstance(each.lts, str) else "")
    ]
    return max(candidates)[1] if candidates else None


def download_node(request: BuildRequest, version: Version, architecture: str = "") -> NodeInstallation:
    """Return a release for Linux on an architecture, or for this host if it is empty. Raises Unavailable."""
    system = "linux" if architecture else platform.system().lower()
    architecture = architecture or normalize_architecture(platform.machine())
    release = f"v{format_version(version)}"
    name = f"node-{release}-{system}-{_ARCHITECTURES.get(architecture, architecture)}"

    def install(staging: Path) -> None:
        checksums = b"".join(_download_chunks(f"{release}/SHASUMS256.txt")).decode(errors="replace")
        expected = re.search(rf"(?m)^([0-9a-f]{{64}})\s+{re.escape(name)}\.tar\.gz$", checksums)
        if expected is None:
            raise Unavailable(f"Node.js {release} has no official build for {system} on {architecture}")
        request.report(f"downloading {name}")
        with NamedTemporaryFile() as archive:
            digest = hashlib.sha256()
            for chunk in _download_chunks(f"{release}/{name}.tar.gz"):
                digest.update(chunk)
                archive.write(chunk)
            archive.flush()
            if digest.hexdigest() != expected[1]:
                raise Unavailable(f"the download of {name} doesn't match its checksum")
            command = ("tar", "-xzof", archive.name, "-C", str(staging), "--strip-components=1")
            if (done := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
                raise Unavailable(f"cannot unpack {name}: {done.stderr.strip()}")

    prefix = get_or_build_directory(request.cache / "node", name, request.clock, install)
    return NodeInstallation(prefix, prefix / "bin/node", version, architecture if system == "linux" else "")


def link_executables(request: BuildRequest, node: NodeInstallation) -> Path:
    """Return a directory for the PATH of a build that contains only ``node``, ``npm``, and ``npx``."""
    targets = {"node": node.executable}
    if (npm := node.npm_directory) is not None:
        targets |= {name: npm / f"bin/{name}-cli.js" for name in ("npm", "npx")}

    def create_links(staging: Path) -> None:
        for name, target in targets.items():
            (staging / name).symlink_to(target)

    return get_or_build_directory(request.cache / "node", compute_cache_key(targets), request.clock, create_links)


def copy_runtime(request: BuildRequest, node: NodeInstallation) -> Path:
    """Return a directory to upload that contains the executable and npm of a portable installation."""

    def copy_files(staging: Path) -> None:
        (staging / "bin").mkdir()
        if node.is_from_conda:
            # Use a separate directory, because the application's Python can have other versions of the same libraries.
            ignored = shutil.ignore_patterns("include", "node_modules", "ossl-modules")
            shutil.copytree(node.prefix, staging / "lib/nodejs", symlinks=True, ignore=ignored)
            (staging / "bin/node").symlink_to("../lib/nodejs/bin/node")
        else:
            shutil.copyfile(node.executable, staging / "bin/node")
            (staging / "bin/node").chmod(0o755)
            add_library_path(staging / "bin/node")
        unused = shutil.ignore_patterns("*.md", "*.html", "man", "__pycache__")
        shutil.copytree(node.prefix / _NPM, staging / _NPM, symlinks=True, ignore=unused)
        for name in ("npm", "npx"):
            (staging / "bin" / name).symlink_to(f"../{_NPM}/bin/{name}-cli.js")

    key = compute_cache_key(
        _LAYOUT, node.executable, node.version, node.executable.stat().st_size, read_npm_version(node)
    )
    return get_or_build_directory(request.cache / "node", key, request.clock, copy_files)


def read_npm_version(node: NodeInstallation) -> Version:
    """Return the version of an installation's npm, or () if it has none."""
    npm = node.npm_directory
    return parse_version(json.loads((npm / "package.json").read_bytes())["version"]) if npm is not None else ()


def _download_chunks(name: str) -> Iterator[bytes]:
    """Yield the content of a file on the release server. Raises Unavailable."""
    mirror = (os.environ.get(MIRROR_VARIABLE) or DEFAULT_MIRROR).rstrip("/")
    redacted_url = f"{re.sub(r'//[^/]*@', '//', mirror)}/{name}"
    size = 0
    try:
        with urlopen(f"{mirror}/{name}", timeout=TIMEOUT_S, context=create_tls_context()) as response:  # noqa: S310 - the user chooses the mirror
            while chunk := response.read(READ_BYTES):
                if (size := size + len(chunk)) > DOWNLOAD_BYTES_MAX:
                    raise Unavailable(f"{redacted_url} is larger than {DOWNLOAD_BYTES_MAX >> 20} MiB")
                yield chunk
    except OSError as error:
        raise Unavailable(f"cannot download {redacted_url}: {getattr(error, 'reason', error)}") from None
    except (HTTPException, ValueError) as error:  # The message is omitted, because it can quote the mirror's password.
        raise Unavailable(f"cannot download {redacted_url}: {type(error).__name__}") from None
