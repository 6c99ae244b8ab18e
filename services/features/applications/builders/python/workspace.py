"""Provides the scratch space in which uv resolves and builds an application's packages.

Invariants: uv runs build backends only in copies of local projects, and without the deployer's unrelated variables.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from swarmbus.features.applications.builders.build_step import select_host_variables
from swarmbus.features.applications.builders.python.project_files import (
    PYPROJECT,
    find_workspace_root,
    read_pyproject_table,
)
from swarmbus.features.applications.builders.source_files import copy_files, list_source_files
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.operations.packages.build_cache import compute_cache_key, hash_files, walk_files
from swarmbus.operations.packages.uv import UvFailed, run_uv

METADATA_FILES: Final = (PYPROJECT, "setup.py", "setup.cfg")
_COMPILER_VARIABLES: Final = re.compile(r"CC|CXX|(C|CXX|CPP|LD)FLAGS|PKG_CONFIG_PATH|CMAKE_ARGS")
_TOOL_VARIABLES: Final = re.compile(
    r"UV_.*|XDG_.*|GIT_(SSH.*|ASKPASS|CONFIG.*|ALLOW_PROTOCOL)|SSH_AUTH_SOCK|HOME|USER|LANG|NETRC|(CARGO|RUSTUP)_HOME"
    r"|ALL_PROXY|SSL_CLIENT_CERT"
)
"""Matches the variables with which uv and Git find their settings and credentials."""
_CONFLICTING_VARIABLES: Final = frozenset({"UV_FROZEN", "UV_LOCKED", "UV_PYTHON", "UV_SYSTEM_PYTHON", "UV_WORKING_DIR"})
_PIP_VARIABLES: Final = {"PIP_INDEX_URL": "UV_INDEX_URL", "PIP_EXTRA_INDEX_URL": "UV_EXTRA_INDEX_URL"}
_RESOLVER_VARIABLES: Final = re.compile(r"UV_.*(INDEX|INDEX_URL|LINKS|STRATEGY|RESOLUTION|PRERELEASE|NEWER|BACKEND)")
_FILE_VARIABLES: Final = ("UV_CONSTRAINT", "UV_OVERRIDE", "UV_BUILD_CONSTRAINT", "UV_CONFIG_FILE", "UV_FIND_LINKS")
_OLD_BUILD_TOOLS: Final = (
    (re.compile(r"use_2to3"), ("setuptools<58",)),
    (
        re.compile(
            r"from 'setuptools|No module named '(pkg_resources|setuptools\.)|cython_sources|error in \S+ setup command"
            r"|dash-separated"
        ),
        ("setuptools<66; python_version < '3.12'", "setuptools<69", "cython<3"),
    ),
)
"""Errors of old source packages with current build tools, each with the constraints under which they build."""
_VERSION_FROM_GIT: Final = re.compile(rb"[-_]scm|hatch-vcs|versioneer|versioningit|dynamic-versioning|pbr|git-version")


class Workspace:
    """The state of one deployment's work with uv."""

    def __init__(self, request: BuildRequest, scratch: Path, project: Path) -> None:
        self.request = request
        self.directory = request.directory.resolve()
        self.project = project
        """The directory of the Python project, which is the application's directory or one inside it."""
        self.root = find_workspace_root(project) or project
        """The root of the project's uv workspace, or else the project's directory."""
        self.pins: dict[str, str] = {}
        """The versions that were selected so far."""
        self._scratch = scratch.resolve()
        self._copies = self._scratch / "sources"
        self._copied: set[Path] = set()
        self.compiler_env = {name: value for name, value in os.environ.items() if _COMPILER_VARIABLES.fullmatch(name)}
        # Ignore pip's environment variables if the project has a uv.lock. The file was created without them, so uv
        # would consider it out of date if they were applied.
        pip_variables = {} if (self.root / "uv.lock").exists() else _PIP_VARIABLES
        self._env = {uv: os.environ[pip] for pip, uv in pip_variables.items() if pip in os.environ}
        self._env |= select_host_variables() | self.compiler_env
        self._env |= {
            name: value
            for name, value in os.environ.items()
            if _TOOL_VARIABLES.fullmatch(name) and name not in _CONFLICTING_VARIABLES
        }

    def run_uv(self, *args: str, cwd: Path | None = None) -> str:
        """Run uv with the application's uv settings, and return its output. Raises UvFailed."""
        run = partial(run_uv, *args, env=self._env, cwd=cwd or self.project, canceled=self.request.canceled)
        try:
            return run()
        except UvFailed as error:
            constraints = next((lines for pattern, lines in _OLD_BUILD_TOOLS if pattern.search(error.stderr)), None)
            if constraints is None or args[0] != "pip":
                raise
            try:
                return run("--build-constraints", self.write_lines(constraints))
            except UvFailed as second:
                raise (error if "No solution found" in second.stderr else second) from None

    def without_location(self, text: str) -> str:
        """Return a text for a cache key, in which paths don't depend on where the application is checked out."""
        forms = "|".join(map(re.escape, (self.directory.as_uri(), str(self.directory))))
        return re.sub(rf"(?<![\w/.-])(?:{forms})(?=[/'\"]|$)", ".", text)

    def create_directory(self) -> Path:
        return Path(mkdtemp(dir=self._scratch))

    def write_lines(self, lines: Sequence[str]) -> str:
        """Write a requirements file that only this user can read, and return its path."""
        file = self.create_directory() / "requirements.txt"
        file.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        return str(file)

    def list_project_files(self, project: Path) -> Sequence[str]:
        """Return the files of a local project, without ignored and secret files."""
        if not project.is_relative_to(self.directory):
            return list_source_files(project, self.request.secret_files)
        prefix = "" if project == self.directory else f"{project.relative_to(self.directory)}/"
        own = [name.removeprefix(prefix) for name in self.request.files if name.startswith(prefix)]
        return own or list_source_files(project, self.request.secret_files)

    def copy_project(self, project: Path) -> Path:
        """Return a copy of a local project. Relative paths between copies are the same as between the originals."""
        copy = self._copies / project.relative_to("/")
        if project not in self._copied:
            self._copied.add(project)
            names = [name for name in self.list_project_files(project) if not os.path.lexists(copy / name)]
            copy_files(project, names, copy)
            if top := _find_versioning_repository(project):
                self._share_git_history(Path(top))
        return copy

    def find_original(self, path: Path) -> Path:
        """Return the path that a path in a copy corresponds to. Any other path is returned as it is."""
        return "/" / path.relative_to(self._copies) if path.is_relative_to(self._copies) else path

    def hash_project(self, project: Path) -> str:
        """Return a digest of everything that a local project's build can read."""
        commit = _run_git(project, "describe", "--always", "--tags") if _find_versioning_repository(project) else ""
        return compute_cache_key(hash_files(project, self.list_project_files(project)), commit)

    def hash_uv_settings(self) -> str:
        """Return a digest of the settings that affect which packages uv selects, and of the files that they name."""
        user = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config").expanduser()
        paths = [each / "uv.toml" for each in (self.project, self.root, user / "uv", Path("/etc/uv"))]
        paths += [self.project / each for name in _FILE_VARIABLES for each in self._split_variable(name)]
        tables = [read_pyproject_table(each, "tool", "uv") for each in (self.project, self.root)]
        paths += [self.root / str(each) for table in tables for each in table.get("find-links", ())]
        variables = {name: value for name, value in self._env.items() if _RESOLVER_VARIABLES.fullmatch(name)}
        return compute_cache_key(repr(tables), variables, [hash_path(each) for each in paths])

    def _split_variable(self, name: str) -> list[str]:
        return [each.removeprefix("file://") for each in re.split(r"[\s,]+", self._env.get(name, "")) if each]

    def _share_git_history(self, top: Path) -> None:
        """Give a copy the history of its repository, from which some build backends derive the version."""
        copy = self._copies / top.relative_to("/")
        if not (copy / ".git").exists():
            repository = _run_git(top, "rev-parse", "--absolute-git-dir")
            _run_git(top, "clone", "--quiet", "--shared", "--bare", repository, str(copy / ".git"))
            _run_git(copy, "config", "core.bare", "false")
            _run_git(copy, "reset", "--quiet")


def hash_path(path: Path) -> str:
    """Return a digest of a file or of the files in a directory, following symlinks, or an empty string if it is missing."""
    files = sorted(path / name for name in walk_files(path)) if path.is_dir() else [path]
    existing = [each for each in files if each.is_file()]
    digests = [(each.name, hash_files(each.resolve().parent, [each.resolve().name])) for each in existing]
    return compute_cache_key(digests) if digests else ""


def _find_versioning_repository(project: Path) -> str:
    """Return the top directory of a project's checkout if its version can come from Git, or else an empty string."""
    files = (project / name for name in METADATA_FILES)
    uses_git = any(each.is_file() and _VERSION_FROM_GIT.search(each.read_bytes()) for each in files)
    return _run_git(project, "rev-parse", "--show-toplevel") if uses_git else ""


def _run_git(directory: Path, *args: str) -> str:
    """Return the output of a Git command, or an empty string if it fails. A build that needs Git then reports why."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("GIT_") or "CONFIG" in name}
    try:
        done = subprocess.run(("git", *args), cwd=directory, env=env, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        return ""
    return "" if done.returncode else done.stdout.strip()
