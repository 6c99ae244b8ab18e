"""Deploys the application in a directory, and rolls it back. Used by ``swarmctl deploy`` and the Python API."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.features.applications.detection.procfile import collect_command_warnings
from swarmbus.features.applications.detection.production_checks import warn_about_missing_services
from swarmbus.features.applications.workflows.checks.migration_check import list_migration_warnings
from swarmbus.features.applications.workflows.source.app_detection import AppDefinition
from swarmbus.features.applications.workflows.source.app_setup import LoadedApp, SetupOffer
from swarmbus.features.applications.workflows.source.app_source import (
    AppOrigin,
    compute_version_name,
    detect_app_origin,
    format_origin,
    is_different_app,
    is_in_history,
    is_same_app,
    read_commit,
    update_origin_label,
)
from swarmbus.features.applications.workflows.source.app_stack_file import (
    apply_app_manifest,
    find_stack_file,
    require_stack_name,
)
from swarmbus.features.applications.workflows.source.persistent_paths import apply_persistent_paths
from swarmbus.features.applications.workflows.source.stack_files import default_stack_name, read_declared_name
from swarmbus.features.applications.workflows.source.summary import format_app_summary, unexpanded_port_warnings
from swarmbus.kit.errors import (
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    SwarmError,
)
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import HintScope, Release, ReleaseState
from swarmbus.kit.model.releases.remedies import suggest_removal
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_variables import PROGRAM, is_app_process
from swarmbus.kit.runtime.text_files import reading_only_from
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.stacks import check_stack_name, guess_stack_name, list_stack_services
from swarmbus.releases.workflows.deploying.deployment import Deployment, SourceDeploySettings
from swarmbus.releases.workflows.deploying.repeated_notices import select_new_notices
from swarmbus.releases.workflows.planning.build import Programs
from swarmbus.releases.workflows.planning.plan import DeploymentPlan
from swarmbus.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.releases.workflows.rollback.rollback_target import report_rejection
from swarmbus.releases.workflows.stack.options import DeployOptions, load_stack, read_stack_file
from swarmbus.spec.stack.file import StackFile

_LISTED_MAX: Final = 5


class Checkout(NamedTuple):
    """A temporary directory with the files of a commit."""

    root: Path
    path: str
    """The application's directory in it."""
    origin: AppOrigin
    is_same_app: bool
    """Whether the commit is known to belong to the deployed application, whatever its origin is."""
    check: Callable[[StackFile, Sequence[Service]], Awaitable[None]]
    """Raises an error unless a stack may replace these services."""

    @property
    def directory(self) -> Path:
        return self.root / self.path


def check_app_name(name: str) -> None:
    """Raise InvalidArgument if a name is not valid for an application."""
    check_stack_name(name, "--name")


async def load_app_directory(
    context: Context,
    directory: Path,
    options: DeployOptions,
    offer: SetupOffer,
    files: Sequence[Path] = (),
    *,
    is_dry_run: bool = False,
    checkout: Checkout | None = None,
) -> tuple[StackFile, SourceDeploySettings]:
    """Return the arguments for ``Deployment.run``. Raises FailedPrecondition if another application has the name.

    ``files`` are stack files to merge and use instead of the directory's own. Unless this is a dry run, the
    accepted part of ``offer`` is stored first.
    """
    sources = [await asyncio.to_thread(read_stack_file, str(directory / each)) for each in files]

    async def load(reporting: Context) -> LoadedApp:
        with reading_only_from(checkout.root if checkout else None):
            return await load_app(directory, options, files, sources, checkout, reporting)

    async def reload(newer: Sequence[Release]) -> StackFile:
        if checkout is None:  # A checkout has its own check.
            await asyncio.to_thread(_check_contains, directory, newer)
        return (await _load_and_report(context, load, printed))[0].file

    app, printed = await _load_and_report(context, load)
    if await offer.run(context, directory, app, options, is_dry_run=is_dry_run):
        # The stored variables can add a release process, volumes, and attachments.
        app, _ = await _load_and_report(context, load, printed)
    is_default = not (files or checkout) and (
        not options.name or options.name == await asyncio.to_thread(_guess_app_name, directory, ())
    )
    scope = HintScope(
        offered=offer.offered,
        has_default_name=is_default,
        keeps_replicas=bool(app.programs),
    )
    settings = app.settings._replace(hint_scope=scope, reload=reload)
    if is_dry_run:  # A plan has no version, and `git status` can run the repository's filters.
        return app.file, settings
    source = f"{settings.source} at {await asyncio.to_thread(compute_version_name, directory, context.clock)}"
    commit, message, is_dirty = await asyncio.to_thread(read_commit, directory)
    return app.file, settings._replace(source=source, commit=commit, commit_message=message, is_dirty=is_dirty)


