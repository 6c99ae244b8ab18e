"""Deploys a commit, for a push and for a followed branch.

Invariants: nothing outside the commit defines the application, and the deployer keeps no state. Without a user's
confirmation, the deployment stops before the application would lose data, or a setting that was never committed.
"""

from __future__ import annotations

import asyncio
import posixpath
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import asdict, replace

from swarmbus.features.applications.core.build_hints import retrying_with
from swarmbus.features.applications.core.setup.model import DeployCommands
from swarmbus.features.applications.git.checkout import check_out, hide_checkout
from swarmbus.features.applications.git.losses import list_lost_data, list_lost_settings
from swarmbus.features.applications.git.repository import GitError, run_git
from swarmbus.features.applications.workflows.app_lookup import fetch_app_origins
from swarmbus.features.applications.workflows.source.app_detection import DETECTED
from swarmbus.features.applications.workflows.source.app_setup import SetupOffer
from swarmbus.features.applications.workflows.source.app_source import (
    AppOrigin,
    find_subdirectory,
    normalize_repository_url,
)
from swarmbus.features.applications.workflows.source.directory_deploy import Checkout, deploy_app, load_app
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument, Problem, SwarmError, get_hints
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import ReleasePlan, find_current_release, get_latest_number
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.runtime.text_files import is_allowed_path, reading_only_from
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploy import AS_BEFORE, create_api_deployment
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.file import StackFile

_YAML: Final = (".yaml", ".yml")


class CommitSource(NamedTuple):
    repository: Path
    """A repository that has the commit. It can be bare or shallow."""
    commit: str
    path: str = ""
    """The application's directory in the repository. The default is that of its last deployment."""
    url: str = ""


class Pusher(NamedTuple):
    """The user who deploys a commit. Without one, the repository is untrusted."""

    origin: AppOrigin
    is_same_app: bool
    """Whether the commit's history, or the user, confirms that it belongs to the deployed application."""
    drops_settings: bool
    drop_command: str
    check_history: Callable[[], Awaitable[None]] | None = None
    """Raises an error unless the commit may replace the one that is deployed now."""


async def deploy_commit(context: Context, app: str, source: CommitSource) -> int:
    """Deploy an untrusted commit, and return the release's number. Raises a SwarmError, also if the release fails."""

    def note(text: str) -> None:
        context.output.print_to_stderr(hide_checkout(text))

    history = await context.client.releases.list(app)
    deployment = create_api_deployment(
        context.client,
        DeployOptions(name=app, build="cluster", follows=get_latest_number(history)),
        lambda event: note(event.message),
        environment={},
        ttl_s=None,
        check_path=AS_BEFORE,
        failure_action="rollback",
    )
    retry = f"swarmctl git retry {app}"
    offer = SetupOffer(commands=DeployCommands(f"swarmctl deploy --setup --name {app}", retry))
    try:
        async with _open_untrusted(context, app, source, retry) as checkout:
            await deployment.build_result(await deploy_app(deployment, checkout.directory, offer, checkout=checkout))
    except SwarmError as error:
        for hint in filter(None, (offer.format_reminder(has_failed=True), offer.format_failure_hint([error]))):
            error.add_note(hint)
        if isinstance(error, Conflict) and deployment.number:  # A retry would undo the change that superseded it.
            raise FailedPrecondition(f"release {deployment.number} was superseded: {error}") from error
        raise
    if reminder := offer.format_reminder(has_failed=False):
        note(reminder)
    return deployment.number


async def check_commit(context: Context, app: str, source: CommitSource) -> None:
    """Raise the error with which ``deploy_commit`` would stop before its build. Changes nothing."""
    silent = Context(context.client, CallbackReporter(None), context.clock)
    async with _open_untrusted(context, app, source, f"swarmctl deploy --name {app}") as checkout:
        await load_app(checkout.directory, DeployOptions(name=app, build="cluster"), (), (), checkout, silent)


def is_retryable(error: SwarmError) -> bool:
    """Return whether a deployment failed because of a fault or a concurrent change, and not because of its commit."""
    return is_transient(error) or isinstance(error, Conflict | GitError)


@asynccontextmanager
async def _open_untrusted(context: Context, app: str, source: CommitSource, retry: str) -> AsyncIterator[Checkout]:
    follow = shlex.join(("swarmctl", "git", "follow", app, source.url or "URL"))
    async with open_commit(context, app, source) as checkout:
        with (
            reading_only_from(checkout.root),
            retrying_with(lambda: retry, lambda name: f"{follow} --path {shlex.quote(str(Path(checkout.path, name)))}"),
        ):
            yield checkout


