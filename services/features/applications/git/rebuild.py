"""Builds the code that an application runs again, from the current directory or its repository.

Invariants:

- Only deployed code is built. A commit must be in the user's own history, because any operator can name one.
- A rebuild changes no setting, so it stops if the source's stack file or build arguments differ from those that run.
- Changed variables are stored only by the successful release of the build that has them.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.features.applications.core.promotion import with_build
from swarmbus.features.applications.git.commit_deploy import CommitSource, Pusher, open_commit
from swarmbus.features.applications.git.repository import GitError, run_git
from swarmbus.features.applications.workflows.build_inputs import NeedsRebuild, fetch_build_records, group_by_build
from swarmbus.features.applications.workflows.environment import plan_changes
from swarmbus.features.applications.workflows.source.app_setup import SetupOffer
from swarmbus.features.applications.workflows.source.app_source import detect_app_origin, is_in_history, is_same_app
from swarmbus.features.applications.workflows.source.directory_deploy import Checkout, deploy_app, load_app
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError, get_hints
from swarmbus.kit.model.releases.build_records import BuildRecord, BuildVariables
from swarmbus.kit.model.releases.commits import find_code_release
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.workloads.app_variables import PROGRAM, Changes, is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.runtime.text_files import reading_only_from
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app, with_pending_changes
from swarmbus.operations.context import CallbackReporter, Context, fetch_cluster_time
from swarmbus.operations.stacks import list_app_processes, list_stack_expiries
from swarmbus.releases.core.build_arguments import hash_arguments
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.planning.plan import DeploymentPlan
from swarmbus.releases.workflows.planning.planner import plan_stack
from swarmbus.releases.workflows.stack.last_applied import comparable_spec
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.file import StackFile


async def rebuild_app(deployment: Deployment, app: str, needed: NeedsRebuild, changes: Changes) -> None:
    """Deploy the code of ``needed.app`` as ``app``, with these changes. Raises ``needed`` if its source isn't here."""
    context, options = deployment.context, deployment.options

    async def rebuild() -> None:
        deployment.options = options
        old, processes = await fetch_app(context.client, app), await list_app_processes(context, app)
        pending = (await plan_changes(context, app, processes, old, changes))[0] if changes else None
        async with _open_source(deployment, app, needed) as checkout:
            try:
                with with_pending_changes(app, pending):
                    await _deploy_source(deployment, app, needed, checkout)
            except SwarmError as error:
                if changes and not deployment.number:
                    error.__notes__ = [*get_hints(error), f"the variables of {app} are unchanged", *needed.__notes__]
                raise

    await deployment.take_turn(app, rebuild)
    if changes and deployment.failures:
        context.output.print_to_stderr(f"the variables of {app} are unchanged")


async def rebuild_after(
    deployment: Deployment, app: str, needed: NeedsRebuild, change: Callable[[], Awaitable[object]]
) -> None:
    """Release a change, and then build its inputs in. Raises ``needed``, before the change, if the source isn't here."""
    deployment.options = replace(deployment.options, follows=await deployment.wait_for_turn(app, is_deployment=False))
    async with _open_source(deployment, app, needed) as checkout:
        await change()
        if not deployment.failures:
            deployment.options = replace(deployment.options, follows=deployment.number or deployment.options.follows)
            await _deploy_source(deployment, app, needed, checkout)


async def _deploy_source(deployment: Deployment, app: str, needed: NeedsRebuild, checkout: Checkout | None) -> None:
    deployment.context.output.print_to_stderr(f"building {app} again, for {format_names(needed.names)}")
    stored = await fetch_app(deployment.context.client, app)
    if stored.by_operators:  # A local build wouldn't receive their values.
        deployment.options = replace(deployment.options, build="cluster")
    await deploy_app(deployment, checkout.directory if checkout else Path(), SetupOffer(), checkout=checkout)


@asynccontextmanager
async def _open_source(deployment: Deployment, app: str, needed: NeedsRebuild) -> AsyncIterator[Checkout | None]:
    """Yield the deployed commit, or None for the current directory. Sets the deployment's options for its build."""
    context, owner, releases = deployment.context, needed.app, deployment.context.client.releases
    processes = await list_app_processes(context, owner)
    deployed = [release for release in await releases.list(owner) if not release.is_partial]
    if (current := find_code_release((process.spec for process in processes), deployed)) is None:
        raise needed
    reply = await releases.get(owner, current.origin or current.number)
    specs = [each.spec for each in await list_app_processes(context, app)]
    if reply.untrusted_author and any(map((await fetch_admin_only(context, specs)).describe, specs)):
        raise needed
    records = await fetch_build_records(context, app, specs)
    secrets = tuple(sorted({*x.variables.secrets for x in records.values() if x.variables}))
    options = replace(deployment.options, build_secrets=secrets, resolve_image="changed")
    if end := (await list_stack_expiries(context)).get(app):  # Without a TTL, a preview would become permanent.
        options = replace(options, ttl=f"{max(1, round(end.at - await fetch_cluster_time(context)))}s")
    path = reply.plan.commit_path if reply.plan and owner == app else ""
    local, label = replace(options, environment=os.environ), processes[0].spec.annotations.labels[PROGRAM]
    if owner == app and not path and await _is_deployed_directory(context, label, local):
        deployment.options = local
        yield None
        return
    repository = await asyncio.to_thread(_find_repository, current.commit)
    if repository is None or current.is_dirty:
        raise needed
    deployment.options = replace(options, build="cluster" if reply.untrusted_author else "prefer-cluster")
    origin = await asyncio.to_thread(detect_app_origin, repository)
    pusher = Pusher(origin, True, False, f"swarmctl deploy --name {app} --drop-settings")
    async with open_commit(context, app, CommitSource(repository, current.commit, path), pusher) as checkout:
        silent = Context(context.client, CallbackReporter(None), context.clock)
        try:
            with reading_only_from(checkout.root):
                loaded = await load_app(checkout.directory, deployment.options, (), (), checkout, silent)
            _, plan = await plan_stack(silent, loaded.file, deployment.options)
        except (InvalidArgument, FailedPrecondition) as error:
            raise needed from error
        if not (_changes_only_code(plan, is_promotion=owner != app) and _has_arguments(loaded.file, specs, records)):
            needed.__notes__ = [f"{app} has settings that its commit doesn't have", *needed.__notes__]
            raise needed
        yield checkout


def _changes_only_code(plan: DeploymentPlan, *, is_promotion: bool) -> bool:
    """Return whether a plan replaces only images, and the commands of a promotion or of one-time jobs."""
    for step in plan.steps:
        if step.verb is PlanAction.LEAVE:
            continue
        old, new = step.old, step.spec
        if old is None or new is None or not is_app_process(old):
            return False
        if is_promotion or is_unscheduled_job(old):
            new = with_build(new, old)
        new = with_image(new, old.task.container.image, old.task.placement.platforms)
        if comparable_spec(new) != comparable_spec(old):
            return False
    return all(step.verb == PlanAction.LEAVE for step in plan.object_steps)


def _has_arguments(file: StackFile, specs: Sequence[ServiceSpec], records: Mapping[str, BuildRecord]) -> bool:
    """Return whether a stack has the build arguments with which the running images were built."""
    for digest, owners in group_by_build(specs).items():
        built = records.get(digest, BuildRecord()).variables or BuildVariables()
        builds = filter(None, (file.builds.get(spec.annotations.name) for spec in owners))
        if any(hash_arguments(build.args) != built.arguments for build in builds):
            return False
    return not any(build.dockerfile for build in file.builds.values())  # Nothing records their build secrets.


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
