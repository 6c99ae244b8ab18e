"""Lists what an application lacks before it is built, and provides the items that the user accepts.

Invariants:

- Without acceptance, nothing here fails a deployment that the cluster would accept.
- Permissions and quotas are checked before the first change. No release is started.
- Each change is found again by the next run, so repeating an interrupted command finishes it.
"""

from __future__ import annotations

import asyncio
import base64
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.features.applications.builders.packaging import mask_variables
from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.features.applications.core.setup.model import AppState, DeployCommands, SetupItem, SetupPlan
from swarmbus.features.applications.core.setup.planner import FERNET, limit_to_offered, list_offered, plan_setup
from swarmbus.features.applications.core.setup.text import format_items, format_reminder
from swarmbus.features.applications.detection.manifests.model import SECRET_BYTES
from swarmbus.features.applications.detection.needs.detection import detect_needs
from swarmbus.features.applications.detection.needs.example_variables import read_example_settings
from swarmbus.features.applications.detection.needs.model import AppNeeds
from swarmbus.features.applications.detection.procfile import extract_shell_line
from swarmbus.features.applications.workflows.derived_variables import list_outdated_items
from swarmbus.features.applications.workflows.environment import check_variables
from swarmbus.features.applications.workflows.source.django_settings import fetch_django_needs
from swarmbus.features.applications.workflows.source.failure_hints import format_failure_hint
from swarmbus.features.applications.workflows.source.manifest_adoption import fetch_adoption
from swarmbus.features.applications.workflows.source.setup_state import (
    collect_environment,
    fetch_app_state,
    fetch_last_offer,
)
from swarmbus.kit.errors import (
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    SwarmError,
    Unavailable,
    get_hints,
)
from swarmbus.kit.model.apps.app import App, AppChange, AppEntry, AttachmentRequest, Trust, Variable
from swarmbus.kit.model.apps.rendering import render_variables
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import get_argv
from swarmbus.kit.model.stacks import check_stack_access
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.chosen_port import PUBLISHED_PORT, find_site
from swarmbus.operations.admin_only import describe_operator_access, fetch_admin_only
from swarmbus.operations.apps import update_app
from swarmbus.operations.confinement import check_nodes_can_confine, confine_native_processes
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services, record_expiry
from swarmbus.releases.workflows.deploying.deployment import SourceDeploySettings
from swarmbus.releases.workflows.planning.admission import admit_plan
from swarmbus.releases.workflows.planning.plan import DeploymentPlan
from swarmbus.releases.workflows.planning.providers import StackState, load_setup_provider
from swarmbus.releases.workflows.previews.hostnames import check_hostnames
from swarmbus.releases.workflows.previews.ttl import with_expiry
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.secret_changes import ObjectDeployStep


class LoadedApp(NamedTuple):
    file: StackFile
    settings: SourceDeploySettings
    programs: Mapping[str, str]
    """The command of each process, or nothing if the application has a stack file."""
    defaults: frozenset[str]
    """The names of the variables that only its manifest sets."""


