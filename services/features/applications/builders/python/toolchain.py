"""Assembles a Python application's toolchain: its runtimes, its default build commands, and its description.

Python is added to the image of an application that has Python dependencies or names a Python version.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.builders.python.distributions import get_host_architecture
from swarmbus.features.applications.builders.python.django import list_django_commands
from swarmbus.features.applications.builders.python.drivers import list_driver_needs
from swarmbus.features.applications.builders.python.extras import (
    EXTRAS_VARIABLE,
    PRODUCTION_NAMES,
    Extra,
    format_extras_hint,
    read_extras,
    select_named_extras,
    select_needed_extras,
)
from swarmbus.features.applications.builders.python.package_changes import suggest_package_changes
from swarmbus.features.applications.builders.python.project_files import (
    PYPROJECT,
    find_dependency_file,
    find_project_directory,
    find_unlocked_file,
    is_lock_file,
    read_project_text,
)
from swarmbus.features.applications.builders.python.resolver import Resolver
from swarmbus.features.applications.builders.python.runtime import RuntimeBuilder, find_site_packages
from swarmbus.features.applications.builders.python.unusable_packages import build_unusable_error
from swarmbus.features.applications.builders.python.version_choice import choose_interpreter, suggest_version
from swarmbus.features.applications.builders.python.workspace import Workspace
from swarmbus.features.applications.builders.toolchain import BuildCommand, BuildRequest, Toolchain
from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.procfile import choose_concurrency
from swarmbus.features.applications.detection.static_site import detect_mkdocs_site
from swarmbus.features.applications.special_variables import (
    DISABLE_FROZEN_LOCKFILE,
    PYTHON_PACKAGE_CHANGES,
    PYTHON_PACKAGES_DATE,
)
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.text import format_count, format_names
from swarmbus.operations.packages.build_tools import ensure_uv
from swarmbus.operations.packages.python_target import Target

_SERVERS: Final = {
    **{name: name for name in ("gunicorn", "uvicorn", "hypercorn", "daphne", "granian", "uwsgi")},
    "waitress-serve": "waitress",
}
"""The package that provides each server's command."""
_TIME_ZONE_ENV: Final = {"PYTHONTZPATH": "/usr/share/zoneinfo:/usr/lib/zoneinfo:/usr/share/lib/zoneinfo:/etc/zoneinfo"}
"""Python's standard search path for time zones. Some interpreters instead search their original directory."""


def build_python_toolchain(request: BuildRequest, file: Path | None) -> Toolchain:
    """Return the toolchain for the dependencies in ``file``. Raises InvalidArgument or FailedPrecondition."""
    ensure_uv(request)
    project = find_project_directory(request.directory.resolve(), file)
    try:
        return _build_from_file(request, file, project)
    except InvalidArgument as error:
        if file is None or not is_lock_file(file) or {each.path for each in error.problems} != {file.name}:
            raise
        if (unlocked := find_unlocked_file(file, project)) is None:
            raise
        if not request.is_set(DISABLE_FROZEN_LOCKFILE):
            *others, last = error.problems
            step = format_env_hint(f"{DISABLE_FROZEN_LOCKFILE}=1")
            hints = (last.hint, f"to install versions that the lock file doesn't have, {step}")
            raise InvalidArgument.of((*others, replace(last, hint="; or, ".join(filter(None, hints))))) from None
    request.report(f"warning: {_describe_unfrozen_lock(file)}")
    return _build_from_file(request, unlocked, project)


def _describe_unfrozen_lock(file: Path) -> str:
    return f"{DISABLE_FROZEN_LOCKFILE} is set, so the packages may differ from {file.name}"


