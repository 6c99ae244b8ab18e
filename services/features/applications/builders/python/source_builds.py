"""Builds the packages that have no suitable wheel on the deploying host, and checks where the result can run.

A project inside the application's directory is installed as if it were editable: only its metadata and commands are
installed, and its modules are imported from the application's files.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from swarmbus.features.applications.builders.python.distributions import Package
from swarmbus.features.applications.builders.python.workspace import Workspace, hash_path
from swarmbus.features.applications.builders.toolchain import APP_DIR
from swarmbus.kit.runtime.files import remove_path
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory, walk_files
from swarmbus.operations.packages.interpreters import Interpreter

_LAYOUT: Final = 1
_CACHE_ENTRIES_MAX: Final = 200
_SHEBANG: Final = re.compile(rb"\A(?:#!/bin/sh\n'''exec' .*\n' '''\n|#!.*(?:python|pypy).*\n)")
"""Matches a shebang that names the installing interpreter, including the shell wrapper used for long paths."""
_HOST_METADATA_FILES: Final = ("direct_url.json", "uv_cache.json", "uv_build.json")
"""Files in which uv records where a package came from, which can be a path on this host or a private URL."""


def build_package(workspace: Workspace, package: Package, interpreter: Interpreter, options: Sequence[str]) -> Path:
    """Return a cached directory with the installed files of a package that is built from source. Raises UvFailed."""
    request, project = workspace.request, Path(package.directory)
    is_editable = bool(package.directory) and project.is_relative_to(workspace.directory)
    if package.source is None:
        location = str(project.relative_to(workspace.directory)) if is_editable else ""
        identity = [workspace.hash_project(project), location]
    else:
        path = package.source.local_path
        identity = [
            workspace.without_location(package.format_requirement(package.source)),
            hash_path(path) if path else "",
        ]

    def build(target: Path) -> None:
        request.report(f"building {package.label} from source")
        line = (
            package.format_requirement(package.source) if package.source else workspace.copy_project(project).as_uri()
        )
        install_packages(workspace, [*options, line], target, interpreter, ("--no-sources", *package.refresh_flags))
        if is_editable:
            _import_from_app_files(target, package, project, workspace)

    key = compute_cache_key(_LAYOUT, identity, interpreter.program, workspace.compiler_env)
    return get_or_build_directory(
        request.cache / "python-packages",
        key,
        request.clock,
        build,
        entries_max=_CACHE_ENTRIES_MAX,
        is_rebuilt=request.no_cache,
    )


def install_packages(
    workspace: Workspace, lines: Sequence[str], target: Path, interpreter: Interpreter, flags: Sequence[str]
) -> None:
    """Install exactly these requirements in a directory, and remove every trace of this host. Raises UvFailed."""
    workspace.run_uv(
        "pip", "install", "--quiet", "--no-deps", "--no-compile-bytecode", "--target", str(target), *flags,
        "--python", str(interpreter.program), "--requirements", workspace.write_lines(lines),
    )  # fmt: skip  # related arguments share a line
    (target / ".lock").unlink(missing_ok=True)
    for script in (target / "bin").glob("*"):
        if script.is_file() and _SHEBANG.match(content := script.read_bytes()):
            _replace_file(script, _SHEBANG.sub(b"#!/usr/bin/env python3\n", content))
            script.chmod(0o755)
    for record in target.glob("*.dist-info/RECORD"):
        for name in _HOST_METADATA_FILES:
            record.with_name(name).unlink(missing_ok=True)
        _rewrite_record(record)


def format_search_path_line(relative: str) -> str:
    """Return the line of a .pth file that makes the modules in a directory of the application importable."""
    # Default the application directory variable to the working directory.
    top = f"os.environ.setdefault({APP_DIR!r}, os.getcwd())"
    return f"import os, sys; sys.path.append(os.path.normpath(os.path.join({top}, {relative!a})))\n"


def list_native_files(directory: Path) -> list[Path]:
    """Return the compiled files of a built package, or nothing if it runs on any platform."""
    wheels = [each.read_text(errors="replace") for each in directory.glob("*.dist-info/WHEEL")]
    if all(tag.endswith("-any") for text in wheels for tag in re.findall(r"(?m)^Tag: (\S+)", text)):
        return []
    files = (directory / name for name in walk_files(directory))
    return [each for each in files if not each.is_symlink() and read_binary_platform(each) is not None]


def _import_from_app_files(target: Path, package: Package, project: Path, workspace: Workspace) -> None:
    """Replace a project's installed modules with a .pth file, unless its build generated some of them."""
    tops = [each for each in target.iterdir() if each.name != "bin" and each.suffix != ".dist-info"]
    installed = {*_list_files(top) for top in tops}
    uploaded = set(workspace.request.files)
    prefix = project.relative_to(workspace.directory)
    for root in (prefix, prefix / "src", *(prefix / each.name for each in sorted(project.iterdir()) if each.is_dir())):
        if all(str(root / name) in uploaded for name in installed):
            for top in tops:
                remove_path(top)
            (target / f"_{package.name}.pth").write_text(format_search_path_line(str(root)))
            for record in target.glob("*.dist-info/RECORD"):
                _rewrite_record(record)
            return


def _list_files(path: Path) -> Iterator[str]:
    yield from walk_files(path, f"{path.name}/") if path.is_dir() else [path.name]


def _rewrite_record(record: Path) -> None:
    """Remove the entries of deleted files, and the digests of scripts, which depend on this host's paths."""
    top, lines = record.parent.parent, []
    for line in record.read_text(encoding="utf-8").splitlines():
        name = line.rsplit(",", 2)[0]
        if (top / name.strip('"')).exists():
            lines.append(f"{name},,\n" if name.startswith("bin/") else f"{line}\n")
    _replace_file(record, "".join(lines).encode())


def _replace_file(path: Path, content: bytes) -> None:
    path.unlink()  # Don't write to the file, because it may be a link into uv's cache.
    path.write_bytes(content)