class SetupOffer:
    """The offer of one deployment.

    ``is_accepted`` is the user's answer in advance. ``ask`` returns the answer to a question, if a user is present.
    ``command`` repeats the deployment, and accepts the offer.
    """

    def __init__(
        self,
        *,
        is_accepted: bool = False,
        ask: Callable[[str], bool] | None = None,
        commands: DeployCommands = DeployCommands(),
    ) -> None:
        self._is_accepted = is_accepted
        self._ask = ask
        self._commands = commands
        self._app = ""
        self._missing: Sequence[SetupItem] = ()
        self._closing_notes: Sequence[str] = ()
        self._approved: Mapping[str, str] | None = None
        self._examples: Mapping[str, str] = {}
        self.planned_steps: tuple[ObjectDeployStep, ...] = ()
        """After a dry run, the changes that the setup would make before the deployment."""

    @property
    def offered(self) -> tuple[str, ...]:
        """The problems that the reminder's command fixes. There are none once the user has accepted the offer."""
        return list_offered(self._missing)

    def add_closing_notes(self, lines: Iterable[str]) -> None:
        self._closing_notes = (*self._closing_notes, *lines)

    def format_reminder(self, *, has_failed: bool) -> str:
        """Return the text that ends the deployment's output, which is empty if the application is complete and safe."""
        lines = format_reminder(self._app, self._missing, self._commands, has_failed=has_failed)
        return "\n".join((*self._closing_notes, *lines))

    def format_next_command(self) -> str:
        """Return the command that repeats this deployment, and accepts the offer if it is open."""
        is_offered = self._is_accepted or any(each.is_automatic for each in self._missing)
        return self._commands.with_setup if is_offered else self._commands.without_setup

    def format_failure_hint(self, errors: Iterable[SwarmError]) -> str:
        """Return the command that provides a package or a variable that the errors name, or an empty string."""
        text = "\n".join(line for each in errors for line in (str(each), *get_hints(each)))
        return format_failure_hint(text, self._app, self._approved, self._examples, self.format_next_command())

    async def run(
        self, context: Context, directory: Path, app: LoadedApp, options: DeployOptions, *, is_dry_run: bool = False
    ) -> bool:
        """Print what the application lacks, and provide what is accepted. Return whether anything was stored."""
        note, self._app = context.output.print_to_stderr, app.file.name
        await check_hostnames(context, app.file)  # Otherwise, a setup would store another site's address.
        try:
            plan, stack, port = await _plan(
                context, directory, app, options, is_accepted=self._is_accepted, is_dry_run=is_dry_run
            )
            # An admin who pastes a hint approves its whole value, so the hint extends only approved values.
            stored, is_operator = stack.variables, await context.is_operator()
            if any(each.folder for each in app.file.builds.values()):
                self._approved = mask_variables(stored.environment, stored.by_operators, is_operator=is_operator)
            examples = await asyncio.to_thread(read_example_settings, directory)
            known = collect_environment(app.file, stack, app.programs)
            self._examples = {name: value for name, value in examples.items() if name not in known}
            if stack.variables.unapproved and await context.is_admin():
                plan = plan._replace(items=tuple(_without_approval(each, stack.variables) for each in plan.items))
        except Exception as error:  # A bug in the detection must not fail a working deployment.
            if self._is_accepted or isinstance(error, Unavailable):
                raise
            note(f"warning: cannot check what {self._app} needs: {error}")
            return False
        self._print_plan(note, plan)
        offered, is_accepted = [each for each in plan.items if each.is_automatic], self._is_accepted
        if not is_accepted and any(not each.is_declared for each in offered):
            manual = ", ".join(each.subject for each in plan.items if not each.is_automatic)
            first, scope = (f"only you can provide {manual}; ", "the rest") if manual else ("", "all of this")
            if is_dry_run:  # A deployment ends with this command.
                note(f"{first}to set up {scope}, run `{self._commands.with_setup}`")
            elif self._ask is not None:
                is_accepted = self._ask(f"{first}set up {scope} now? [y/N] ")
        chosen = [each for each in offered if is_accepted or each.is_declared]
        self._missing = () if is_accepted else plan.items  # If an accepted setup fails, its error has the remedy.
        if chosen and is_dry_run:
            self.planned_steps = await _list_steps(context, app.file, stack, chosen)
        elif chosen:
            try:
                await _apply(context, app, stack, options, chosen, port)
            except SwarmError as error:
                if is_accepted or isinstance(error, Unavailable):
                    raise
                note(f"warning: deploying without {', '.join(each.subject for each in chosen)}: {error}")
                return True
        self._missing = [each for each in plan.items if each not in chosen]
        return bool(chosen) and not is_dry_run

    def _print_plan(self, note: Callable[[str], None], plan: SetupPlan) -> None:
        lines = []
        if declared := [each for each in plan.items if each.is_declared]:
            lines += [f"the first deployment of {self._app} sets up:", *format_items(declared, with_remedies=False)]
        if others := [each for each in plan.items if not each.is_declared]:
            lines.append(f"{self._app} needs:")
            for item in others:
                displayed = item._replace(remedy=item.remedy or self._commands.with_setup)
                lines += format_items([displayed], with_remedies=not (self._is_accepted and item.is_automatic))
        if lines := [*lines, *plan.notes]:
            note("\n".join(lines))


