"""Builds a relocatable Python interpreter that contains an application's packages.

It runs on nodes without being installed there. The packages go in the interpreter's own directory, because a virtual
environment would record its original path. A runtime is cached by its interpreter and the exact files of its packages.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace
from packaging.utils import canonicalize_name

from swarmbus.features.applications.builders.binaries import find_system_requirements
from swarmbus.features.applications.builders.python.distributions import Package, get_host_architecture, select_wheel
from swarmbus.features.applications.builders.python.django_hook import build_django_hook
from swarmbus.features.applications.builders.python.drivers import Addition, list_driver_additions
from swarmbus.features.applications.builders.python.fixed_port import build_port_hook
from swarmbus.features.applications.builders.python.project_files import list_entered_directories, read_pyproject_table
from swarmbus.features.applications.builders.python.requirements_file import RequirementList, parse_requirement
from swarmbus.features.applications.builders.python.resolver import Resolution, Resolver
from swarmbus.features.applications.builders.python.source_builds import (
    build_package,
    format_search_path_line,
    install_packages,
    list_native_files,
)
from swarmbus.features.applications.builders.python.unusable_packages import (
    UnusablePackage,
    describe_failed_build,
    describe_missing_wheel,
    summarize_output,
)
from swarmbus.features.applications.builders.python.workspace import Workspace, hash_path
from swarmbus.features.applications.builders.runtime_libraries import SUPPLIED_LIBRARIES
from swarmbus.features.applications.detection.python import WHITENOISE_VARIABLE, find_supplied_servers
from swarmbus.kit.errors import InvalidArgument, Unavailable
from swarmbus.kit.runtime.elf_edits import strip_debug_sections
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory, hash_files, walk_files
from swarmbus.operations.packages.interpreter_sources import MIRROR_HINT, ensure_node_interpreter
from swarmbus.operations.packages.interpreters import Interpreter
from swarmbus.operations.packages.python_target import Target
from swarmbus.operations.packages.uv import UvFailed

_LAYOUT: Final = 4
"""The version of the cache layout. Change it whenever a code change makes the same inputs produce other files."""
_EXCLUDED: Final = shutil.ignore_patterns(
    "__pycache__", "test", "tests", "idlelib", "ensurepip", "include", "share", "config-*", "*.a", "site-packages"
)
_BATCHES: Final = 4
"""The number of compiler processes. It is fixed, because bytecode can depend on what a process compiled earlier."""
_SETUPTOOLS: Final = "setuptools<81"
"""The releases that have pkg_resources, which older packages import without declaring a dependency on it."""
_IMPORTS_PKG_RESOURCES: Final = re.compile(rb"(?m)^[ \t]*(?:import|from) pkg_resources\b")
_IMPORTS_DISTUTILS: Final = re.compile(rb"(?m)^(?:import|from) distutils\b")


class RuntimePlan(Struct, kw_only=True):
    """The contents of the runtime for one target."""

    target: Target
    interpreter_dir: Path = Path()
    wheels: list[str] = field(default_factory=list)
    """One requirement line for each wheel."""
    wheel_hashes: list[str] = field(default_factory=list)
    """The digests of the wheels that are files on this host."""
    refresh_flags: list[str] = field(default_factory=list)
    """The options that keep uv from using a cached wheel that a private index has replaced."""
    built: list[Path] = field(default_factory=list)
    """The directories of the packages that were built from source."""
    unusable: list[UnusablePackage] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class RuntimeBuilder:
    """Builds an application's runtime for each target. Its methods raise InvalidArgument or UvFailed."""

    def __init__(self, workspace: Workspace, resolver: Resolver, interpreter: Interpreter) -> None:
        self._workspace = workspace
        self._request = workspace.request
        self._resolver = resolver
        self._interpreter = interpreter
        self._builds: dict[Package, Path | UvFailed] = {}
        self._reported: set[str] = set()

    def plan(self, architecture: str, glibc: int) -> RuntimePlan:
        """Select or build the files of all packages. ``glibc`` is the minor version on the oldest node, or 0."""
        target = replace(self._interpreter.target, architecture=architecture)
        resolution = self._resolve(target)
        # Target the nodes' newer glibc only if that makes more wheels available. Otherwise, keep the older target, so
        # that nodes that join later with an older glibc can run the application.
        if glibc > target.glibc and (lacking := _count_lacking_wheels(resolution, target)):
            newer = replace(target, glibc=glibc)
            if _count_lacking_wheels(other := self._resolve(newer), newer) < lacking:
                target, resolution = newer, other
        plan = RuntimePlan(target=target, unusable=resolution.unusable)
        try:
            plan.interpreter_dir = ensure_node_interpreter(self._request, self._interpreter, architecture)
        except Unavailable as error:
            remedy = f"select another Python version in .python-version; {MIRROR_HINT}"
            label, reason = f"Python {target.full_version}", f"cannot be installed for {{nodes}}: {error}"
            plan.unusable.append(UnusablePackage("", label, reason, remedy))
            return plan
        for package in resolution.packages:
            if (wheel := select_wheel(package, target)) is not None:
                plan.wheels.append(package.format_requirement(wheel))
                plan.wheel_hashes += [hash_path(wheel.local_path)] if wheel.local_path else []
                plan.refresh_flags += package.refresh_flags
            elif package.source is None and not package.directory:
                plan.unusable.append(describe_missing_wheel(package.name, package.label, target))
            else:
                self._add_built_package(plan, package, glibc)
        self._add_own_project(plan, resolution.packages, glibc)
        if {each.name for each in resolution.packages} & {"psycopg", "psycopg-binary", "psycopg-c"} == {"psycopg"}:
            plan.warnings.append(
                f"psycopg has no binary package for Python {target.minor_version}, so it needs libpq.so.5 on the nodes"
                "\n  hint: on Debian and Ubuntu, run `apt install libpq5` on each node"
            )
        return plan

    def build(self, plan: RuntimePlan) -> Path:
        """Return a cached directory with the interpreter and the packages."""
        request = self._request
        built = [hash_files(each, sorted(walk_files(each))) for each in plan.built]
        has_src = any(name.startswith("src/") and name.endswith(".py") for name in request.files)
        modules = [request.directory / name for name in request.files if name.endswith(".py") and name != "setup.py"]
        needs_setuptools = _imports_setuptools_module(modules, plan.target)
        # The requirement lines are sorted, because their order doesn't affect the result.
        wheels = sorted(map(self._workspace.without_location, plan.wheels))
        inputs = (plan.interpreter_dir, wheels, plan.wheel_hashes, built, has_src, needs_setuptools)
        hooks = [hook] if (hook := build_django_hook(request.is_set) + build_port_hook(request)) else []
        key = compute_cache_key(_LAYOUT, inputs, self._is_setuptools_pinned(plan.target), *hooks)

        def fill(tree: Path) -> None:
            request.report("installing Python and the application's packages")
            interpreter = self._prepare_interpreter(plan.interpreter_dir)
            shutil.copytree(interpreter, tree, symlinks=True, dirs_exist_ok=True, copy_function=_link_or_copy)
            packages = find_site_packages(tree)
            self._install(plan, plan.wheels, packages)
            for each in plan.built:
                shutil.copytree(each, packages, symlinks=True, dirs_exist_ok=True, copy_function=_replace_with_copy)
            if needs_setuptools or _imports_setuptools_module(packages.rglob("*.py"), plan.target):
                self._add_setuptools(plan, packages)
            if has_src:
                (packages / "_app-src.pth").write_text(format_search_path_line("src"))
            if hooks:
                (packages / "_app_django.py").write_text(hook)
                (packages / "_app-django.pth").write_text("import _app_django\n")
            for script in (packages / "bin").glob("*"):
                script.replace(tree / "bin" / script.name)
            shutil.rmtree(packages / "bin", ignore_errors=True)
            self._compile_bytecode(tree, packages)

        return get_or_build_directory(request.cache / "python", key, request.clock, fill)

    def _resolve(self, target: Target) -> Resolution:
        """Resolve the application's packages, and add the servers and drivers that it needs but doesn't list."""
        program = self._interpreter.program
        packages, unusable = self._resolver.resolve(target, program)
        names = {each.name for each in packages} | {each.name for each in unusable}
        supplied = list(find_supplied_servers(self._request.start_commands))
        if self._request.is_set(WHITENOISE_VARIABLE):
            supplied.append("whitenoise")
        if missing := [each for each in supplied if each not in names]:
            pins = [f"{each.name}=={each.version}" for each in packages if each.version and not each.directory]
            servers = RequirementList(lines=missing, constraints=pins, options=self._resolver.list_options(target))
            added = self._resolver.resolve_list(servers, target, program)
            packages = packages + [each for each in added.packages if each.name not in names]
            unusable = unusable + added.unusable
        packages = packages + self._resolve_nested_projects(Resolution(packages, unusable), target)
        versions = {each.name: each.label.partition(" ")[2] for each in unusable}
        # A package from Git or from a directory can differ from the release that has its version.
        released = [
            each
            for each in packages
            if each.version and not each.directory and not (each.source and each.source.url.startswith("git+"))
        ]
        lacking = {each.name for each in unusable if each.needs_wheel}
        lacking |= {each.name for each in released if select_wheel(each, target) is None}
        versions |= {each.name: each.version for each in packages}
        resolution = Resolution(packages, unusable)
        for addition in list_driver_additions(versions, lacking, self._request.env):
            resolution = self._add_driver(resolution, addition, target)
        return resolution

    def _resolve_nested_projects(self, main: Resolution, target: Target) -> list[Package]:
        """Return the missing dependencies of a project in a subdirectory that a command runs, if all have wheels."""
        names = {each.name for each in main.packages} | {each.name for each in main.unusable}
        parsed = filter(None, map(parse_requirement, self._list_nested_requirements()))
        missing = [str(each) for each in parsed if canonicalize_name(each.name) not in names and not each.url]
        if not missing:
            return []
        pins = [f"{each.name}=={each.version}" for each in main.packages if each.version and not each.directory]
        wanted = RequirementList(lines=missing, constraints=pins, options=self._resolver.list_options(target))
        try:
            added = self._resolver.resolve_list(wanted, target, self._interpreter.program)
        except UvFailed:
            return []
        new = [each for each in added.packages if each.name not in names]
        return new if not added.unusable and all(select_wheel(each, target) for each in new) else []

    def _list_nested_requirements(self) -> Iterator[str]:
        for path in list_entered_directories(self._request.start_commands):
            if (project := self._workspace.directory / path) != self._workspace.project and self._resolver.file:
                with suppress(InvalidArgument, TypeError):
                    yield from map(str, read_pyproject_table(project, "project").get("dependencies", ()))

    def _add_driver(self, resolution: Resolution, addition: Addition, target: Target) -> Resolution:
        options = [*self._resolver.list_options(target), "--only-binary :all:"]
        for line in addition.alternatives:
            try:
                added = self._resolver.resolve_list(
                    RequirementList(lines=[line], options=options), target, self._interpreter.program
                )
            except UvFailed:
                continue
            if added.unusable:
                continue
            retained = {each.name: each for each in resolution.packages if each.name != addition.replaces}
            new = [each for each in added.packages if each.name not in retained]
            message = f"adding {', '.join(each.label for each in new)}, because {addition.reason}"
            if new and message not in self._reported:
                self._reported.add(message)
                self._request.report(message)
            return Resolution(
                [*retained.values(), *new], [each for each in resolution.unusable if each.name != addition.replaces]
            )
        return resolution

    def _add_built_package(self, plan: RuntimePlan, package: Package, glibc: int) -> None:
        target = plan.target
        if package not in self._builds:
            try:
                options = self._resolver.list_options(target)
                self._builds[package] = build_package(self._workspace, package, self._interpreter, options)
            except UvFailed as error:
                self._builds[package] = error
        if isinstance(built := self._builds[package], UvFailed):
            failed = describe_failed_build(package.name, package.label, target, built.stderr)
            remedy = f"correct the project in {package.directory}, so that `uv build --wheel` succeeds there"
            plan.unusable.append(
                failed._replace(reason="failed to build", remedy=remedy, is_changeable=False)
                if package.directory
                else failed
            )
            return
        native = list_native_files(built) if target.architecture else []
        needed, libraries = find_system_requirements(native, {each.name for each in native} | SUPPLIED_LIBRARIES)
        if native and target.architecture != get_host_architecture():
            obstacle = "this computer cannot compile it for that platform"
        elif glibc and needed > glibc:
            obstacle = f"a build on this computer needs glibc 2.{needed}, but a node has 2.{glibc}"
        else:
            plan.built.append(built)
            libraries += [f"glibc 2.{needed}"] * (not glibc and needed > target.glibc)
            if libraries:
                plan.warnings.append(
                    f"{package.label} was compiled here, and needs {', '.join(libraries)} on the nodes"
                )
            return
        missing = describe_missing_wheel(package.name, package.label, target, obstacle)
        remedy = f"deploy from a computer with the nodes' architecture and Linux distribution, or {missing.remedy}"
        plan.unusable.append(missing._replace(remedy=remedy, is_host_specific=True))

    def _add_own_project(self, plan: RuntimePlan, packages: Sequence[Package], glibc: int) -> None:
        """Install the application itself if it is a package, as Poetry and ``pip install .`` do."""
        directory, file = self._workspace.directory, self._resolver.file
        if file is None or file.name not in {"poetry.lock", "pyproject.toml"} or file.parent != directory:
            return
        poetry = read_pyproject_table(directory, "tool", "poetry")
        project = poetry | read_pyproject_table(directory, "project")
        name = re.sub(r"[-_.]+", "_", str(project.get("name", ""))).lower()
        has_modules = any(each.startswith((f"{name}/", f"{name}.py", "src/")) for each in self._request.files)
        if (
            any(each.directory == str(directory) for each in packages)
            or not (poetry.get("package-mode", True) if poetry else read_pyproject_table(directory, "build-system"))
            or not (has_modules or project.keys() & {"scripts", "packages"})
        ):
            return
        count = len(plan.unusable)
        self._add_built_package(plan, Package(name=name.replace("_", "-"), directory=str(directory)), glibc)
        # If the application itself can't be built as a package, only warn. Many applications declare a build system
        # that they never use, and run directly from their directory.
        for each in plan.unusable[count:]:
            plan.warnings.append(f"{each.name} is not installed as a package: {each.detail.rpartition(chr(10))[2]}")
        del plan.unusable[count:]

    def _install(self, plan: RuntimePlan, lines: Sequence[str], packages: Path) -> None:
        if lines:
            options = self._resolver.list_options(plan.target)
            flags = (*plan.target.uv_options, *plan.refresh_flags)
            install_packages(self._workspace, [*options, *lines], packages, self._interpreter, flags)

    def _add_setuptools(self, plan: RuntimePlan, packages: Path) -> None:
        """Install pkg_resources and distutils, unless the application chose a release of setuptools."""
        if (packages / "pkg_resources").exists() or self._is_setuptools_pinned(plan.target):
            return
        try:
            self._install(plan, [_SETUPTOOLS], packages)
        except UvFailed as error:
            if "No solution found" not in error.stderr:
                raise
            self._request.report(f"warning: cannot install setuptools: {summarize_output(error.stderr)}")

    def _is_setuptools_pinned(self, target: Target) -> bool:
        parsed = (parse_requirement(line) for each in self._resolver.read_lists(target) for line in each.lines)
        return any(each is not None and each.name.lower() == "setuptools" and each.specifier for each in parsed)

    def _prepare_interpreter(self, source: Path) -> Path:
        """Return a cached copy of an interpreter without packages, whose standard library is compiled."""
        name = self._interpreter.program.name

        def fill(tree: Path) -> None:
            shutil.copytree(
                source, tree, symlinks=True, ignore=_EXCLUDED, copy_function=_copy_stripped, dirs_exist_ok=True
            )
            make_self_contained(tree, source)
            for script in (tree / "bin").iterdir():
                if script.name != name:
                    script.unlink()
            for each in ("python", "python3"):
                (tree / "bin" / each).symlink_to(name)
            library = next(each.parent for each in tree.glob("lib/*/os.py") if not each.parent.is_symlink())
            (library / "site-packages").mkdir()
            self._compile_bytecode(tree, library)

        key = compute_cache_key(_LAYOUT, source)
        return get_or_build_directory(self._request.cache / "python-interpreters", key, self._request.clock, fill)

    def _compile_bytecode(self, tree: Path, directory: Path) -> None:
        # Omit timestamps from the bytecode, so that it stays valid on nodes, where modification times differ.
        args = ("-I", "-X", "utf8", "-m", "compileall", "-q", "--invalidation-mode", "unchecked-hash")
        files = walk_files(directory, f"{directory.relative_to(tree)}/", without={"__pycache__"})
        modules = sorted(os.fsencode(each) for each in files if each.endswith(".py"))

        def compile_batch(index: int) -> None:
            # Ignore compilation errors, because some packages include example files that don't compile.
            command, names = (self._interpreter.program, *args, "-i", "-"), b"\n".join(modules[index::_BATCHES])
            subprocess.run(command, input=names, cwd=tree, capture_output=True, check=False)

        with ThreadPoolExecutor(os.cpu_count(), "bytecode") as pool:
            list(pool.map(compile_batch, range(min(_BATCHES, len(modules)))))