def _check_contains(directory: Path, releases: Sequence[Release]) -> None:
    """Raise Conflict unless a directory's commit has the code that these releases deployed."""
    for release in releases:
        if release.is_partial or release.state is ReleaseState.ROLLED_BACK:
            continue
        if release.is_dirty or not is_in_history(directory, release.commit):
            raise Conflict(
                f"release {release.number} of {release.stack} deployed other code in the meantime, so nothing was changed",
                hint="to replace that code, deploy again",
            )


async def _load_and_report(
    context: Context, load: Callable[[Context], Awaitable[LoadedApp]], printed: Container[str] = ()
) -> tuple[LoadedApp, list[str]]:
    """Return an application and its warnings. The new ones are printed, also before an error, which they may explain."""
    warnings: list[str] = []
    reporter = CallbackReporter(lambda event: warnings.append(event.message))
    try:
        return await load(Context(context.client, reporter, context.clock, context.ssh_targets)), warnings
    finally:
        for warning in (each for each in dict.fromkeys(warnings) if each not in printed):
            context.output.print_to_stderr(warning)


async def load_app(
    directory: Path,
    options: DeployOptions,
    files: Sequence[Path],
    sources: Sequence[tuple[str, str]],
    checkout: Checkout | None,
    context: Context,
) -> LoadedApp:
    """Return an application's stack. Changes nothing, and runs none of its code."""
    if sources:
        found = AppDefinition(", ".join(map(str, files)), "", {})
    else:
        found = await find_stack_file(
            context, directory, options.name, is_preview=options.ttl is not None, build=options.build
        )
        sources = [(str(directory / found.file), found.text)]
    is_new = found.detection and await select_new_notices(
        context, options.name or default_stack_name(directory), found.detection
    )
    for note in (each for each in found.notes if is_new or each not in found.detection):
        context.output.print_to_stderr(note)
    try:
        file = await load_stack(context, sources, options, default_stack_name(directory))
    except InvalidArgument:
        if checkout:
            context.output.print_to_stderr(
                "note: a commit is deployed without uncommitted files and shell variables; if the stack file needs "
                f"those, remove its references, and run `swarmctl env set {options.name} --env-file FILE`"
            )
        raise
    if options.env_files and found.programs:
        hint = f"to set the application's variables, run `swarmctl env set {file.name} --env-file FILE`"
        raise InvalidArgument.at("--env-file", "only applies to a stack file", hint=hint)
    file = replace(file, used_variables=found.used_variables)
    existing = await list_stack_services(context, file.name)
    file = await asyncio.to_thread(_with_origin_labels, directory, file, existing, checkout, replaces=options.take_over)
    own = _list_variable_names(file)
    file = await apply_app_manifest(context, directory, file, existing, has_stack_file=not found.programs)
    missing = warn_about_missing_services(directory, found.programs) if found.programs else ()
    for remark in (
        *collect_command_warnings(found.programs, directory),
        *missing,
        *unexpanded_port_warnings(file.services),
    ):
        context.output.print_to_stderr(f"warning: {remark}")
    file = await apply_persistent_paths(context, file, existing, may_drop=options.drops_settings)
    if found.programs:
        file = replace(file, retired=frozenset(each.name for each in existing if is_app_process(each.spec)))
    settings = SourceDeploySettings(
        found.file, partial(_format_deploy_summary, file, found.file), notices=found.detection
    )
    if checkout:
        await checkout.check(file, existing)
        settings = settings._replace(commit_path=checkout.path)
    return LoadedApp(file, settings, found.programs, _list_variable_names(file) - own)


def _list_variable_names(file: StackFile) -> frozenset[str]:
    processes = filter(is_app_process, file.services)
    return frozenset(entry.partition("=")[0] for each in processes for entry in each.task.container.env)


