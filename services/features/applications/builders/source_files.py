"""Selects the files of a source directory that make up an application.

In a git checkout, these are the files that git doesn't ignore. Elsewhere, they are all files except tool artifacts
and those that a .gitignore lists.

Invariants: secrets in the source directory aren't uploaded. A file that can't be uploaded causes an error that names
it.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from swarmbus.features.applications.builders.sensitive_files import REGISTRY_FILES, DeclaredFiles, is_secret_file
from swarmbus.features.applications.builders.source_git import query_git
from swarmbus.features.applications.detection.node import PACKAGE_JSON
from swarmbus.features.applications.detection.node_workspaces import read_workspace_members
from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.operations.packages.build_cache import walk_files

BYTES_MAX: Final = 4 << 30
FILES_MAX: Final = 100_000
REPORTED_MAX: Final = 5
_TOOL_ARTIFACTS: Final = frozenset({".git", "__pycache__", ".venv", "venv", "node_modules"})
_VIRTUAL_ENVIRONMENT: Final = "pyvenv.cfg"
_DEPLOYMENT_FILES: Final = re.compile(r"(stack|compose|docker-compose)(?P<variant>\.[\w-]+)?\.ya?ml|Procfile")
"""The files that describe how to deploy an application, at the top level or in a workspace member.

They aren't uploaded, so that editing one, for example to change a replica count, doesn't create a new application
version.
"""
_EXCLUDE_HINT: Final = "exclude it with .gitignore"
_UNTRACKED: Final = "?"
"""The ``git ls-files`` tag for an untracked file."""
_LFS: Final = b"version https://git-lfs.github.com/spec/"


def list_application_files(
    directory: Path, include: Sequence[str] = (), secret_files: Collection[Path] = ()
) -> list[str]:
    """Return the sorted paths of an application's files. Raises InvalidArgument listing the files that can't be
    uploaded.

    ``include`` lists files and directories to upload even though git ignores them, such as build output.
    ``secret_files`` are the files that the stack declares as secret or env files.
    """
    found = _select_files(directory, include, secret_files)[0]
    if not found and set(os.listdir(directory)) - {".git"} == {"Procfile"}:
        found = ["Procfile"]  # An image needs a file, even if its commands use only programs on the nodes.
    check_files(directory, found)
    return found


def check_files(directory: Path, found: Sequence[str]) -> None:
    """Raise InvalidArgument if some of these files can't be uploaded, or if they exceed the limits."""
    problems = [problem for name in found if (problem := _find_file_problem(directory, name)) is not None][
        :REPORTED_MAX
    ]
    if not found:
        problems.append(Problem(path="build", reason="there are no files", value=str(directory)))
    problems += _check_upload_limits(directory, found)
    if problems:
        raise InvalidArgument.of(tuple(problems))


def copy_files(directory: Path, names: Iterable[str], target: Path) -> None:
    """Copy files and symlinks to another directory, with the modes that they have on a node."""
    for name in names:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(directory / name, target / name, follow_symlinks=False)
        if not (target / name).is_symlink():
            (target / name).chmod(0o755 if (directory / name).stat().st_mode & stat.S_IXUSR else 0o644)


def list_source_files(directory: Path, secret_files: Collection[Path]) -> list[str]:
    """Return the paths of the files that would be uploaded from a directory, without checking the limits."""
    names = _select_files(directory, (), secret_files)[0]
    return [name for name in names if _find_file_problem(directory, name) is None]


def list_excluded_secret_files(
    directory: Path, include: Sequence[str] = (), secret_files: Collection[Path] = ()
) -> list[str]:
    """Return the paths of the files that are excluded because they contain keys or passwords."""
    return _select_files(directory, include, secret_files)[1]