async def _plan(
    context: Context, directory: Path, app: LoadedApp, options: DeployOptions, *, is_accepted: bool, is_dry_run: bool
) -> tuple[SetupPlan, StackState, int]:
    """Return the missing items, the stack's state, and the port that they reserve, if any."""
    file, processes = app.file, [each for each in app.file.services if is_app_process(each)]
    if not processes:
        return SetupPlan(), StackState(file.name, {}, App()), 0
    commands = dict(app.programs)
    for spec in () if commands else processes:
        argv = get_argv(spec.task.container)
        commands[spec.annotations.name.removeprefix(f"{file.name}_")] = extract_shell_line(argv) or " ".join(argv)
    existing = await list_stack_services(context, file.name)
    stack = await StackState.fetch(context, file, existing, is_preview=options.ttl is not None)
    environment = collect_environment(file, stack, commands)
    manifest = (await fetch_adoption(context, directory, file.name, existing)).manifest
    source = await asyncio.to_thread(_find_source, directory, file)
    is_image = not any(each.folder for each in file.builds.values())
    needs = await asyncio.to_thread(detect_needs, source, commands)
    if is_image and not (
        any(needs) or manifest.databases or manifest.needs or manifest.variables or stack.variables.entries
    ):
        return SetupPlan(), stack, 0
    base = AppState(
        file.name,
        environment,
        defaults=app.defaults - stack.variables.environment.keys(),
        has_stack_file=not app.programs,
    )
    state = await fetch_app_state(context, file, stack, existing, base)
    outdated = await list_outdated_items(context, existing, stack.variables, state)
    updated = {each.subject: each.values[each.subject] for each in outdated}
    state = state._replace(environment={**state.environment, **updated})
    offered = await fetch_last_offer(context, file.name) if state.has_worked else ()
    if state.has_worked and not (offered or is_accepted):
        needs = AppNeeds()
    else:
        try:
            current = _with_values(stack.variables, updated)
            needs = await fetch_django_needs(context, file, current, needs, state, options, is_dry_run=is_dry_run)
        except FailedPrecondition, InvalidArgument:  # The build reports the same error, with its remedy.
            needs = AppNeeds()
        needs = limit_to_offered(needs, offered) if state.has_worked else needs
    if provider := load_setup_provider():
        needs = needs._replace(databases=tuple(map(provider.restrict_need, needs.databases)))
        manifest = manifest._replace(databases=tuple(map(provider.restrict_need, manifest.databases)))
    plan = plan_setup(needs, manifest, state)
    return plan._replace(items=(*plan.items, *outdated)), stack, state.chosen_port


async def _list_steps(
    context: Context, file: StackFile, stack: StackState, items: Sequence[SetupItem]
) -> tuple[ObjectDeployStep, ...]:
    """Return the changes of a setup in the form of a plan. They have no value of a variable."""
    provider, steps = load_setup_provider(), []
    known = {each.name for each in await provider.list_databases(context, file, stack)} if provider else set()
    for database in (each.database for each in items if each.database):
        if database.name not in known:
            steps.append(ObjectDeployStep(verb="create", noun="database", name=database.name))
        verb, why = "update" if database.prefix else "create", f"the processes of {file.name} get its address"
        steps.append(ObjectDeployStep(verb=verb, noun="attachment", name=database.name, why=why))
    for item in items:
        for name in (*item.secrets, *item.values):
            verb = "update" if name in stack.variables.environment else "create"
            why = "" if name == item.subject else item.subject
            steps.append(ObjectDeployStep(verb=verb, noun="variable", name=name, why=why))
    return tuple(steps)


def _find_source(directory: Path, file: StackFile) -> Path:
    """Return the subdirectory that all processes are built from, if there is one, and otherwise the directory."""
    folders = {(each.folder or directory).resolve() for each in file.builds.values()}
    return folders.pop() if len(folders) == 1 and min(folders).is_relative_to(directory.resolve()) else directory


async def _apply(
    context: Context, app: LoadedApp, stack: StackState, options: DeployOptions, items: Sequence[SetupItem], port: int
) -> None:
    keys = [Variable(name=name, value=generate_secret(form)) for each in items for name, form in each.secrets.items()]
    check_variables({**each.values for each in items})
    file, end = await with_expiry(context, await confine_native_processes(context, app.file, stack.specs), options.ttl)
    await _check_permissions(context, file, stack)
    wanted, provider, databases = [each.database for each in items if each.database], load_setup_provider(), None
    if wanted and provider is not None:
        databases = await provider.plan_databases(context, file, stack, wanted, {port})
        checked = replace(file, payloads=(), networks=(), provided_objects=databases.objects)
        await admit_plan(context.client, DeploymentPlan(stack=file.name), checked, None)
    context.output.on_interrupt = "interrupted: the application was not changed; run the same command again to continue"
    if end is not None:  # A volume that is older than this record would outlive the preview.
        volumes = () if databases is None else databases.volumes
        await record_expiry(context, file.name, replace(end, volumes=tuple(dict.fromkeys((*end.volumes, *volumes)))))
    if databases is not None:
        # Store the keys first. Otherwise, the next run would take a new database for one with data from earlier keys.
        await _store(context, stack, keys)
        await databases.create()
        keys = []
    addresses = [*each.values for each in items if Fixable.HOST in each.fixes]
    is_copied = bool(addresses and app.programs) and await _has_address_of_operator(context, file, stack)
    untrusted = {*_list_derived(stack.variables, {**each.values for each in items}), *(addresses if is_copied else ())}
    variables = (
        Variable(
            name=name,
            value=value,
            derivation=item.derivation if name == item.subject else None,
            trust=Trust.OPERATOR if name in untrusted else Trust.APPROVED,
        )
        for item in items
        for name, value in item.values.items()
    )
    await _store(context, stack, [*keys, *variables, *(databases.requests if databases else ())])


