"""Unpacks conda packages into a directory that works at any path.

conda's installers write the directory's path into the files. An application's runtime has another path on each node,
where a local user may own the deployer's path, and could put an OpenSSL configuration there. So files get fixed paths
that only root can create. Programs find their libraries anyway, because conda-forge links them with relative paths.
The packages that an application lists need their real path, so they get the placeholder of ``package_prefix`` instead.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
import tarfile
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.host.executable_headers import read_elf_requirements
from swarmbus.kit.runtime.package_prefix import PLACEHOLDER, relocate_file
from swarmbus.operations.packages.build_cache import walk_files
from swarmbus.operations.packages.elf_edits import strip_debug_sections

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

SHARED_LIBRARY: Final = r"lib/[^/]+\.(so[.\d]*|dylib)"
_ENTRY_POINT: Final = re.compile(r"(\w[\w.+-]*)\s*=\s*([\w.]+)\s*:\s*(\w+)([\w.]*)")
_BINARY_PREFIX: Final = b"/usr"
"""With this prefix, libraries find the host's data, such as terminal descriptions."""
_TEXT_PREFIX: Final = b"/nonexistent"
"""Text files have compiler flags, which must not select the headers of the host's own Python."""


def unpack_package(package: Path, prefix: Path, pattern: str) -> None:
    """Unpack the files whose paths match a regular expression. Raises FailedPrecondition or OSError."""
    for path, entry in _extract_files(package, prefix, lambda name: name if re.fullmatch(pattern, name) else "")[0]:
        _adapt_file(path, entry.get("prefix_placeholder") or "")


def unpack_relocatable_package(package: Path, prefix: Path, python: str) -> None:
    """Unpack a whole package for ``PLACEHOLDER``. ``python`` is a version such as ``3.13``, for noarch packages."""

    def locate(name: str) -> str:
        top, _, rest = name.partition("/")
        moved = {"site-packages": f"lib/python{python}/{name}", "python-scripts": f"bin/{rest}", "info": ""}
        return "" if "/__pycache__/" in name else moved.get(top, name)

    files, entry_points = _extract_files(package, prefix, locate)
    for path, entry in files:
        if re.fullmatch(SHARED_LIBRARY, f"{path.parent.name}/{path.name}") or path.parent.name == "bin":
            _adapt_file(path, "")
        if (old := entry.get("prefix_placeholder")) and entry.get("file_mode") == "binary":
            relocate_file(path, old, PLACEHOLDER)
        elif old:
            path.write_bytes(path.read_bytes().replace(old.encode(), PLACEHOLDER.encode()))
    for found in filter(None, map(_ENTRY_POINT.match, entry_points)):
        path = prefix / "bin" / found[1]
        path.parent.mkdir(exist_ok=True)
        path.unlink(missing_ok=True)
        path.write_text(found.expand(rf"#!{PLACEHOLDER}/bin/python\nfrom \2 import \3\nraise SystemExit(\3\4())\n"))
        path.chmod(0o755)


def _extract_files(
    package: Path, prefix: Path, locate: Callable[[str], str]
) -> tuple[list[tuple[Path, dict[str, str]]], list[str]]:
    """Extract each member for which ``locate`` returns a path. Return the files with their metadata, and entry points."""
    entries, entry_points, files, prefix = {}, list[str](), {}, prefix.resolve()
    for archive, member in _read_members(package):
        if member.name == "info/paths.json" and (file := archive.extractfile(member)) is not None:
            entries = {each["_path"]: each for each in json.load(file)["paths"]}
        if member.name == "info/link.json" and (file := archive.extractfile(member)) is not None:
            entry_points = json.load(file).get("noarch", {}).get("entry_points") or []
        if member.isdir() or not (name := locate(member.name)):
            continue
        path = prefix / name
        target = prefix / locate(member.linkname) if member.islnk() else path.parent / member.linkname
        if not all(each.resolve().is_relative_to(prefix) for each in (path.parent, path, target)):
            raise FailedPrecondition(f"cannot unpack {package}: {member.name!r} is outside the package")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        if member.issym():
            path.symlink_to(member.linkname)
        elif (file := target.open("rb") if member.islnk() else archive.extractfile(member)) is not None:
            with file, path.open("wb") as copy:
                shutil.copyfileobj(file, copy)
            path.chmod(0o755 if member.mode & 0o100 else 0o644)
            files[member.name] = path
    return [(path, entries.get(name, {})) for name, path in files.items() if not path.is_symlink()], entry_points


def remove_unused_libraries(prefix: Path) -> None:
    """Remove the Linux libraries in ``lib`` that no other file needs, and store the rest under their needed names."""
    libraries = {each.name: each.resolve() for each in prefix.glob("lib/*.so*")}
    others = (name for name in walk_files(prefix) if not re.fullmatch(SHARED_LIBRARY, name))
    pending = [prefix / name for name in others if name.startswith("bin/") or name.endswith(".so")]
    # glibc loads libgcc_s when a thread exits, and aborts the process if it is missing.
    used = {"libgcc_s.so.1"} & libraries.keys()
    while pending:
        if (path := pending.pop()).is_file():
            needed = (libraries.keys() & read_elf_requirements(path)[1]) - used
            used |= needed
            pending += [libraries[name] for name in needed]
    contents = {name: libraries[name].read_bytes() for name in used}
    for name in libraries:
        (prefix / "lib" / name).unlink()
    for name, content in contents.items():
        (prefix / "lib" / name).write_bytes(content)


def _adapt_file(path: Path, placeholder: str) -> None:
    """Replace the path at which a file was built. Binaries for macOS are signed, so they must stay unchanged."""
    content, old = bytearray(path.read_bytes()), placeholder.encode()
    if content.startswith(b"\x7fELF"):
        strip_debug_sections(content)
        if old:
            for found in re.finditer(re.escape(old) + rb"[^\0]*", bytes(content)):
                content[found.start() : found.end()] = found[0].replace(old, _BINARY_PREFIX).ljust(len(found[0]), b"\0")
        path.write_bytes(content)
    elif old and 0 not in content:
        script = re.sub(rb"\A#!%s/bin/" % re.escape(old), b"#!/usr/bin/env ", content)
        path.write_bytes(script.replace(old, _TEXT_PREFIX))


def _read_members(package: Path) -> Iterator[tuple[tarfile.TarFile, tarfile.TarInfo]]:
    """Yield the members of a package, which is a tar archive, or a ZIP file of tar archives."""
    if not zipfile.is_zipfile(package):
        with tarfile.open(package) as archive:
            yield from ((archive, each) for each in archive)
        return
    with zipfile.ZipFile(package) as outer:
        for name in (each for each in outer.namelist() if each.endswith(".tar.zst")):
            with outer.open(name) as packed, zstd.open(packed) as stream, tarfile.open(None, "r|", stream) as archive:
                yield from ((archive, each) for each in archive)
