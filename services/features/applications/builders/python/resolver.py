"""Determines the packages that an application needs on a target, from any supported dependency file.

Unpinned packages keep the versions of the last release until the requirements change. A resolution is also cached,
unless a requirement's content can change without notice, as with a Git branch. Unlike PyPI, a private index can replace
a file, so the files of its packages are looked up again.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from swarmbus.features.applications.builders.pins import Pin, report_unavailable_pin
from swarmbus.features.applications.builders.python.distributions import Package, PackageFile, list_locked_packages
from swarmbus.features.applications.builders.python.drivers import list_driver_limits
from swarmbus.features.applications.builders.python.extras import Extra
from swarmbus.features.applications.builders.python.package_changes import read_package_changes
from swarmbus.features.applications.builders.python.package_date import list_date_flags, read_package_date
from swarmbus.features.applications.builders.python.pipenv import read_pipenv_requirements
from swarmbus.features.applications.builders.python.poetry import read_poetry_lock, read_poetry_project
from swarmbus.features.applications.builders.python.project_files import (
    PYPROJECT,
    get_table,
    has_static_metadata,
    is_lock_file,
    read_pyproject_table,
    read_toml,
)
from swarmbus.features.applications.builders.python.requirements_file import (
    RequirementList,
    parse_requirement,
    read_requirements_file,
)
from swarmbus.features.applications.builders.python.unusable_packages import (
    UnusablePackage,
    parse_resolution_error,
    summarize_output,
)
from swarmbus.features.applications.builders.python.workspace import METADATA_FILES, Workspace, hash_path
from swarmbus.features.applications.special_variables import DISABLE_FROZEN_LOCKFILE
from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory
from swarmbus.operations.packages.python_target import GLIBC_BASELINE, Target
from swarmbus.operations.packages.uv import UvFailed

UNUSABLE_PACKAGES_MAX: Final = 25
"""The number of unavailable packages after which the search for further ones stops."""
LOCAL_PROJECTS_MAX: Final = 500
_CACHE_ENTRIES_MAX: Final = 2000
_REMOTE_URL: Final = re.compile(r"git\+|https?://")
_PINNED_COMMIT: Final = re.compile(r"git\+.*@[0-9a-f]{40}\b")
_OTHER_OWN_VERSION: Final = re.compile(r"has version `\S+`, but the lockfile records")
_UNREADABLE_LOCK: Final = re.compile(r"Failed to parse `[^`]*uv\.lock`|unsupported schema version")
_STALE_LOCK: Final = "needs to be updated"


class Resolution(NamedTuple):
    packages: list[Package]
    unusable: list[UnusablePackage]


class _IncompleteResolution(Exception):
    """Keeps a resolution with unusable packages out of the cache."""

    def __init__(self, resolution: Resolution) -> None:
        self.resolution = resolution


class Resolver:
    """Resolves the dependencies in one file. Its methods raise InvalidArgument or UvFailed."""

    def __init__(self, workspace: Workspace, file: Path | None, extras: Sequence[Extra]) -> None:
        self._workspace = workspace
        self.file = file
        self.extras = extras
        self.date = None if file and is_lock_file(file) else read_package_date(workspace.request.env)
        """The day after which releases are ignored, except for the packages that the build adds."""
        self.changes = read_package_changes(workspace.request.env)
        self.has_updated_lock = False
        """Whether a copy of an outdated uv.lock was updated."""
        self._name = file.name if file else ""
        self._pylock: tuple[dict[str, Any], Path] | None = None

    def resolve(
        self, target: Target, python: Path, *, is_shallow: bool = False, excluded: Sequence[str] = ()
    ) -> Resolution:
        """Return the packages for a target. ``python`` builds the metadata of source packages.

        If ``is_shallow`` is set, only the packages that the file lists are resolved, which builds nothing.
        """
        changes = self.changes
        found = self._resolve_file(target, python, excluded, is_shallow=is_shallow)
        for lines, limits in ((changes.replacing, []), (changes.added, list_date_flags(self.date))):
            if not lines:
                continue
            versions = {each.name: each.version for each in found.packages if not each.directory}
            names = {each.name for each in found.packages} | {each.name for each in found.unusable}
            pins = [f"{name}=={version}" for name, version in versions.items() if version]
            wanted = RequirementList(
                lines=list(lines),
                constraints=[*pins, *list_driver_limits(versions)],
                options=self.list_options(target),
                excluded=[*excluded, *changes.omitted, *sorted(names - versions.keys())],
                is_complete=is_shallow,
            )
            added = self.resolve_list(wanted, target, python, limits)
            new = [each for each in added.packages if each.name not in names]
            found = Resolution(found.packages + new, found.unusable + added.unusable)
        return found

    def _resolve_file(self, target: Target, python: Path, excluded: Sequence[str], *, is_shallow: bool) -> Resolution:
        if self._name in {"uv.lock", "pylock.toml"}:
            try:
                self._pylock = self._pylock or self._read_pylock(python)
                locked = self._restore_paths(list_locked_packages(*self._pylock, target))
                return Resolution([each for each in locked if each.name not in self.changes.excluded], [])
            except (AttributeError, KeyError, TypeError, ValueError) as error:
                raise _invalid_file_error(self._name, error) from None
        parts = [
            self.resolve_list(
                replace(self._apply_changes(each, excluded), is_complete=each.is_complete or is_shallow),
                target,
                python,
                list_date_flags(self.date),
            )
            for each in self.read_lists(target)
        ]
        return Resolution([*each.packages for each in parts], [*each.unusable for each in parts])

    def _apply_changes(self, listed: RequirementList, excluded: Sequence[str]) -> RequirementList:
        """Replace packages in a list, so that they fit the others. If that isn't possible, leave them for later."""
        changes = self.changes
        if not changes.replacing or listed.is_complete or listed.project or listed.directories or self.date:
            return replace(listed, excluded=[*excluded, *changes.excluded])

        def is_retained(line: str) -> bool:
            return (parsed := parse_requirement(line)) is None or canonicalize_name(parsed.name) not in changes.excluded

        return replace(
            listed,
            lines=[*filter(is_retained, listed.lines), *changes.replacing],
            constraints=list(filter(is_retained, listed.constraints)),
            hashes={name: each for name, each in listed.hashes.items() if name not in changes.excluded},
            excluded=[*excluded, *changes.omitted],
        )

    def read_lists(self, target: Target) -> list[RequirementList]:
        """Return the requirements that the file lists, or nothing if it is a lock file that has the packages' URLs."""
        directory, file = self._workspace.project, self.file
        try:
            if file is None or file.name in {"uv.lock", "pylock.toml"}:
                return []
            if file.suffix in {".txt", ".in"}:
                return [read_requirements_file(file, directory)]
            if file.name == "poetry.lock":
                return read_poetry_lock(self._poetry_lock, directory, target, self.extras)
            if file.name.startswith("Pipfile"):
                return read_pipenv_requirements(file)
            if file.name != PYPROJECT:
                return [RequirementList(directories=[(directory, "")])]
            project = read_pyproject_table(directory, "project")
            if "dependencies" not in project and read_pyproject_table(directory, "tool", "poetry", "dependencies"):
                return [read_poetry_project(directory, target, self.extras)]
            return [RequirementList(project=directory)]
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise _invalid_file_error(self._name, error) from None

    def list_options(self, target: Target) -> list[str]:
        """Return the lines that specify where packages come from."""
        options = dict.fromkeys(*each.options for each in self.read_lists(target))
        return [each for each in options if not each.startswith(("--require-hashes", "--no-binary", "--only-binary"))]

    def resolve_list(
        self, wanted: RequirementList, target: Target, python: Path, limits: Sequence[str] = ()
    ) -> Resolution:
        request, projects = self._workspace.request, list(self._find_local_projects(wanted))
        glibc = f" with glibc 2.{target.glibc}" if target.glibc != GLIBC_BASELINE else ""
        pin = Pin(
            f"Python packages for {target.architecture or 'the build'}{glibc}",
            # Logins and the directories of local files differ between computers.
            [re.sub(r"file://\S*/|//[^/\s]*@", "", each) for each in (*wanted.lines, *wanted.constraints)],
            [_describe_dependencies(each) for each in projects],
            (target.minor_version, *self._list_extra_flags(wanted), *limits),
        )
        # A target without an ABI is used only to choose a Python version.
        is_update = request.updates_runtimes and bool(target.abi)
        preferred = {} if is_update else pin.read_versions(request)
        mutable = [line for line in wanted.lines if _REMOTE_URL.search(line) and not _PINNED_COMMIT.search(line)]
        sources = [*_list_source_tables(project) for project in projects]
        if is_update or mutable or any("git" in each or "url" in each for each in sources):
            names = (each.name for each in map(parse_requirement, mutable) if each is not None)
            flags = ["--refresh"] if is_update else [f"--refresh-package={name}" for name in names]
            found = self._compile(wanted, target, python, [*limits, *flags], preferred)
        else:
            found = self._resolve_cached(wanted, target, python, limits, preferred)
        if target.abi:
            self._workspace.pins |= pin.encode(_map_versions(found.packages))
            for name, version in _map_versions(found.packages).items():
                if preferred.get(name, version) != version:
                    report_unavailable_pin(request, f"{name} {preferred[name]}", f"uv selected {version}")
        return found

    def _resolve_cached(
        self, wanted: RequirementList, target: Target, python: Path, limits: Sequence[str], preferred: Mapping[str, str]
    ) -> Resolution:
        workspace, cache = self._workspace, self._workspace.request.cache / "python-resolutions"
        inputs = [
            *wanted.local_files,
            *(x for each in self._find_local_projects(wanted) for x in _list_metadata_files(each)),
        ]

        text = workspace.without_location(repr(wanted)) + "".join((*self._list_extra_flags(wanted), *limits))
        files = [(workspace.without_location(str(each)), hash_path(each)) for each in inputs]
        key = compute_cache_key(text, repr(target), self._settings_hash, files)

        def store(entry: Path) -> None:
            resolution = self._compile(wanted, target, python, list(limits), preferred)
            if resolution.unusable:
                raise _IncompleteResolution(resolution)
            (entry / "packages.json").write_bytes(msgspec.json.encode(resolution.packages))
            (entry / "directory").write_bytes(bytes(workspace.directory))

        def is_usable(entry: Path) -> bool:
            return entry.exists() and all(
                preferred.get(x.name, x.version) == x.version for x in self._read_entry(entry)
            )

        if preferred and not is_usable(cache / key):
            key = compute_cache_key(key, preferred)
        try:
            entry = get_or_build_directory(cache, key, workspace.request.clock, store, entries_max=_CACHE_ENTRIES_MAX)
        except _IncompleteResolution as incomplete:
            return incomplete.resolution
        packages = self._read_entry(entry)
        flags = [*each.refresh_flags for each in packages]
        # Skip the refresh if the target has no ABI. Such a target is used only to choose a Python version.
        if not flags or not target.abi:
            return Resolution(packages, [])
        pins = [f"{each.name}=={each.version}" for each in packages if each.version and not each.directory]
        return self._compile(replace(wanted, constraints=[*wanted.constraints, *pins]), target, python, flags, {})

    def _read_entry(self, entry: Path) -> list[Package]:
        """Return the packages of a cached resolution, with the paths of this checkout."""
        packages = msgspec.json.decode((entry / "packages.json").read_bytes(), type=list[Package])
        new = self._workspace.directory
        old = os.fsdecode((entry / "directory").read_bytes()) if (entry / "directory").exists() else new
        return self._restore_paths(packages, lambda x: new / x.relative_to(old) if x.is_relative_to(old) else x)

    def _compile(
        self, wanted: RequirementList, target: Target, python: Path, flags: list[str], preferred: Mapping[str, str]
    ) -> Resolution:
        """Run uv's resolver. It stops at the first unavailable package, so exclude that one and repeat."""
        workspace = self._workspace
        for project in self._find_local_projects(wanted):
            workspace.copy_project(project)
        lines = [f"{workspace.copy_project(path).as_uri()}{suffix}" for path, suffix in wanted.directories]
        inputs = [workspace.write_lines([*wanted.options, *wanted.lines, *lines])]
        if wanted.project is not None:
            inputs.append(str(workspace.copy_project(wanted.project) / PYPROJECT))
        output = workspace.create_directory() / "pylock.toml"
        if preferred:
            output.write_text(_format_preferences(preferred))
        args = (
            "pip", "compile", "--quiet", "--no-header", "--no-universal", "--output-file", str(output), *inputs,
            "--python", str(python), *target.uv_options, "--constraints", workspace.write_lines(wanted.constraints),
            *(["--no-deps"] if wanted.is_complete else []),
            *self._list_extra_flags(wanted),
            *flags,
        )  # fmt: skip  # related arguments share a line
        unusable: dict[str, UnusablePackage] = {}
        while len(unusable) < UNUSABLE_PACKAGES_MAX:
            try:
                workspace.run_uv(*args, "--excludes", workspace.write_lines([*wanted.excluded, *unusable]))
                packages = self._restore_paths(list_locked_packages(read_toml(output), output.parent, target))
                return _check_hashes(packages, wanted.hashes, list(unusable.values()), self._name)
            except UvFailed as error:
                found = parse_resolution_error(error.stderr, target)
                if found is None and not unusable:
                    raise
                if found is None or found.name in unusable:
                    remedy, detail = "resolve the conflict between the requirements", summarize_output(error.stderr)
                    unusable[""] = UnusablePackage(
                        "", "the remaining requirements", "are unsatisfiable", remedy, detail
                    )
                    break
                unusable[found.name] = found
        return Resolution([], list(unusable.values()))

    def _list_extra_flags(self, wanted: RequirementList) -> list[str]:
        if wanted.project is None:
            return []
        return [each.uv_flag for each in self.extras]

    def _find_local_projects(self, wanted: RequirementList) -> Iterator[Path]:
        """Yield the local projects that requirements refer to, directly or through ``tool.uv.sources``."""
        projects = [path for path, _ in wanted.directories] + ([wanted.project] if wanted.project else [])
        if wanted.project is not None:
            root = self._workspace.root
            members = read_pyproject_table(root, "tool", "uv", "workspace").get("members", ())
            projects += [root, *(path for each in members if each != "." for path in sorted(root.glob(each)))]
        projects = [each for each in dict.fromkeys(projects) if each.is_dir()]
        for project in projects:  # The loop appends each project's own path dependencies.
            yield project
            paths = ((project / each["path"]).resolve() for each in _list_source_tables(project) if "path" in each)
            projects += [each for each in paths if each.is_dir() and each not in projects]
            del projects[LOCAL_PROJECTS_MAX:]

    def _restore_paths(
        self, packages: Sequence[Package], convert: Callable[[Path], Path] | None = None
    ) -> list[Package]:
        """Convert paths: by default, from those in the copies of local projects to the original ones."""
        find_original = convert or self._workspace.find_original

        def restore(file: PackageFile) -> PackageFile:
            return file if (path := file.local_path) is None else replace(file, url=find_original(path).as_uri())

        return [
            replace(
                each,
                directory=each.directory and str(find_original(Path(each.directory))),
                wheels=tuple(map(restore, each.wheels)),
                source=each.source and restore(each.source),
            )
            for each in packages
        ]

    @cached_property
    def _settings_hash(self) -> str:
        return self._workspace.hash_uv_settings()

    @cached_property
    def _poetry_lock(self) -> dict[str, Any]:
        return read_toml(self._workspace.project / "poetry.lock")

    def _read_pylock(self, python: Path, *, updates_copy: bool = False) -> tuple[dict[str, Any], Path]:
        """Return the lock file in the standard format, and the directory at which its relative paths start.

        ``updates_copy`` accepts a lock file in which only the versions of the project's own packages are outdated.
        """
        assert self.file is not None, "only a lock file is exported"
        if self.file.name == "pylock.toml":
            return read_toml(self.file), self.file.parent
        workspace, project, root = self._workspace, self._workspace.project, self.file.parent
        sources = [get_table(each, "source") for each in read_toml(self.file).get("package", ())]
        paths = (each.get("editable") or each.get("directory") or each.get("virtual") for each in sources)
        local = [(root / path).resolve() for path in paths if path and (root / path).is_dir()]
        if updates_copy or not all(map(has_static_metadata, local)):
            for each in (root, *local):
                workspace.copy_project(each)
            project = workspace.copy_project(project)
            # Copy uv.lock explicitly, because the project's copy lacks it if Git ignores it.
            (workspace.copy_project(root) / "uv.lock").write_bytes(self.file.read_bytes())
        output = workspace.create_directory() / "pylock.toml"
        is_unfrozen = workspace.request.is_set(DISABLE_FROZEN_LOCKFILE)
        no_dev = [] if any(each.is_group and each.name == "dev" for each in self.extras) else ["--no-dev"]
        try:
            workspace.run_uv(
                "export", "--quiet", *["--locked"] * (not updates_copy), *no_dev, "--no-header",
                "--output-file", str(output),
                "--python", str(python), *(each.uv_flag for each in self.extras),
                cwd=project,
            )  # fmt: skip  # related arguments share a line
        except UvFailed as error:
            if not updates_copy and _OTHER_OWN_VERSION.search(error.stderr):
                return self._read_pylock(python, updates_copy=True)
            if _STALE_LOCK in error.stderr and is_unfrozen and not updates_copy:
                return self._read_pylock(python, updates_copy=True)
            if _STALE_LOCK in error.stderr or "No solution found" in error.stderr:
                raise _stale_lock_error() from None
            if _UNREADABLE_LOCK.search(error.stderr):
                raise InvalidArgument.at(
                    "uv.lock", "cannot be read by this version of uv", hint="run `uv lock`"
                ) from None
            raise
        if updates_copy and _list_releases(workspace.copy_project(root) / "uv.lock") != _list_releases(self.file):
            if not is_unfrozen:
                raise _stale_lock_error()
            self.has_updated_lock = True
        return read_toml(output), output.parent


