"""Describes resolved packages, and selects the file of a package that suits an interpreter and a platform."""

from __future__ import annotations

import platform
import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from msgspec import Struct
from packaging.utils import InvalidWheelFilename, canonicalize_name, parse_wheel_filename

from packaging import tags
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.packages.python_target import Target

_RISCV_GLIBC: Final = 39
_LEGACY_PLATFORMS: Final = {17: "manylinux2014", 12: "manylinux2010", 5: "manylinux1"}


class PackageFile(Struct, frozen=True):
    """A wheel, a source archive, or a Git commit."""

    url: str
    digest: str = ""
    """The expected digest, as ``ALGORITHM:HEX``, or empty if it isn't known."""

    @property
    def local_path(self) -> Path | None:
        return Path(unquote(urlsplit(self.url).path)) if self.url.startswith("file:") else None

    @property
    def filename(self) -> str:
        return unquote(urlsplit(self.url).path.rpartition("/")[2])


class Package(FrozenStruct):
    """One version of a package, and the files from which it can be installed."""

    name: str
    version: str = ""
    wheels: tuple[PackageFile, ...] = ()
    source: PackageFile | None = None
    directory: str = ""
    """The path of the package's source directory, if it is a local project."""

    @property
    def label(self) -> str:
        return f"{self.name} {self.version}".strip()

    @property
    def refresh_flags(self) -> list[str]:
        """The option that makes uv check for newer files, if a server can replace them. Local files are hashed instead."""
        urls = (each.url for each in (*self.wheels, *filter(None, [self.source])))
        is_immutable = all(url.startswith(("https://files.pythonhosted.org/", "file:", "git+")) for url in urls)
        return [] if is_immutable else [f"--refresh-package={self.name}"]

    def format_requirement(self, file: PackageFile) -> str:
        return f"{self.name} @ {file.url}" + (f" --hash={file.digest}" if file.digest else "")


def get_host_architecture() -> str:
    """Return the architecture of the nodes that can run this host's binaries, or an empty string if there are none."""
    return platform.machine() if platform.system() == "Linux" and platform.libc_ver()[0] == "glibc" else ""


def select_wheel(package: Package, target: Target) -> PackageFile | None:
    """Return the most specific wheel of a package that works on the target."""
    ranks = _rank_tags(target)
    usable = []
    for wheel in package.wheels:
        try:
            wheel_tags = parse_wheel_filename(wheel.filename)[3]
        except InvalidWheelFilename:
            continue
        usable += [(ranks[tag], wheel) for tag in wheel_tags if tag in ranks]
    return min(usable, key=lambda each: each[0])[1] if usable else None


def list_locked_packages(lock: Mapping[str, Any], base: Path, target: Target) -> list[Package]:
    """Return the target's packages from a parsed pylock.toml, whose relative paths start at ``base``."""
    groups = frozenset(lock.get("default-groups", ()))
    return [
        _parse_package(entry, base)
        for entry in lock.get("packages", ())
        if target.satisfies(entry.get("marker", ""), extras=frozenset(), dependency_groups=groups)
    ]


def _parse_package(entry: Mapping[str, Any], base: Path) -> Package:
    def parse_file(table: Mapping[str, Any]) -> PackageFile:
        url = table.get("url") or (base / table["path"]).resolve().as_uri()
        if commit := table.get("commit-id"):
            url = f"{table.get('type', 'git')}+{re.sub(r'^git[+]|[?#].*', '', url)}@{commit}"
        if subdirectory := table.get("subdirectory"):
            url += f"#subdirectory={subdirectory}"
        digest = table.get("hashes", {}).get("sha256")
        return PackageFile(url, f"sha256:{digest}" if digest else "")

    files = [parse_file(each) for each in entry.get("wheels", ())]
    files += [parse_file(entry[key]) for key in ("sdist", "archive", "vcs") if key in entry]
    directory = entry.get("directory")
    return Package(
        name=canonicalize_name(entry["name"]),
        version=entry.get("version", ""),
        wheels=tuple(each for each in files if each.filename.endswith(".whl")),
        source=next((each for each in files if not each.filename.endswith(".whl")), None),
        directory=str((base / directory["path"] / directory.get("subdirectory", "")).resolve()) if directory else "",
    )


@cache
def _rank_tags(target: Target) -> dict[tags.Tag, int]:
    platforms = list(tags.platform_tags()) if not target.architecture else _list_linux_platforms(target)
    version = target.version[:2]
    interpreter = f"{tags.INTERPRETER_SHORT_NAMES.get(target.implementation, 'py')}{version[0]}{version[1]}"
    abis = [target.abi or interpreter]
    specific = (
        tags.cpython_tags(version, abis, platforms)
        if target.implementation == "cpython"
        else tags.generic_tags(interpreter, abis, platforms)
    )
    ordered = dict.fromkeys((*specific, *tags.compatible_tags(version, interpreter, platforms)))
    return {tag: rank for rank, tag in enumerate(ordered)}


def _list_linux_platforms(target: Target) -> list[str]:
    newest = max(target.glibc, _RISCV_GLIBC) if target.architecture == "riscv64" else target.glibc
    names = (name for each in range(newest, 4, -1) for name in (f"manylinux_2_{each}", _LEGACY_PLATFORMS.get(each)))
    return [f"{name}_{target.architecture}" for name in (*names, "linux") if name]
