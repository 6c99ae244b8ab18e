"""Extracts the files of a conda package in one pass. Nothing is written outside the target directory."""

from __future__ import annotations

import json
import os
import re
import sys
import zipfile
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.elf_edits import strip_debug_sections
from swarmbus.kit.runtime.tar_stream import HARD_LINK, SYMBOLIC_LINK, TarMember, read_tar_stream

_ENTRY_POINT: Final = re.compile(r"(\w[\w.+-]*)\s*=\s*([\w.]+)\s*:\s*(\w+)([\w.]*)")


class PrefixedFile(NamedTuple):
    """An extracted file that contains the path at which its package was built."""

    path: Path
    placeholder: str
    is_binary: bool


class ExtractedPackage(NamedTuple):
    prefixed: list[PrefixedFile]
    entry_points: list[str]
    is_complete: bool
    """Whether the package has a list of its files, and every file in that list."""


def extract_package(
    package: Path, prefix: Path, locate: Callable[[str], str], should_strip: Callable[[str], bool] = lambda _: True
) -> ExtractedPackage:
    """Extract each member for which ``locate`` returns a path. Raises FailedPrecondition, OSError, or ValueError.

    ``should_strip`` selects the paths whose debugging information is left out.
    """
    top = os.path.realpath(prefix)

    def resolve(path: str) -> str:
        real = os.path.realpath(os.path.join(top, path))
        # After a loop of links, realpath leaves the rest of a path unresolved.
        if not f"{real}/".startswith(f"{top}/") or os.path.realpath(real) != real:
            raise FailedPrecondition(f"cannot unpack {package}: {member.name!r} is outside the package")
        return real

    @cache  # The result has no links, and a later member can't replace a directory.
    def ensure_directory(path: str) -> str:
        os.makedirs(real := resolve(path), exist_ok=True)
        return real

    entries, entry_points, files, names = None, list[str](), {}, set()
    for member in _read_members(package):
        names.add(member.name)
        if member.name == "info/paths.json":
            entries = [x for x in json.loads(b"".join(member.chunks))["paths"] if x.get("path_type") != "directory"]
        elif member.name == "info/link.json":
            entry_points = json.loads(b"".join(member.chunks)).get("noarch", {}).get("entry_points") or []
        elif name := locate(member.name):
            parent = ensure_directory(os.path.dirname(name))
            with suppress(FileNotFoundError):
                os.unlink(path := f"{parent}/{os.path.basename(name)}")
            if member.kind == SYMBOLIC_LINK:
                resolve(os.path.join(parent, member.link))
                os.symlink(member.link, path)
                continue
            chunks = member.chunks
            if member.kind == HARD_LINK:
                chunks = iter([Path(resolve(locate(member.link))).read_bytes()])
            _write_file(chunks, member, path, strips=should_strip(name))
            files[member.name] = path
    prefixed = [
        PrefixedFile(Path(found), each["prefix_placeholder"], each.get("file_mode") == "binary")
        for each in entries or ()
        if each.get("prefix_placeholder") and (found := files.get(each["_path"])) and not os.path.islink(found)
    ]
    return ExtractedPackage(prefixed, entry_points, entries is not None and names >= {x["_path"] for x in entries})


def locate_member(name: str, python: str) -> str:
    """Return a member's path in an installation, or an empty string. ``python`` is a version such as ``3.13``."""
    top, _, rest = name.partition("/")
    return {"site-packages": f"lib/python{python}/{name}", "python-scripts": f"bin/{rest}", "info": ""}.get(top, name)


def write_entry_points(entry_points: list[str], prefix: Path, final_prefix: str) -> None:
    for found in filter(None, map(_ENTRY_POINT.match, entry_points)):
        path = prefix / "bin" / found[1]
        path.parent.mkdir(exist_ok=True)
        if not path.parent.resolve(strict=True).is_relative_to(prefix.resolve()):
            raise FailedPrecondition(f"cannot create the command {found[1]!r}: 'bin' is outside the package")
        path.unlink(missing_ok=True)
        code = found.expand(r"from \2 import \3\nraise SystemExit(\3\4())\n")
        path.write_text(f"#!{final_prefix}/bin/python\n{code}")
        path.chmod(0o755)


def replace_in_c_strings(content: bytes, old: bytes, new: bytes) -> bytes:
    """Replace a path, and pad each changed string with null bytes, so that no offset changes."""
    if len(new) > len(old):
        raise FailedPrecondition(
            f"the path {os.fsdecode(new)} is longer than the {len(old)} bytes that a package allows"
        )
    return re.sub(re.escape(old) + rb"[^\0]*", lambda x: x[0].replace(old, new).ljust(len(x[0]), b"\0"), content)


def _write_file(chunks: Iterator[bytes], member: TarMember, path: str, *, strips: bool) -> None:
    content = bytearray(next(chunks, b""))
    if strips and content.startswith(b"\x7fELF"):
        for chunk in chunks:
            content += chunk
        strip_debug_sections(content)
    with open(path, "xb") as copy:
        copy.write(content)
        copy.writelines(chunks)
        os.fchmod(copy.fileno(), 0o755 if member.mode & 0o100 else 0o644)
    if path.endswith(".py"):  # The package's bytecode is valid only for a source file with this time.
        os.utime(path, (member.mtime, member.mtime))


def _read_members(package: Path) -> Iterator[TarMember]:
    """Yield the members of a package, which is a tar archive, or a ZIP file of tar archives."""
    if not zipfile.is_zipfile(package):
        try:
            import bz2  # noqa: PLC0415 - some builds of Python lack it, and only old packages need it
        except ImportError:
            raise FailedPrecondition(f"cannot unpack {package}: {sys.executable} lacks the module bz2") from None
        with bz2.open(package) as archive:
            yield from read_tar_stream(archive.read)
        return
    with zipfile.ZipFile(package) as outer:
        for name in (each for each in outer.namelist() if each.endswith(".tar.zst")):
            with outer.open(name) as packed, zstd.open(packed) as stream:
                yield from read_tar_stream(stream.read)