def _map_versions(packages: Sequence[Package]) -> dict[str, str]:
    """Return the versions of the packages, except for local projects and Git commits."""
    released = (x for x in packages if not x.directory and not (x.source and x.source.url.startswith("git+")))
    return {each.name: each.version for each in released if each.version}


def _format_preferences(versions: Mapping[str, str]) -> str:
    """Return an output file for uv, which keeps its versions where the requirements allow, and adds none of them."""
    tables = []
    for name, version in versions.items():
        with suppress(InvalidVersion):
            tables.append(f'{{name = "{name}", version = "{Version(version)}"}}')
    return f'lock-version = "1.0"\ncreated-by = "uv"\npackages = [{", ".join(tables)}]\n'


def _describe_dependencies(project: Path) -> str:
    """Return a text that changes with a local project's dependencies, but not with its other settings."""
    table = read_pyproject_table(project, "project")
    if "dependencies" not in table:
        return "".join(map(hash_path, _list_metadata_files(project)))
    others = (read_pyproject_table(project, "dependency-groups"), read_pyproject_table(project, "tool", "uv"))
    return repr((table["dependencies"], table.get("optional-dependencies"), others))


def _list_releases(lock: Path) -> set[str]:
    """Return the names, versions, and sources of a uv.lock's packages, except for local projects."""
    return {
        repr((each["name"], each.get("version"), source))
        for each in read_toml(lock).get("package", ())
        if (source := get_table(each, "source")).keys().isdisjoint({"editable", "directory", "virtual"})
    }


