"""Reads a Python application's requirements from its lock file, or from the lock file of its uv workspace.

Directory dependencies, such as other workspace members, are built into wheels. The installed packages therefore reflect
the current source and contain no paths from this host.
"""

from __future__ import annotations

import hashlib
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.runtime.text_files import FILE_BYTES_MAX, decode_text, read_file
from swarmbus.operations.images.uv import run_uv
from swarmbus.spec.text_files import make_unreadable_file_problem, read_user_file

_WHEEL_BYTES_MAX: Final = 4 << 30
LOCKS: Final = ("uv.lock", "pylock.toml", "requirements.txt")
"""Lock files in order of precedence."""
_INCLUDE_OPTIONS: Final = frozenset({"-r", "-c", "--requirement", "--constraint"})
_REFERENCE: Final = re.compile(r"(?m)^[ \t]*(-[rce]|--requirement|--constraint|--editable)?[ \t=]*([^\s;#]+)")
_PACKAGE: Final = re.compile(r"\s*([A-Za-z0-9][\w.-]*)\s*(?:\[[^]]*\])?\s*([^;#]*)")
"""Captures a package name and its version specifier."""
_PATH_DEPENDENCY: Final = re.compile(r"(?m)^(?:-e )?((?:\.|/|file:)[^;\n]*?)(?=[ ]*(?:;|$))")
"""Matches a local path dependency in the output of ``uv export``."""
_REQUIRES_PYTHON: Final = re.compile(r'(?m)^requires-python = "(.*)"$')


class Requirements(NamedTuple):
    """The packages to install."""

    text: bytes
    """The requirements as given in the lock file."""
    file: Path
    """The file to pass to uv. It can refer to other files next to the lock file."""
    others: bytes
    """The contents of the files that ``file`` refers to."""


def has_requirements(directory: Path) -> bool:
    """Return whether a directory is a Python application with dependencies.

    Raises InvalidArgument if it lacks a lock file.
    """
    if find_lock(directory) is not None:
        return True
    if _read_project_table(directory).get("dependencies"):
        raise InvalidArgument.at(
            "pyproject.toml", "has dependencies but no lock file that uv supports", hint="run `uv lock`"
        )
    if (directory / "poetry.lock").exists():
        hint = "run `poetry export -o requirements.txt` (requires Poetry's export plugin)"
        raise InvalidArgument.at("poetry.lock", "is a lock file format that uv does not support", hint=hint)
    return False


def find_lock(directory: Path) -> Path | None:
    """Return the lock file of the application or, if it has none, of its workspace."""
    own = next((directory / name for name in LOCKS if (directory / name).exists()), None)
    if own is not None or not (directory / "pyproject.toml").exists():
        return own
    for root in directory.absolute().parents:
        if (workspace := _read_pyproject_table(root, "tool", "uv").get("workspace")) is not None:
            lock = root / "uv.lock"
            return lock if lock.exists() and _is_workspace_member(directory.absolute(), root, workspace) else None
    return None


def read_required_python_version(directory: Path, lock: Path) -> str:
    """Return the required Python version in uv's request format, or an empty string for any version."""
    for each in (directory, lock.parent):
        if (named := each / ".python-version").exists():
            lines = (line.partition("#")[0].strip() for line in read_user_file(named, "deploy").splitlines())
            return next(filter(None, lines), "")
    if lock.name == "uv.lock" and (allowed := _REQUIRES_PYTHON.search(read_user_file(lock, "deploy"))):
        return allowed[1]  # This is the version range that all workspace members allow.
    return str(_read_project_table(directory).get("requires-python", ""))


def read_requirements(directory: Path, lock: Path, python: Path, scratch: Path) -> Requirements:
    """Return an application's requirements, using ``python`` to build directory dependencies in ``scratch``.

    Raises InvalidArgument, or FailedPrecondition with uv's error message.
    """
    if lock.name != "uv.lock":
        text = _read_requirements_bytes(lock, FILE_BYTES_MAX)
        # Use the lock file in place, because it can refer to other files by relative path.
        return Requirements(text, lock.absolute(), b"".join(_read_referenced_files(text, directory, directory, set())))
    # Omit the header: it contains this directory's path, which would make the application's digest depend on its
    # location.
    exported = ("--quiet", "--frozen", "--no-dev", "--no-emit-project", "--no-header", "--format", "requirements.txt")
    text = run_uv("export", *exported, "--project", str(directory)).encode()

    def build_wheel(found: re.Match[str]) -> str:
        path = (lock.parent / found[1].removeprefix("file://")).resolve()
        if not path.is_dir():
            return found[0]
        out = scratch / hashlib.sha256(bytes(path)).hexdigest()
        run_uv("build", str(path), "--quiet", "--wheel", "--python", str(python), "--out-dir", str(out))
        return str(next(out.glob("*.whl")))

    file = scratch / "requirements.txt"
    file.write_text(_PATH_DEPENDENCY.sub(build_wheel, text.decode()))
    return Requirements(
        text, file, b"".join(_read_referenced_files(file.read_bytes(), lock.parent, lock.parent, set()))
    )


