"""Builds a relocatable Python interpreter that contains an application's packages.

It runs on nodes without being installed there. uv installs the interpreter and the packages on the deploying host, once
for each node architecture. The packages go in the interpreter's own directory, because a virtual environment would
record its original path. The resulting directory trees are cached by their requirements. A tree is renamed to its final
name only when it is complete.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import remove_atomically
from swarmbus.operations.images.architectures import PLATFORMS, TargetArchitectures
from swarmbus.operations.images.requirements import (
    Requirements,
    find_lock,
    read_required_python_version,
    read_requirements,
)
from swarmbus.operations.images.uv import UvFailed, run_uv

UNUSED_S: Final = 30 * 86400.0
_LAYOUT: Final = b"1"
"""The version of the cache layout. Change it whenever a code change makes the same requirements produce other files."""
_EXCLUDED: Final = shutil.ignore_patterns(
    *("__pycache__", "test", "tests", "idlelib", "ensurepip", "include", "share", "config-*", "*.a", "site-packages")
)
_SHEBANG: Final = re.compile(rb"\A(?:#!/bin/sh\n'''exec' .*\n' '''\n|#!.*python.*\n)")
"""Matches a shebang that names the installing interpreter, including the shell wrapper used for long paths."""
_PLATFORM: Final = re.compile(r"(-[^-]+){3}\Z")
"""Matches the OS, architecture, and libc at the end of an interpreter's name."""
_HOST_METADATA_FILES: Final = ("direct_url.json", "uv_cache.json")
"""Files in which uv records the path and timestamp of a package that it installed from a local file."""
_NO_WHEEL: Final = re.compile(
    r"(?:[Ww]heels are (?:required|available) for|only found wheels for) `([^`]+)`"
    r"|Package `([^`]+)` can't be installed because it is marked as `--no-build`"
    r"|A path \(([^-]+)-[^-]+-.*\) dependency is incompatible"
)
"""Matches uv errors about a package that is available only as source or only for other platforms."""
_NO_PYTHON: Final = "No download found for request"
_NODES_LISTED_MAX: Final = 5


def build_python_runtimes(
    directory: Path, cache: Path, clock: Clock, architectures: TargetArchitectures
) -> dict[str, Path]:
    """Return a directory for each architecture, containing the interpreter and the application's packages.

    Raises FailedPrecondition with uv's error message, or InvalidArgument.
    """
    lock = find_lock(directory)
    assert lock is not None, "the caller checked that a lock file exists"
    program = _ensure_interpreter(read_required_python_version(directory, lock)).resolve()
    cache.mkdir(parents=True, exist_ok=True)
    _prune_cache(cache, clock)
    trees: dict[str, Path] = {}
    missing: dict[str, str] = {}
    with TemporaryDirectory() as scratch:
        wanted = read_requirements(directory, lock, program, Path(scratch))
        for architecture in architectures.nodes:
            try:
                trees[architecture] = _get_or_build_runtime(cache, program, lock, wanted, architecture)
            except UvFailed as error:
                if not (description := _describe_missing_download(error.stderr, program)):
                    raise
                missing[architecture] = description
    if missing:
        raise _unavailable_error(missing, architectures)
    return trees


def _get_or_build_runtime(cache: Path, program: Path, lock: Path, wanted: Requirements, architecture: str) -> Path:
    interpreter_dir = _ensure_interpreter_for_arch(program, architecture)
    cache_key = "\0".join((str(interpreter_dir / "bin" / program.name), PLATFORMS[architecture])).encode()
    tree = cache / hashlib.sha256(_LAYOUT + cache_key + wanted.text + wanted.others).hexdigest()
    if not tree.exists():
        staging = Path(mkdtemp(prefix=".half-", dir=cache))
        try:
            _build_runtime_directory(staging, interpreter_dir, program, lock, wanted, architecture)
            staging.chmod(0o755)
            os.sync()  # Flush before renaming, so that a power failure can't leave an incomplete tree.
            staging.rename(tree)
        except OSError:
            if not tree.exists():  # If it exists, another process built the same tree concurrently.
                raise
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    os.utime(tree)
    return tree