@asynccontextmanager
async def open_commit(
    context: Context, app: str, source: CommitSource, pusher: Pusher | None = None
) -> AsyncIterator[Checkout]:
    """Yield the checkout to pass to ``deploy_app``. Errors from the block name its files as the repository does."""
    urls = tuple(filter(None, [normalize_repository_url(source.url)]))
    origin = pusher.origin if pusher else AppOrigin(urls, "", f"git:/{app}")
    label = (await fetch_app_origins(context)).get(app, "")
    last = await _fetch_source_plan(context, app)
    path = posixpath.normpath(source.path or last.commit_path or find_subdirectory(label, origin))
    if path != ".":
        origin = origin._replace(subdirectory=path, location=f"{origin.location}/{path}")
    try:
        async with check_out(source.repository, source.commit, path, app, is_trusted=pusher is not None) as root:
            check = partial(_check_stack, context, root / path, pusher)
            yield Checkout(root, path, origin, pusher is not None and pusher.is_same_app, check)
    except SwarmError as error:
        problems = (Problem(**{k: hide_checkout(v) for k, v in asdict(x).items()}) for x in error.details.problems)
        error.message, error.details = hide_checkout(error.message), replace(error.details, problems=tuple(problems))
        error.__notes__ = list(map(hide_checkout, get_hints(error)))
        raise


async def _fetch_source_plan(context: Context, app: str) -> ReleasePlan:
    """Return the plan of the deployment that defined the current services, or an empty one if it is unknown."""
    history = await context.client.releases.list(app)
    while release := find_current_release(history):
        plan = (await context.client.releases.get(app, release.number)).plan
        if plan and plan.file and plan.sharing is None and not plan.is_rollback and not release.restores:
            return plan
        newest = min(release.restores or release.number, release.number - 1)
        history = tuple(each for each in history if each.number <= newest)
    return ReleasePlan(stack=app)


async def _check_stack(
    context: Context,
    directory: Path,
    pusher: Pusher | None,
    file: StackFile,
    existing: Sequence[Service],
) -> None:
    _check_paths(file, is_trusted=pusher is not None)
    if pusher is not None and pusher.check_history is not None:
        await pusher.check_history()
    if not existing or (pusher and pusher.drops_settings):
        return
    app, current = file.name, {each.name: each.spec for each in existing}
    stored, last = await fetch_app(context.client, app), await _fetch_source_plan(context, app)
    lost, hints = list(list_lost_data(file, current, stored)), []
    if not last.commit_path:
        absent, committed = await asyncio.to_thread(_compare_definitions, directory, last, file)
        if settings := list(list_lost_settings(file, current, stored, committed)):
            hints.append(f"store uncommitted variables with `swarmctl env set {app} --env-file FILE`")
        lost += [*settings, *(f"the settings in {each} that the commit lacks" for each in absent)]
    if lost:
        drop = f"`{pusher.drop_command}`" if pusher else f"`swarmctl deploy --name {app}` once in a new clone"
        hints = ["to keep them, commit the stack.yaml or Procfile that has them", *hints, f"to drop them, run {drop}"]
        error = FailedPrecondition(f"the commit was not deployed, because {app} would lose {'; '.join(lost)}")
        error.__notes__ = hints
        raise error
    if last.is_dirty:
        context.output.print_to_stderr(
            f"warning: {app} was deployed with uncommitted changes, which this commit replaces"
        )


def _compare_definitions(directory: Path, last: ReleasePlan, file: StackFile) -> tuple[list[str], str]:
    """Return the last deployment's files whose settings the commit lacks, and their committed text, if it is known."""
    used, text = file.sources[0]
    deployed = _strip_comments(last.file)
    if not deployed or deployed == _strip_comments(text):
        return [], ""
    names = [each for each in last.source_files if each not in {used, DETECTED}]
    if absent := [x for x in names if x.endswith(_YAML) or not (directory / Path(x).name).exists()]:
        return absent, ""
    if last.is_dirty and last.commit.isalnum() and used.endswith(_YAML):
        with suppress(GitError):  # The file was untracked, or the clone is shallow.
            committed = run_git(directory, "cat-file", "blob", f"{last.commit}:./{used}")
            return [used] if set(deployed) - set(_strip_comments(f"{committed}\n{text}")) else [], committed
    return [], last.file if last.commit and not last.is_dirty else ""


def _strip_comments(text: str) -> list[str]:
    return [line for line in text.splitlines() if line.strip() and not line.startswith(("#", "name:"))]


def _check_paths(file: StackFile, *, is_trusted: bool) -> None:
    for name, build in file.builds.items():
        if outside := [each for each in build.list_input_paths() if not is_allowed_path(each)]:
            raise InvalidArgument.at(f"service {name}: build", "must not be outside the repository", outside[0])
    for spec in file.services:
        for mount in spec.task.container.mounts:
            if mount.type is MountType.BIND and (not is_trusted or is_allowed_path(mount.source)):
                reason = f"cannot mount a {'path of the repository' if is_trusted else 'host path'} from a commit"
                hint = "use a named volume or a config"
                raise InvalidArgument.at(f"service {spec.annotations.name}", reason, mount.source, hint)