def find_unpinned_packages(directory: Path) -> list[str]:
    """Return the required packages that aren't pinned to a version."""
    lock = find_lock(directory)
    if lock is None or lock.suffix != ".txt":
        return []
    found = dict(_iter_package_pin_status(lock, set()))
    return [name for name, is_pinned in found.items() if not is_pinned]


def _is_workspace_member(directory: Path, root: Path, workspace: dict[str, Any]) -> bool:
    def matches_workspace_globs(key: str) -> bool:
        return any(directory in root.glob(str(each)) for each in workspace.get(key, ()))

    return matches_workspace_globs("members") and not matches_workspace_globs("exclude")


def _read_project_table(directory: Path) -> dict[str, Any]:
    return _read_pyproject_table(directory, "project")


def _read_pyproject_table(directory: Path, *names: str) -> dict[str, Any]:
    """Return a table from a directory's pyproject.toml, or an empty dict if the table doesn't exist."""
    if not (file := directory / "pyproject.toml").exists():
        return {}
    try:
        found: Any = tomllib.loads(read_user_file(file, "deploy"))
    except tomllib.TOMLDecodeError as error:
        raise InvalidArgument.at("pyproject.toml", str(error)) from None
    for name in names:
        found = found.get(name) if isinstance(found, dict) else None
    return found if isinstance(found, dict) else {}


def _read_referenced_files(requirements: bytes, base_dir: Path, directory: Path, visited: set[Path]) -> Iterator[bytes]:
    """Yield the contents of the requirements files and wheels that ``requirements`` refers to.

    Raises InvalidArgument for a directory dependency, whose installed copy would either go stale or contain a path on
    this host.
    """
    for option, reference in _REFERENCE.findall(_decode_requirements(requirements)):
        is_list = option in _INCLUDE_OPTIONS
        path = ((base_dir if is_list else directory) / reference.partition("[")[0].removeprefix("file://")).resolve()
        if not is_list and reference.startswith((".", "/", "file:")) and path.is_dir():
            hint = (
                "remove this requirement: its files are uploaded anyway. To import from src, put PYTHONPATH=src "
                "before the command"
                if path.is_relative_to(directory.resolve())
                else f"use a wheel instead; build one with `uv build --wheel {reference.partition('[')[0]} -o wheels`"
            )
            raise InvalidArgument.at("requirements", "cannot install a package from a directory", reference, hint)
        if path in visited or not path.is_file():
            continue
        visited.add(path)
        yield (content := _read_requirements_bytes(path, FILE_BYTES_MAX if is_list else _WHEEL_BYTES_MAX))
        if is_list:
            yield from _read_referenced_files(content, path.parent, directory, visited)


def _read_requirements_bytes(path: Path, limit: int) -> bytes:
    try:
        return read_file(path, limit)
    except OSError as error:
        raise InvalidArgument.of((make_unreadable_file_problem(error, path, "requirements"),)) from None


def _iter_package_pin_status(file: Path, visited: set[Path]) -> Iterator[tuple[str, bool]]:
    """Yield each package and whether it is pinned to an exact version. Pinned packages come last."""
    if (file := file.resolve()) in visited or not file.is_file():
        return
    visited.add(file)
    lines = read_user_file(file, "requirements").replace("\\\n", " ").splitlines()
    pinned: list[tuple[str, bool]] = []
    for line in lines:
        if (named := _REFERENCE.match(line)) and named[1] in _INCLUDE_OPTIONS:
            pinned += _iter_package_pin_status(file.parent / named[2], visited)
        elif (found := _PACKAGE.match(line)) and "/" not in line.partition("#")[0].partition("@")[0]:
            specifier = found[2].partition(" --")[0].strip()
            pinned.append(
                (
                    found[1].lower().replace("_", "-"),
                    specifier.startswith("@") or (specifier.startswith("==") and "*" not in specifier),
                )
            )
    yield from sorted(pinned, key=lambda each: each[1])


def _decode_requirements(requirements: bytes) -> str:
    try:
        return decode_text(requirements)
    except UnicodeDecodeError as error:
        raise InvalidArgument.of((make_unreadable_file_problem(error, "", "requirements"),)) from None