def _build_from_file(request: BuildRequest, file: Path | None, project: Path) -> Toolchain:
    extras = read_extras(project, file)
    if EXTRAS_VARIABLE in request.env:
        return _build_with_extras(request, file, select_named_extras(extras, request.env[EXTRAS_VARIABLE]), extras)
    tokens = list_command_tokens(request.directory, request.start_commands)
    servers = [frozenset({name}) for command, name in _SERVERS.items() if command in tokens]
    if extras and (needed := select_needed_extras(project, extras, (*list_driver_needs(request.env), *servers))):
        try:
            return _build_with_extras(request, file, needed, extras)
        except (FailedPrecondition, InvalidArgument) as error:
            if request.canceled.is_set():
                raise
            names = ", ".join(each.name for each in needed)
            request.report(f"warning: continuing without the optional dependencies in {names}: {error}")
    return _build_with_extras(request, file, [], extras)


def _build_with_extras(
    request: BuildRequest, file: Path | None, selected: Sequence[Extra], extras: Sequence[Extra]
) -> Toolchain:
    architectures, is_site = request.choose_architectures(), _is_mkdocs_site(request)
    with TemporaryDirectory(prefix="swarmbus-python-") as scratch:
        workspace = Workspace(request, Path(scratch), find_project_directory(request.directory.resolve(), file))
        resolver = Resolver(workspace, file, selected)
        choice = choose_interpreter(workspace, resolver, list(architectures.nodes))
        builder = RuntimeBuilder(workspace, resolver, choice.interpreter)
        plans = {each: builder.plan(each, architectures.glibc.get(each, 0)) for each in architectures.nodes}
        if unusable := {each: plan.unusable for each, plan in plans.items() if plan.unusable}:
            error = build_unusable_error(unusable, architectures)
            error.add_note(f"the application uses Python {choice.interpreter.target.full_version} ({choice.reason})")
            hint = suggest_version(workspace, resolver, list(architectures.nodes), choice.interpreter)
            if hint := hint or suggest_package_changes(request.env, (*each for each in unusable.values())):
                error.add_note(hint)
            raise error
        trees = {each: builder.build(plan) for each, plan in plans.items()}
        packages = find_site_packages(next(iter(trees.values())))
        first, last = tuple(_find_hook(request, "pre_compile")), tuple(_find_hook(request, "post_compile"))
        last = (*list_django_commands(request, packages, partial(_suggest_extra, selected, extras)), *last)
        local = trees.get(get_host_architecture())
        if local is None and (first or last or request.command or is_site):
            if (plan := builder.plan("", 0)).unusable:
                raise build_unusable_error({"": plan.unusable}, architectures)
            local = builder.build(plan)
        target = next(iter(plans.values())).target
        warnings = (*choice.warnings, *(each for plan in plans.values() for each in plan.warnings))
        warnings += tuple(_warn_about_package_versions(resolver))
        advice = () if resolver.date else tuple(_warn_about_unpinned_packages(resolver, target))
    if EXTRAS_VARIABLE not in request.env:
        warnings += tuple(_warn_about_production_extras(selected, extras))
    source = " with ".join(filter(None, (file.name if file else "", ", ".join(each.name for each in selected))))
    source = " and ".join(filter(None, (source, PYTHON_PACKAGE_CHANGES * any(resolver.changes))))
    env = _TIME_ZONE_ENV | _read_flask_app(request.directory)
    count = format_count(len(list(packages.glob("*.dist-info"))), "package")
    platforms = f" for {' and '.join(trees)}" if len(trees) > 1 else ""
    origin = " from conda-forge" if choice.interpreter.is_from_conda else ""
    version = f"Python {choice.interpreter.target.full_version}"
    return Toolchain(
        version="" if is_site else version,
        summary=f"{f'{count} from {source}, ' if source else ''}{version}{origin}{platforms} ({choice.reason})",
        warnings=tuple(dict.fromkeys(warnings)),
        advice=advice,
        runtimes={} if is_site else {architecture: (tree,) for architecture, tree in trees.items()},
        task_env=env | choose_concurrency(request.directory, request.start_commands),
        build_env=env,
        build_path=(local / "bin",) if local else (),
        install_commands=first,
        build_commands=(BuildCommand("mkdocs build", "list MkDocs, its theme, and its plugins in requirements.txt"),)
        * is_site,
        finish_commands=last,
        pins=workspace.pins,
    )