def make_self_contained(tree: Path, source: Path) -> None:
    """Redirect the links that leave a copy of ``source``, or remove those to other files. A node would reject them."""
    for name in list(walk_files(tree)):
        link = tree / name
        if link.is_symlink() and not link.resolve().is_relative_to(tree.resolve()):
            link.unlink()
            if (target := (source / name).resolve()).is_relative_to(source.resolve()):
                link.symlink_to(os.path.relpath(target, (source / name).parent.resolve()))


def find_site_packages(tree: Path) -> Path:
    return next(each for each in tree.glob("lib/*/site-packages") if not each.parent.is_symlink())


def _count_lacking_wheels(resolution: Resolution, target: Target) -> int:
    remote = (each for each in resolution.packages if not each.directory)
    return len(resolution.unusable) + sum(select_wheel(each, target) is None for each in remote)


def _imports_setuptools_module(files: Iterable[Path], target: Target) -> bool:
    """Return whether any of these modules imports pkg_resources, or distutils on a Python that no longer has it."""
    patterns = [_IMPORTS_PKG_RESOURCES] + [_IMPORTS_DISTUTILS] * (target.version >= (3, 12))
    contents = (each.read_bytes() for each in files if each.is_file() and "setuptools" not in each.parts)
    relevant = (each for each in contents if b"pkg_resources" in each or b"distutils" in each)
    return any(pattern.search(content) for content in relevant for pattern in patterns)


def _copy_stripped(source: str, target: str) -> None:
    strip_debug_sections(content := bytearray(Path(source).read_bytes()))
    Path(target).write_bytes(content)
    shutil.copymode(source, target)


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # Some file systems have no hard links.
        shutil.copy(source, target)


def _replace_with_copy(source: str, target: str) -> None:
    # Remove an existing file instead of overwriting it, because it may be a hard link into uv's cache.
    Path(target).unlink(missing_ok=True)
    shutil.copy(source, target)
