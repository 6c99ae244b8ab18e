"""Builds the code that an application runs again, from the current directory or its repository.

Invariants:

- Only deployed code is built. A commit must be in the user's own history, because any operator can name one.
- Changed variables stay stored only if the cluster still releases, or has released, the build that has them.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from swarmbus.features.applications.git.commit_deploy import CommitSource, Pusher, open_commit
from swarmbus.features.applications.git.repository import GitError, run_git
from swarmbus.features.applications.workflows.build_inputs import NeedsRebuild, fetch_build_records
from swarmbus.features.applications.workflows.environment import check_variables
from swarmbus.features.applications.workflows.source.app_setup import SetupOffer
from swarmbus.features.applications.workflows.source.app_source import detect_app_origin, is_in_history, is_same_app
from swarmbus.features.applications.workflows.source.directory_deploy import Checkout, deploy_app, load_app
from swarmbus.features.releases.records import ReleaseState, find_current_release
from swarmbus.features.releases.workflows.deploying.deployment import Deployment
from swarmbus.features.releases.workflows.planning.planner import plan_stack
from swarmbus.features.releases.workflows.stack.options import DeployOptions
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.workloads.app_variables import PROGRAM, Changes, VariableChanges
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.context import CallbackReporter, Context, fetch_cluster_time
from swarmbus.operations.stacks import list_app_processes, list_stack_expiries
from swarmbus.operations.variables_record import (
    AppVariables,
    add_variables,
    apply_changes,
    fetch_variables,
    invert_changes,
    update_variables,
)


async def stage_changes(context: Context, app: str, changes: Changes) -> AppVariables:
    """Store changes without updating a process, and return the previous variables."""
    check_variables(changes)
    specs, is_admin = [each.spec for each in await list_app_processes(context, app)], await context.is_admin()
    admin_only = await fetch_admin_only(context, specs)

    def change(old: AppVariables) -> AppVariables:
        new = apply_changes(old, VariableChanges(values=dict(changes), unapproved=() if is_admin else tuple(changes)))
        for spec in specs:
            add_variables(spec, new, admin_only)  # Reject the change before it is stored.
        return new

    return (await update_variables(context.client, app, change, is_admin=is_admin))[0]


async def rebuild_app(deployment: Deployment, app: str, needed: NeedsRebuild, changes: Changes) -> None:
    """Deploy the code of ``needed.app`` as ``app``, with these changes. Raises ``needed`` if its source isn't here."""
    context = deployment.context
    await deployment.wait_for_turn(app, is_deployment=False)
    async with _open_source(deployment, app, needed) as checkout:
        old = await stage_changes(context, app, changes)
        try:
            await _deploy_source(deployment, app, needed, checkout)
        except SwarmError as error:
            if changes and not _has_started(deployment):
                error.__notes__ = [*getattr(error, "__notes__", ()), *needed.__notes__]
            raise
        finally:
            if changes and (not _has_started(deployment) or deployment.status.state is ReleaseState.ROLLED_BACK):
                await _restore_variables(context, app, old, changes)


async def rebuild_after(
    deployment: Deployment, app: str, needed: NeedsRebuild, change: Callable[[], Awaitable[object]]
) -> None:
    """Release a change, and then build its inputs in. Raises ``needed``, before the change, if the source isn't here."""
    async with _open_source(deployment, app, needed) as checkout:
        await change()
        if not deployment.failures:
            deployment.options = replace(deployment.options, follows=deployment.number or deployment.options.follows)
            await _deploy_source(deployment, app, needed, checkout)


async def _deploy_source(deployment: Deployment, app: str, needed: NeedsRebuild, checkout: Checkout | None) -> None:
    deployment.context.output.print_to_stderr(f"building {app} again, for {format_names(needed.names)}")
    stored = await fetch_variables(deployment.context.client, app)
    if stored.by_operators & stored.environment.keys():  # A local build wouldn't receive their values.
        deployment.options = replace(deployment.options, build="cluster")
    await deploy_app(deployment, checkout.directory if checkout else Path(), SetupOffer(), checkout=checkout)


def _has_started(deployment: Deployment) -> bool:
    return bool(deployment.number or deployment.status.applied)


async def _restore_variables(context: Context, app: str, old: AppVariables, changes: Changes) -> None:
    """Undo the changes that no other command has replaced since."""
    is_admin = await context.is_admin()

    def undo(current: AppVariables) -> AppVariables:
        names = [name for name, value in changes.items() if current.values.get(name) == value]
        return apply_changes(current, invert_changes(old, names, is_admin=is_admin))

    await update_variables(context.client, app, undo, is_admin=is_admin)
    context.output.print_to_stderr(f"the variables of {app} are unchanged")


@asynccontextmanager
async def _open_source(deployment: Deployment, app: str, needed: NeedsRebuild) -> AsyncIterator[Checkout | None]:
    """Yield the deployed commit, or None for the current directory. Sets the deployment's options for its build."""
    context, owner, releases = deployment.context, needed.app, deployment.context.client.releases
    history, processes = await releases.list(app), await list_app_processes(context, owner)
    current = find_current_release(history if owner == app else await releases.list(owner))
    if current is None or not any(x.spec.task.container.image == current.images.get(x.name) for x in processes):
        raise needed
    reply = await releases.get(owner, current.origin or current.number)
    records = await fetch_build_records(context, owner, [each.spec for each in processes])
    specs = [each.spec for each in await list_app_processes(context, app)]
    if reply.untrusted_author and any(map((await fetch_admin_only(context, specs)).describe, specs)):
        raise needed
    secrets = tuple(sorted({*x.variables.secrets for x in records.values() if x.variables}))
    latest = history[-1].number if history else 0
    options = replace(deployment.options, build_secrets=secrets, resolve_image="changed", follows=latest)
    if end := (await list_stack_expiries(context)).get(app):  # Without a TTL, a preview would become permanent.
        options = replace(options, ttl=f"{max(1, round(end.at - await fetch_cluster_time(context)))}s")
    path = reply.plan.commit_path if reply.plan else ""
    local, label = replace(options, environment=os.environ), processes[0].spec.annotations.labels[PROGRAM]
    if owner == app and not path and await _is_deployed_directory(context, label, local):
        deployment.options = local
        yield None
        return
    repository = await asyncio.to_thread(_find_repository, current.commit)
    if repository is None or current.is_dirty:
        raise needed
    deployment.options = replace(options, build="prefer-cluster")
    origin = await asyncio.to_thread(detect_app_origin, repository)
    pusher = Pusher(origin, True, False, f"swarmctl deploy --name {app} --drop-settings")
    async with open_commit(context, app, CommitSource(repository, current.commit, path), pusher) as checkout:
        yield checkout


async def _is_deployed_directory(context: Context, origin_label: str, options: DeployOptions) -> bool:
    """Return whether deploying the current directory would change nothing. Runs none of its code."""
    silent = Context(context.client, CallbackReporter(None), context.clock)
    with suppress(SwarmError, OSError):
        if is_same_app(origin_label, await asyncio.to_thread(detect_app_origin, Path())):
            loaded = await load_app(Path(), options, (), (), None, silent)
            return (await plan_stack(silent, loaded.file, options))[1].has_no_changes
    return False


def _find_repository(commit: str) -> Path | None:
    """Return the root of the current repository, if the history of its HEAD has this commit."""
    with suppress(GitError):
        if is_in_history(Path(), commit):
            return Path(run_git(Path(), "rev-parse", "--show-toplevel"))
    return None
