"""Finds a deployed application by its name, or by its source directory.

Invariant: a directory never selects an application that is known to have another origin, or one of several candidates.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from swarmbus.features.applications.workflows.source.app_source import (
    AppOrigin,
    detect_app_origin,
    format_origin,
    is_different_app,
    is_same_app,
    list_push_targets,
)
from swarmbus.features.applications.workflows.source.stack_files import (
    STACK_FILES,
    default_stack_name,
    read_declared_name,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.stack_status import is_stack_process
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_expiries, list_stack_services
from swarmbus.spec.suggestions import did_you_mean

_ROOT_FILES: Final = (
    *STACK_FILES, "Procfile", "Dockerfile", "package.json", "go.mod", "pyproject.toml", "requirements.txt", "Pipfile",
    ".git",
)  # fmt: skip  # several items per line
"""A directory with one of these is a project of its own, so it doesn't belong to the application of its parent."""


async def list_processes_by_app(context: Context) -> dict[str, list[Service]]:
    """Return the services that run the code of each application that the user can see, ordered by name."""
    apps: dict[str, list[Service]] = {}
    for each in sorted(await context.client.services.list(Filters(labels={PROGRAM: ""})), key=lambda x: x.name):
        if (app := get_stack_name(each)) and is_stack_process(each.spec):
            apps.setdefault(app, []).append(each)
    return dict(sorted(apps.items()))


async def fetch_app_processes(context: Context, app: str) -> list[Service]:
    """Return the services that run an application's code. Raises NotFound if there are none."""
    apps = await list_processes_by_app(context)
    if app in apps:
        return apps[app]
    error = NotFound(f"application {app!r} not found in the cluster")
    if app and await list_stack_services(context, app):
        error.add_note(f"{app} has no process that was built from source: see `swarmctl why {app}`")
    else:
        error.add_note(did_you_mean(app, list(apps)) or "`swarmctl app ls` lists the applications")
    raise error


async def find_directory_app(context: Context, directory: Path = Path(), *, is_read_only: bool = False) -> str:
    """Return the name of the application that a directory belongs to, or an empty string outside any project.

    If the project isn't deployed, this is the name that it would get. Raises FailedPrecondition if that name belongs to
    a different application, or if several applications with other names were deployed from this source. Unless
    ``is_read_only`` is set, it also does if ``deploy`` may be meant to create a second one, as for staging.
    """
    try:
        directory = await asyncio.to_thread(directory.resolve)
    except OSError:  # The current directory was removed.
        return ""
    origins = await fetch_app_origins(context)
    for each in (directory, *directory.parents):
        declared, origin, is_root = await asyncio.to_thread(_inspect_directory, each)
        name = declared or default_stack_name(each)
        known = origins.get(name)
        targets = await asyncio.to_thread(list_push_targets, each)
        own = _select_pushed_apps(context, targets)
        if known is not None and (
            is_same_app(known, origin) or (is_root and not await asyncio.to_thread(is_different_app, known, origin))
        ):
            own.add(name)
        if len(own) > 1:
            raise _build_choice_error(f"this repository deploys several applications: {', '.join(sorted(own))}")
        if own:
            return own.pop()
        # A stack file with another name, as on a branch for staging, doesn't describe the repository's application.
        related = await list_related_apps(context, origins, origin._replace(repositories=()) if declared else origin)
        if len(related) == 1:
            (app,) = related
            is_renamed = origins[app].endswith(origin.location) and not app.startswith(f"{name}-")
            if is_read_only or (not declared and (is_renamed or await _is_outside_scope(context, name))):
                context.output.print_to_stderr(f"using application {app}, which was deployed from this source")
                return app
            raise _build_choice_error(f"this source is deployed as {app}, but this directory deploys {name}", app)
        if related:
            raise _build_choice_error(f"several applications were deployed from this source: {', '.join(related)}")
        if is_root and known is not None:
            raise _build_choice_error(f"{name} is a different application, deployed from {format_origin(known)}")
        if targets:
            error = _build_choice_error(f"this repository pushes to {'/'.join(targets[0])}, in another context")
            error.add_note(f"or select that context with `swarmctl context use {targets[0][0]}`")
            raise error
        if is_root:
            return name
    return ""


def _select_pushed_apps(context: Context, targets: Iterable[tuple[str, str]]) -> set[str]:
    return {app for cluster, app in targets if cluster in {"", context.context_name}}


async def choose_deploy_name(context: Context, directory: Path) -> str:
    """Return the application to deploy instead of creating the directory's, or an empty string.

    That is the one that the repository pushes to, or its only one if the user may not create another.
    For other users, a clone with another name deploys a second application, as for staging, with a warning.
    """
    declared, origin, _ = await asyncio.to_thread(_inspect_directory, directory)
    name, origins = declared or default_stack_name(directory), await fetch_app_origins(context)
    pushed = _select_pushed_apps(context, await asyncio.to_thread(list_push_targets, directory))
    if len(pushed) == 1 and not declared and name not in {*origins, *pushed}:
        context.output.print_to_stderr(f"using application {min(pushed)}, which this repository pushes to")
        return min(pushed)
    if not name or name in origins or not (related := await list_related_apps(context, origins, origin)):
        return ""
    if len(related) == 1 and not declared and await _is_outside_scope(context, name):
        context.output.print_to_stderr(f"using application {related[0]}, which was deployed from this source")
        return related[0]
    context.output.print_to_stderr(
        f"warning: this source is already deployed as {', '.join(related)}, but this directory has another name\n"
        f"  hint: to select {related[0]}, use `swarmctl deploy --name {related[0]}`"
    )
    return ""


async def _is_outside_scope(context: Context, stack: str) -> bool:
    allowed = (await context.client.whoami()).stacks
    return bool(allowed) and not matches_any_stack(stack, allowed)


async def fetch_app_origins(context: Context) -> dict[str, str]:
    apps = await list_processes_by_app(context)
    return {name: processes[0].spec.annotations.labels[PROGRAM] for name, processes in apps.items()}


async def list_related_apps(context: Context, origins: Mapping[str, str], origin: AppOrigin) -> list[str]:
    """Return the applications that were deployed from a source, without the previews of other directories."""
    related = [name for name, label in origins.items() if is_same_app(label, origin)]
    previews = await list_stack_expiries(context) if related else {}
    return [name for name in related if name not in previews or origins[name].endswith(origin.location)]


def _inspect_directory(directory: Path) -> tuple[str, AppOrigin, bool]:
    """Return the name in a directory's stack file, the directory's origin, and whether it is the root of a project."""
    declared = read_declared_name(directory)
    is_root = bool(declared) or any(os.path.exists(directory / name) for name in _ROOT_FILES)
    return declared, detect_app_origin(directory), is_root


def _build_choice_error(reason: str, app: str = "APP") -> FailedPrecondition:
    return FailedPrecondition(reason, hint=f"specify the application with --app {app}")