def _stale_lock_error() -> InvalidArgument:
    reason = f"is out of date: it does not match {PYPROJECT} and uv's settings"
    return InvalidArgument.at("uv.lock", reason, hint="run `uv lock`")


def _check_hashes(
    packages: Sequence[Package], hashes: Mapping[str, Sequence[str]], unusable: list[UnusablePackage], file_name: str
) -> Resolution:
    """Keep only the files whose digests are listed. uv verifies the digests when it installs the files."""
    checked = []
    for package in packages:
        allowed = hashes.get(canonicalize_name(package.name))
        if not allowed:
            checked.append(package)
            continue
        # If the index publishes no digest, or uses another algorithm, let uv compare the file with all listed digests.
        has_sha256 = any(each.startswith("sha256:") for each in allowed)
        files = {
            each: each if each.digest and has_sha256 else replace(each, digest=" --hash=".join(allowed))
            for each in (*package.wheels, *filter(None, [package.source]))
            if each.digest in allowed or not each.digest or not has_sha256
        }
        if files:
            wheels = tuple(files[each] for each in package.wheels if each in files)
            checked.append(replace(package, wheels=wheels, source=package.source and files.get(package.source)))
        else:
            reason = f"has no file for this platform that matches the hashes in {file_name}"
            unusable.append(
                UnusablePackage(package.name, package.label, reason, "regenerate the hashes", is_changeable=False)
            )
    return Resolution(checked, unusable)


def _list_source_tables(project: Path) -> list[dict[str, Any]]:
    sources = read_pyproject_table(project, "tool", "uv", "sources").values()
    tables = [get_table(table) for each in sources for table in (each if isinstance(each, list) else [each])]
    lines = read_pyproject_table(project, "project").get("dependencies", ())
    return tables + [{"url": line} for line in lines if _REMOTE_URL.search(line) and not _PINNED_COMMIT.search(line)]


def _list_metadata_files(project: Path) -> list[Path]:
    """Return the files from which a local project's dependencies can be read."""
    archives = (project / each["path"] for each in _list_source_tables(project) if "path" in each)
    return [
        *(project / name for name in METADATA_FILES),
        *sorted(project.glob("*requirements*")),
        *(each for each in archives if each.is_file()),
    ]


def _invalid_file_error(name: str, error: Exception) -> InvalidArgument:
    detail = f"{error} is missing" if isinstance(error, KeyError) else str(error).partition("\n")[0]
    return InvalidArgument.at(name, f"has an invalid entry: {detail}", hint="correct the entry, or regenerate the file")