def list_build_only_files(directory: Path, include: Sequence[str], secret_files: Collection[Path]) -> list[str]:
    """Return the paths of the files that a build reads, but that aren't uploaded because they can contain secrets.

    These are the excluded files that git tracks, except ``secret_files``, and the registry settings of package managers.
    """
    wanted, secret = _select_files(directory, include, secret_files)
    declared = DeclaredFiles(secret_files)
    secret = [name for name in secret if directory / name not in declared]
    tracked = dict(_list_git_files(directory)) if secret and _is_git_checkout(directory) else {}
    packages = {"", *(os.path.dirname(name) for name in wanted if os.path.basename(name) == PACKAGE_JSON)}
    settings = (os.path.join(path, name) for path in packages for name in REGISTRY_FILES)
    names = {*filter(tracked.get, secret), *settings}.difference(wanted)
    return sorted(name for name in names if (directory / name).is_file() and not (directory / name).is_symlink())


def list_tracked_files(directory: Path) -> set[str]:
    """Return the paths of the files that Git tracks, or none if Git can't list them."""
    with suppress(InvalidArgument):
        return set(map(os.fsdecode, _run_git(directory, "ls-files", "-z", "--recurse-submodules").split(b"\0")))
    return set()


def is_lfs_pointer(path: Path) -> bool:
    return path.lstat().st_size < 1024 and _file_starts_with(path, _LFS)


def _file_starts_with(path: Path, text: bytes) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(text)) == text


def _select_files(
    directory: Path, include: Sequence[str], secret_files: Collection[Path]
) -> tuple[list[str], list[str]]:
    """Return the files to upload and the files that are excluded because they contain secrets.

    A file with a private key is uploaded only if git tracks it or ``include`` covers it.
    """
    if _is_git_checkout(directory):
        names = dict(_list_git_files(directory))
    else:
        names = dict.fromkeys(_remove_ignored_files(directory, list(walk_files(directory, "", _TOOL_ARTIFACTS))), False)
    # Exclude virtual environments, because they work only on this host. Detect them by their configuration file,
    # because the directory can have any name.
    environments = tuple(
        name.removesuffix(_VIRTUAL_ENVIRONMENT) for name in names if name.endswith(f"/{_VIRTUAL_ENVIRONMENT}")
    )
    names = {name: is_tracked for name, is_tracked in names.items() if not name.startswith(environments)}
    for each in include:
        names |= dict.fromkeys(_list_included_files(directory, each), True)
    named = set(map(os.path.normpath, include))
    declared = DeclaredFiles(secret_files)
    roots = {""}
    with suppress(InvalidArgument):  # The Node.js toolchain reports an invalid package.json, if it is used.
        roots.update(read_workspace_members(directory))
    wanted: list[str] = []
    secret: list[str] = []
    for name, is_explicit in names.items():
        parent, _, last = name.rpartition("/")
        deployment = _DEPLOYMENT_FILES.fullmatch(last) if parent in roots else None
        if deployment is None or (deployment["variant"] and name in named):
            is_secret = last == ".env" or is_secret_file(
                directory / name, declared, is_named=name in named, is_tracked=is_explicit
            )
            (secret if is_secret else wanted).append(name)
    return sorted(wanted, key=os.fsencode), sorted(secret, key=os.fsencode)


def _remove_ignored_files(directory: Path, names: Sequence[str]) -> Sequence[str]:
    """Apply the .gitignore files of a directory that isn't a checkout, using an empty repository somewhere else."""
    if not any(name.rpartition("/")[2] == ".gitignore" for name in names):
        return names
    with TemporaryDirectory() as repository:
        _run_git(directory, "init", "--quiet", "--bare", "--template=", repository)
        location = ("--git-dir", repository, "--work-tree", ".", "-c", f"core.excludesFile={os.devnull}")
        paths = b"".join(os.fsencode(f"./{name}\0") for name in names)
        output = _run_git(directory, *location, "check-ignore", "--no-index", "-z", "--stdin", paths=paths)
    ignored = set(map(os.fsdecode, output.split(b"\0")))
    return [name for name in names if f"./{name}" not in ignored]


