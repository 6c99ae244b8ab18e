"""Checks the compiled files of an application against the architecture and the C library of the nodes."""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform, read_elf_requirements
from swarmbus.operations.packages.runtime_request import UnsuitableHost

_STANDARD_LIBRARIES: Final = re.compile(r"lib(c|m|dl|rt|resolv|util|pthread|gcc_s|python[\d.]+)\.so.*|ld-linux.*")
_LIBRARY_NAME: Final = re.compile(r"\.(node|dylib|so[.\d]*)$")
_PACKAGE: Final = re.compile(r".*node_modules/((?:@[^/]+/)?[^/]+?)(?:[-.](?:linux|darwin)[^/]*)?/.*")
"""Matches a path in an npm package, and captures the package's name without a platform suffix."""
_DESKTOP_PROGRAM: Final = re.compile(r"(?:^|/)node_modules/.+/(?:(?:darwin|macos|osx|mac\.noindex)/.+|xsel)$")
"""Matches an executable that an npm package runs only on macOS, or to use the clipboard of a desktop."""
_NO_COMPILER: Final = re.compile(
    r"\b(?:g?cc|[gc]\+\+|clang|make)['\"]?(?: failed)?:? (?:No such file|(?i:command )?not found)|not found: make"
    r"|No such file or directory: '[\w/-]*(?:cc|\+\+|clang)'|you need a C compiler|find any Python|No Xcode or CLT"
    r"|invalid active developer path|\.h: No such file or directory|\.h' file not found"
)
_LISTED_MAX: Final = 5
_HINT: Final = "deploy from a Linux host with the nodes' architecture and distribution, or use a Dockerfile"


def lacks_compiler(output: str) -> bool:
    """Return whether the output of a failed build shows that a compiler, its tools, or a header is missing."""
    return _NO_COMPILER.search(output) is not None


def find_system_requirements(files: Iterable[Path], uploaded: Container[str]) -> tuple[int, list[str]]:
    """Return the minor version of glibc that binaries need, and the libraries that not every node has.

    ``uploaded`` has the base names of the libraries that the application includes.
    """
    found = [read_elf_requirements(each) for each in files]
    libraries = {name for _, names in found for name in names if name not in uploaded}
    glibc = max((minor for minor, _ in found), default=0)
    return glibc, sorted(each for each in libraries if not _STANDARD_LIBRARIES.fullmatch(each))


def select_binaries(directory: Path, names: Iterable[str]) -> dict[str, Path]:
    """Return the compiled executables and libraries among a directory's files, by name."""
    return {
        name: path
        for name in names
        if (
            _LIBRARY_NAME.search(name)
            or (os.access(f"{directory}/{name}", os.X_OK) and not _DESKTOP_PROGRAM.search(name))
        )
        and not (path := directory / name).is_symlink()
        and (binary := read_binary_platform(path)) is not None
        and binary.system != "Windows"
    }


def check_binaries(
    binaries: Mapping[str, Path],
    started: Container[str],
    architecture: str,
    available: int,
    supplied: Iterable[str],
) -> Iterator[str]:
    """Yield warnings about binaries that the nodes may be unable to load.

    A package often has binaries for several platforms, so one for the architecture is enough. ``available`` is the
    minor version of the nodes' oldest glibc, or 0. Raises UnsuitableHost if a file whose base name is in ``started``
    needs a newer one. ``supplied`` has the names of further libraries in the image.
    """
    packages = _group_by_package(binaries)
    uploaded = {path.name for path in binaries.values()} | {"libstdc++.so.6", *supplied}
    if foreign := [name for name, found in packages.items() if architecture not in found]:
        yield f"binaries in {', '.join(foreign[:_LISTED_MAX])} don't run on {architecture} nodes\n  hint: {_HINT}"
    for path in (*found.get(architecture, ()) for found in packages.values()):
        glibc, libraries = find_system_requirements([path], uploaded)
        if glibc > available > 0:
            problem = f"{path.name} needs glibc 2.{glibc}, but a node has 2.{available}"
            if path.name.removesuffix(f".{architecture}") in started:
                raise UnsuitableHost(problem, hint=_HINT)
            yield f"{problem}\n  hint: {_HINT}"
        if libraries and not any("musl" in each for each in libraries):
            yield f"{path.name} needs {', '.join(libraries)} on the nodes"


def check_native_modules(binaries: Mapping[str, Path], architecture: str) -> None:
    """Raise UnsuitableHost if an npm package has native modules, but none for Linux on an architecture."""
    packages = _group_by_package({name: path for name, path in binaries.items() if name.endswith(".node")})
    if missing := ", ".join(sorted(name for name, found in packages.items() if architecture not in found)):
        reason = f"these packages have native code for this computer, but not for Linux on {architecture}: {missing}"
        raise UnsuitableHost(reason, hint=_HINT)


def _group_by_package(binaries: Mapping[str, Path]) -> dict[str, dict[str, list[Path]]]:
    """Return the binaries that use glibc, by npm package or directory and then by architecture."""
    packages: dict[str, dict[str, list[Path]]] = {}
    for name, path in binaries.items():
        binary = read_binary_platform(path)
        assert binary is not None, "select_binaries returns only binaries"
        owner = _PACKAGE.sub(r"\1", name) if "node_modules/" in name else os.path.dirname(name) or name
        found = packages.setdefault(owner, {}).setdefault(normalize_architecture(binary.architecture), [])
        if "musl" not in f"{name} {binary.loader}":
            found += [path]
    packages.pop("fsevents", None)  # Ignore fsevents, an optional dependency that is loaded only on macOS.
    return packages
