"""Unpacks conda packages into a directory that works at any path.

conda's installers write the directory's path into the files. An application's runtime has another path on each node,
where a local user may own the deployer's path, and could put an OpenSSL configuration there. So files get fixed paths
that only root can create. Programs find their libraries anyway, because conda-forge links them with relative paths.
The packages that an application lists need their real path, so they get the placeholder of ``package_prefix`` instead.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from swarmbus.kit.runtime.conda_package import extract_package, locate_member, replace_in_c_strings, write_entry_points
from swarmbus.kit.runtime.host.executable_headers import read_elf_requirements
from swarmbus.kit.runtime.package_prefix import PLACEHOLDER, relocate_file
from swarmbus.operations.packages.build_cache import walk_files

SHARED_LIBRARY: Final = r"lib/[^/]+\.(so[.\d]*|dylib)"
_BINARY_PREFIX: Final = b"/usr"
"""With this prefix, libraries find the host's data, such as terminal descriptions."""
_TEXT_PREFIX: Final = b"/nonexistent"
"""Text files have compiler flags, which must not select the headers of the host's own Python."""


def unpack_package(package: Path, prefix: Path, pattern: str) -> None:
    """Unpack the files whose paths match a regular expression. Raises FailedPrecondition or OSError."""
    for each in extract_package(package, prefix, lambda name: name if re.fullmatch(pattern, name) else "").prefixed:
        _adapt_file(each.path, each.placeholder)


def unpack_relocatable_package(package: Path, prefix: Path, python: str) -> None:
    """Unpack a whole package for ``PLACEHOLDER``. ``python`` is a version such as ``3.13``, for noarch packages."""
    extracted = extract_package(
        package,
        prefix,
        lambda name: "" if "/__pycache__/" in name else locate_member(name, python),
        lambda name: bool(re.fullmatch(rf"(.*/)?({SHARED_LIBRARY}|bin/[^/]+)", name)),
    )
    for path, old, is_binary in extracted.prefixed:
        if is_binary:
            relocate_file(path, old, PLACEHOLDER)
        else:
            path.write_bytes(path.read_bytes().replace(old.encode(), PLACEHOLDER.encode()))
    write_entry_points(extracted.entry_points, prefix, PLACEHOLDER)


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
    content, old = path.read_bytes(), placeholder.encode()
    if content.startswith(b"\x7fELF"):
        path.write_bytes(replace_in_c_strings(content, old, _BINARY_PREFIX))
    elif 0 not in content:
        script = re.sub(rb"\A#!%s/bin/" % re.escape(old), b"#!/usr/bin/env ", content)
        path.write_bytes(script.replace(old, _TEXT_PREFIX))