def _build_runtime_directory(
    tree: Path, interpreter_dir: Path, program: Path, lock: Path, wanted: Requirements, architecture: str
) -> None:
    """Fill a directory with the interpreter from ``interpreter_dir`` and the required packages.

    ``program`` is an interpreter of the same version that runs on this host.
    """
    name = program.name
    shutil.copytree(interpreter_dir, tree, symlinks=True, ignore=_EXCLUDED, dirs_exist_ok=True)
    for script in (tree / "bin").iterdir():
        if script.name != name:
            script.unlink()
    for each in ("python", "python3"):
        (tree / "bin" / each).symlink_to(name)
    packages = tree / "lib" / name / "site-packages"
    packages.mkdir(parents=True, exist_ok=True)
    if lock.name == "uv.lock":
        (tree / "requirements.txt").write_bytes(wanted.text)
    run_uv(
        *("pip", "install", "--quiet", "--no-config", "--only-binary", ":all:", "--target", str(packages)),
        *("--python", str(program), "--python-version", name.removeprefix("python")),
        *(
            "--python-platform",
            PLATFORMS[architecture],
            "--requirement",
            str(wanted.file),
            "--directory",
            str(lock.parent),
        ),
    )
    (packages / ".lock").unlink(missing_ok=True)
    _remove_host_metadata(packages)
    for script in (packages / "bin").glob("*"):
        own = tree / "bin" / script.name  # Write a new file, as the script may be a link into uv's cache.
        own.write_bytes(_SHEBANG.sub(b"#!/usr/bin/env python3\n", script.read_bytes()))
        own.chmod(0o755)
    shutil.rmtree(packages / "bin", ignore_errors=True)
    # Omit timestamps from the bytecode, so that it stays valid on nodes, where modification times differ.
    compile_args = (
        "-m",
        "compileall",
        "-q",
        "--invalidation-mode",
        "unchecked-hash",
        "-s",
        str(tree),
        str(tree / "lib"),
    )
    # Ignore compilation errors, because some packages include example files that don't compile.
    subprocess.run((str(program), *compile_args), capture_output=True, check=False)


def _remove_host_metadata(packages: Path) -> None:
    """Remove host-specific metadata, so that the same packages always produce the same application."""
    for dist_info in packages.glob("*.dist-info"):
        removed = [each for each in _HOST_METADATA_FILES if (dist_info / each).exists()]
        for each in removed:
            (dist_info / each).unlink()
        if removed:
            record = dist_info / "RECORD"
            lines = record.read_text().splitlines(keepends=True)
            record.unlink()  # Replace the file, because it may be a link into uv's cache.
            record.write_text(
                "".join(line for line in lines if not line.startswith(_wheel_record_line_prefixes(dist_info, removed)))
            )


def _wheel_record_line_prefixes(dist_info: Path, files: Iterable[str]) -> tuple[str, ...]:
    """Return the prefixes of the RECORD lines for these files."""
    return tuple(f"{dist_info.name}/{each}," for each in files)


def _ensure_interpreter(request: str) -> Path:
    """Return an interpreter of the requested version that runs on this host, installing it if necessary."""
    wanted = (request,) if request else ()
    find_args = ("python", "find", "--no-project", "--no-config", "--managed-python", *wanted)
    try:
        return Path(run_uv(*find_args))
    except UvFailed:
        run_uv("python", "install", "--no-config", *wanted)
        return Path(run_uv(*find_args))


def _ensure_interpreter_for_arch(program: Path, architecture: str) -> Path:
    """Return the directory of the same interpreter for another architecture, installed next to the local one."""
    local_dir = program.parent.parent
    name = _PLATFORM.sub(f"-linux-{architecture}-gnu", local_dir.name)
    interpreter_dir = local_dir.with_name(name)
    if not interpreter_dir.exists():
        run_uv("python", "install", "--no-config", "--install-dir", str(local_dir.parent), name)
    return interpreter_dir


def _describe_missing_download(stderr: str, program: Path) -> str:
    """Describe the interpreter or wheel that uv couldn't find, or return an empty string for any other failure."""
    if _NO_PYTHON in stderr:
        return f"uv has no {_PLATFORM.sub('', program.parent.parent.name)}"
    if (found := _NO_WHEEL.search(stderr)) is None:
        return ""
    name = next(filter(None, found.groups()))
    version = re.search(rf"\b{re.escape(name)}==(\S+) has no", stderr)
    package = f"{name} {version[1]}" if version else name
    return f"{package} has no wheel for Python {program.name.removeprefix('python')}"


def _unavailable_error(missing: dict[str, str], architectures: TargetArchitectures) -> FailedPrecondition:
    """Build the error that lists what is unavailable for the nodes, with a remedy."""
    error = FailedPrecondition(
        "; ".join(
            f"{description} on {each}{_format_nodes(architectures.nodes[each])}"
            for each, description in missing.items()
        )
    )
    if len(missing) < len(architectures.nodes):
        services = ", ".join(architectures.services)
        constraints = " and ".join(f"node.platform.arch!={architecture}" for architecture in missing)
        error.add_note(
            f"choose another package or Python version, or exclude these nodes for {services} with the placement "
            f"constraint {constraints}"
        )
    else:
        error.add_note(
            "choose another package or Python version, or build a wheel with `pip wheel -w wheels PACKAGE` and add"
        )
        error.add_note("the line --find-links wheels at the top of requirements.txt")
    return error


def _format_nodes(nodes: tuple[str, ...]) -> str:
    more = len(nodes) - _NODES_LISTED_MAX
    return f" ({', '.join(nodes[:_NODES_LISTED_MAX])}{f' and {more} more' if more > 0 else ''})" if nodes else ""


def _prune_cache(cache: Path, clock: Clock) -> None:
    """Remove cache entries that haven't been used for a month."""
    for each in cache.iterdir():
        with suppress(FileNotFoundError):  # Another deployment may be pruning the cache concurrently.
            if each.stat().st_mtime < clock.wall() - UNUSED_S:
                remove_atomically(each)