def _is_mkdocs_site(request: BuildRequest) -> bool:
    """Return whether the application only serves the output directory of MkDocs."""
    lines = [each.line for each in detect_mkdocs_site(request.directory)]
    return bool(lines) and lines == list(request.start_commands)


def _suggest_extra(selected: Sequence[Extra], extras: Sequence[Extra], module: str) -> str:
    """Return the command that installs the extra with a package that is named like a module, or an empty string."""
    word = module.lower().replace("_", "-")
    others = sorted(
        (each for each in extras if each not in selected), key=lambda each: each.name not in PRODUCTION_NAMES
    )
    if found := next((each for each in others if any(word in name for name in each.packages)), None):
        return f"to install {module}, {format_extras_hint(each.name for each in (*selected, found))}"
    return ""


def _warn_about_production_extras(selected: Sequence[Extra], extras: Sequence[Extra]) -> Iterator[str]:
    for extra in extras:
        if extra.name in PRODUCTION_NAMES and extra not in selected and extra.packages:
            hint = format_extras_hint((each.name for each in (*selected, extra)), has_failed=False)
            yield f"the optional dependencies in {extra.name} are not installed\n  hint: to install them, {hint}"


def _read_flask_app(directory: Path) -> dict[str, str]:
    """Return FLASK_APP from .flaskenv, which isn't uploaded because its other settings can be secret or unsafe."""
    text = read_project_text(file) if (file := directory / ".flaskenv").is_file() else ""
    found = re.search(r"""(?m)^(?:export\s+)?FLASK_APP\s*=\s*["']?([\w./:()-]+)""", text)
    return {"FLASK_APP": found[1]} if found else {}


def _find_hook(request: BuildRequest, name: str) -> Iterator[BuildCommand]:
    """Yield the command for a script that Heroku's Python buildpack runs, if the application has it."""
    if (path := f"bin/{name}") in request.files:
        yield BuildCommand(f"chmod +x {path} && {path}", label=path)


def _warn_about_package_versions(resolver: Resolver) -> Iterator[str]:
    if resolver.file is not None and resolver.has_updated_lock:
        yield _describe_unfrozen_lock(resolver.file)
    if resolver.date is not None:
        yield (
            f"the packages are from {resolver.date}, so they lack later security fixes\n"
            f"  hint: once the application supports newer ones, "
            + format_env_hint(PYTHON_PACKAGES_DATE, subcommand="unset", has_failed=False)
        )


def _warn_about_unpinned_packages(resolver: Resolver, target: Target) -> Iterator[str]:
    if (file := resolver.file) is None:
        return
    risk = "a later deployment may get different versions"
    if file.name == PYPROJECT:
        yield f"{file.name} has no lock file that swarmctl reads: {risk}\n  hint: run `uv lock` or `poetry lock`"
    elif loose := [*each.list_unpinned_packages() for each in resolver.read_lists(target)]:
        # Don't suggest `uv pip compile`. It drops private indexes, so a private name could install a public package.
        hint = "run `pipenv lock`" if file.name == "Pipfile" else "add an exact version to each, as in NAME==1.2.3"
        yield f"{file.name} does not pin {format_names(loose)}: {risk}\n  hint: {hint}"


_RUNS_PYTHON = re.compile(r"\bpython[\d.]*\b|\.py\b")


def prepare_python(request: BuildRequest) -> Toolchain | None:
    """Return the Python toolchain of an application, or None if it uses the nodes' Python or none at all."""
    file = find_dependency_file(
        request.directory.resolve(), is_site=_is_mkdocs_site(request), commands=request.start_commands
    )
    names_version = any((request.directory / name).is_file() for name in (".python-version", "runtime.txt"))
    runs_python = names_version and any(map(_RUNS_PYTHON.search, request.start_commands))
    if file is None and not runs_python and not request.env.get(PYTHON_PACKAGE_CHANGES, "").strip():
        return None
    return build_python_toolchain(request, file)