def _run_git(directory: Path, *args: str, paths: bytes = b"") -> bytes:
    """Return the output of a git command. With ``paths`` as its input, exit code 1 means that none of them matches."""
    try:
        done = query_git(directory, *args, stdin=paths)
    except FileNotFoundError:
        reason = "requires git to determine the application's files"
        raise InvalidArgument.at("build", reason, str(directory), "install git") from None
    # Fail instead of guessing the file list, because the files that git ignores may contain secrets.
    if done.returncode not in {0, 1 if paths else 0}:
        raise InvalidArgument.at("build", f"git failed: {done.stderr.decode(errors='replace').strip()}", str(directory))
    return done.stdout


def _is_git_checkout(directory: Path) -> bool:
    return any((each / ".git").exists() for each in (directory.absolute(), *directory.absolute().parents))


def _list_git_files(directory: Path) -> Iterator[tuple[str, bool]]:
    """Yield each tracked or unignored file, including files in submodules, and whether git tracks it."""
    output = _run_git(directory, "ls-files", "-z", "-t", "--cached", "--others", "--exclude-standard")
    for line in dict.fromkeys(map(os.fsdecode, filter(None, output.split(b"\0")))):
        kind, _, name = line.partition(" ")
        path = directory / name
        if path.is_dir() and not path.is_symlink():
            if not (path / ".git").exists():
                raise InvalidArgument.at(
                    "build", "a submodule has not been fetched", name, "git submodule update --init"
                )
            yield from ((f"{name.rstrip('/')}/{each}", is_tracked) for each, is_tracked in _list_git_files(path))
        elif os.path.lexists(path):  # Skip deleted files, which git still lists until the deletion is committed.
            yield name, kind != _UNTRACKED


def _list_included_files(directory: Path, name: str) -> Iterator[str]:
    path = directory / name
    if os.path.isabs(name) or ".." in Path(name).parts or not os.path.lexists(path):
        raise InvalidArgument.at("x-include", "is not in the build context", name)
    clean = os.path.normpath(name)
    if path.is_dir() and not path.is_symlink():
        yield from walk_files(path, "" if clean == "." else f"{clean}/")
    else:
        yield clean


def _find_file_problem(directory: Path, name: str) -> Problem | None:
    path = directory / name
    status = path.lstat()
    if stat.S_ISLNK(status.st_mode):
        target = os.readlink(path)
        if os.path.isabs(target) or os.path.normpath(os.path.join(os.path.dirname(name), target)).startswith(".."):
            return Problem(
                path=name,
                reason="is a symlink that points outside the directory",
                value=target,
                hint="replace the symlink with a copy",
            )
        return None
    if not stat.S_ISREG(status.st_mode):
        return Problem(path=name, reason="is not a regular file", hint=f"move it elsewhere, or {_EXCLUDE_HINT}")
    if is_lfs_pointer(path):
        return Problem(path=name, reason="was not fetched by Git LFS", hint="git lfs pull")
    return None


def _check_upload_limits(directory: Path, names: Iterable[str]) -> Iterator[Problem]:
    sizes: Counter[str] = Counter()
    number = 0
    for name in names:
        number += 1
        sizes[name.partition("/")[0]] += (directory / name).lstat().st_size
    total = sum(sizes.values())
    hint = f"move data that the application doesn't need at startup to a volume, or {_EXCLUDE_HINT}"
    if total > BYTES_MAX:
        parts = (
            f"{name} {size / (1 << 30):.1f} GiB" for name, size in sizes.most_common(REPORTED_MAX) if size > total / 50
        )
        largest = ", ".join(parts)
        reason = (
            f"the application is {total / (1 << 30):.1f} GiB, but the limit is {BYTES_MAX >> 30} GiB. Largest "
            f"entries: {largest}"
        )
        yield Problem(path="build", reason=reason, hint=hint)
    if number > FILES_MAX:
        yield Problem(
            path="build", reason=f"the application has {number} files, but the limit is {FILES_MAX}", hint=hint
        )