async def _has_address_of_operator(context: Context, file: StackFile, stack: StackState) -> bool:
    """Return whether a generated stack file has copied the site's port from a spec that an operator could edit."""
    site = find_site(file.services)
    current = None if site is None else stack.specs.get(site.annotations.name)
    if site is None or current is None or not await context.is_admin():
        return False
    if site.task.driver == "process" != current.task.driver:  # A container's port is not copied to a native process.
        return False
    if (await fetch_admin_only(context, [current])).describe(current, is_current=True):
        return False
    return bool(await describe_operator_access(context, file.name))


async def _check_permissions(context: Context, file: StackFile, stack: StackState) -> None:
    """Raise the error that would reject the deployment, or make the new variables block an admin's deployment."""
    user = await context.client.whoami()
    if user.role is UserRole.VIEWER:
        raise PermissionDenied(f"cannot set up {file.name}: {user.name} is a viewer")
    check_stack_access(file.name, user.stacks)
    check_nodes_can_confine(file, await context.client.nodes.list())
    planned = [each for each in file.services if is_app_process(each)]
    admin_only = await fetch_admin_only(context, planned)
    if user.role is not UserRole.ADMIN:
        for spec in filter(is_app_process, (*planned, *stack.specs.values())):
            if privilege := admin_only.describe(spec):
                raise PermissionDenied(f"only an admin can set up {file.name}: {spec.annotations.name} {privilege}")
    for spec in planned:
        render_variables(spec, stack.variables, admin_only)


async def _store(context: Context, stack: StackState, entries: Sequence[AppEntry]) -> None:
    """Store entries that no other command has changed since they were planned."""
    if not entries:
        return

    def build_change(old: App) -> AppChange:
        changed = {entry.key for entry in old.list_differences(stack.variables)}
        if any(entry.key in changed and not entry.is_same(old.entries.get(entry.key)) for entry in entries):
            raise Conflict(f"another command has changed the variables of {stack.name}: deploy again")
        return AppChange(put=tuple(entries))

    await update_app(context.client, stack.name, build_change)
    for entry in entries:
        if isinstance(entry, AttachmentRequest):
            context.output.print_to_stderr(f"attaching {entry.name} to {stack.name}")
    if names := [entry.name for entry in entries if isinstance(entry, Variable)]:
        context.output.print_to_stderr(f"setting {', '.join(dict.fromkeys(names))}")


def _with_values(app: App, values: Mapping[str, str]) -> App:
    """Return an application with new values for some of its variables, which keep their trust."""
    return replace(app, variables=tuple(replace(old, value=values.get(old.name, old.value)) for old in app.variables))


def _list_derived(stored: App, values: Mapping[str, str | None]) -> tuple[str, ...]:
    """Return the entries that extend an unapproved value, or contain an unapproved port. A setup approves neither."""
    unapproved = stored.unapproved
    port = stored.environment.get(PUBLISHED_PORT) if PUBLISHED_PORT in unapproved else None
    return tuple(x for x, value in values.items() if x in unapproved or (port and f":{port}" in (value or "")))


def _without_approval(item: SetupItem, stored: App) -> SetupItem:
    """Return the item without its own command, if that would approve a value that a setup leaves unapproved."""
    return item._replace(remedy="") if item.is_automatic and _list_derived(stored, item.values) else item


def generate_secret(form: str) -> str:
    key = secrets.token_bytes(SECRET_BYTES)
    return base64.urlsafe_b64encode(key).decode() if form == FERNET else key.hex()