def _with_origin_labels(
    directory: Path, file: StackFile, existing: Sequence[Service], checkout: Checkout | None, *, replaces: bool
) -> StackFile:
    """Return the stack with origin labels on its services.

    Raises FailedPrecondition if the deployment would overwrite a different application that has the same name.
    """
    origin, known = checkout.origin if checkout else detect_app_origin(directory), _find_origin_label(existing)
    if not replaces and not (checkout and checkout.is_same_app):
        is_disjoint = {each.annotations.name for each in file.services}.isdisjoint(each.name for each in existing)
        if existing and is_disjoint and not is_same_app(known, origin):
            others = ", ".join(sorted(each.name.removeprefix(f"{file.name}_") for each in existing)[:_LISTED_MAX])
            reason = f"{file.name} has the services {others}, and this directory defines none of them"
            raise _name_conflict_error(file.name, reason, is_app=bool(known))
        if known and is_different_app(known, origin):
            reason = f"{file.name} is a different application, deployed from {format_origin(known)}"
            raise _name_conflict_error(file.name, reason, is_app=True)
    label = origin.label if replaces else update_origin_label(known, origin)

    def with_label(spec: ServiceSpec) -> ServiceSpec:
        if spec.annotations.name not in file.builds:
            return spec
        labels = {PROGRAM: label, **spec.annotations.labels}
        return replace_labels(spec, labels)

    return replace(file, services=tuple(map(with_label, file.services)))


def _find_origin_label(existing: Sequence[Service]) -> str:
    """Return the origin label of the services, or an empty string if they have none."""
    return next(filter(None, (each.spec.annotations.labels.get(PROGRAM) for each in existing)), "")


def _name_conflict_error(name: str, reason: str, *, is_app: bool) -> FailedPrecondition:
    error = FailedPrecondition(reason)
    error.add_note(f"deploy under another name with --name, or first {suggest_removal(name, is_app=is_app)}")
    error.add_note("if this is the same application, or you want to replace the existing one, use --replace")
    return error


def _format_deploy_summary(file: StackFile, source: str, programs: Programs) -> list[str]:
    summaries = [*each.summaries for each in programs.values()]
    lines = [f"warning: {warning}" for each in programs.values() for warning in each.advice]
    native = sum(each.folder is not None for each in file.builds.values())
    others = len(file.services) - native
    return [
        *lines,
        format_app_summary(file.name, source, native, others, summaries),
    ]


async def deploy_app(
    deployment: Deployment,
    directory: Path,
    offer: SetupOffer,
    files: Sequence[Path] = (),
    *,
    checkout: Checkout | None = None,
) -> DeploymentPlan:
    """Deploy the application of a directory. ``offer`` and ``files`` are as for ``load_app_directory``."""
    name = deployment.options.name or await asyncio.to_thread(_guess_app_name, directory, files)
    async with report_rejection(deployment, name):
        follows = await deployment.wait_for_turn(name, is_deployment=True) if name else 0
        file, settings = await load_app_directory(
            deployment.context, directory, deployment.options, offer, files, checkout=checkout
        )
        plan = await deployment.run(file, settings._replace(follows=follows))
    if deployment.options.wait and deployment.is_complete:
        offer.add_closing_notes(await list_migration_warnings(deployment.context, file.name, settings.hint_scope))
    return plan


async def roll_back(deployment: Deployment, directory: Path, version: str = "") -> DeploymentPlan:
    """Roll back the application of a directory, as ``roll_back_stack`` does."""
    context, options = deployment.context, deployment.options
    name = options.name or await asyncio.to_thread(_local_app_name, directory)
    existing = await list_stack_services(context, name)
    if not existing:
        raise NotFound(f"application {name!r} not found in the cluster")
    known = "" if options.name else _find_origin_label(existing)
    if known != "" and await asyncio.to_thread(lambda: is_different_app(known, detect_app_origin(directory))):
        raise FailedPrecondition(
            f"{name} is a different application, deployed from {format_origin(known)}",
            hint=f"to roll back that application, use --name {name}",
        )
    return await roll_back_stack(deployment, name, version, is_app=True)


def _guess_app_name(directory: Path, files: Sequence[Path]) -> str:
    """Return the name of an application whose files may be invalid, or an empty string if it has none."""
    try:
        if files:  # A pipe can be read only once.
            texts = (read_stack_file(str(directory / each))[1] for each in files if (directory / each).is_file())
            return guess_stack_name(texts) or default_stack_name(directory)
        return _local_app_name(directory)
    except SwarmError, OSError:
        return ""


def _local_app_name(directory: Path) -> str:
    """Return the name of the application in a directory, even if its files are invalid, so that a rollback still works."""
    return read_declared_name(directory) or require_stack_name(directory)
