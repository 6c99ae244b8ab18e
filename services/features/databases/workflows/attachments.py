"""Attaches a database to an application, a stack, or one service, and detaches it.

For a stack, the request is stored in the application's record, and applied as a release. Every later deployment
and rollback applies it again. A service outside any stack is only updated, and its label is the only record.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from swarmbus.features.databases.core import attaching
from swarmbus.features.databases.core.attaching import Catalog, StackAttachments, list_attached_databases
from swarmbus.features.databases.core.declarations import NOUN, choose_prefix, parse_prefix
from swarmbus.features.databases.core.definitions import get_app_secret_name
from swarmbus.features.databases.core.variable_templates import check_templates
from swarmbus.features.databases.records import Database
from swarmbus.features.databases.workflows.records import fetch_records
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.apps.app import App, AppChange, AttachmentRequest
from swarmbus.kit.model.apps.rendering import render_variables
from swarmbus.kit.model.attachments import Attachment
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import SHARED_LABEL, check_stack_access, get_allowed_stack_patterns
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import check_stack_name, list_stack_expiries, list_stack_services
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.variable_changes import can_release, check_planned, release_changes
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions


class Target(NamedTuple):
    """The stack or the service that a database is attached to."""

    stack: str
    """Empty for a service outside any stack."""
    service: str = ""
    """Empty for a whole stack."""


async def find_target(context: Context, app: str) -> Target:
    """Return the stack with a name, or else the service, or else an application that isn't deployed yet."""
    check_stack_name(app, "APP")
    if await list_stack_services(context, app):
        return Target(app)
    for service in await context.client.services.list(Filters(names=(app,))):
        if is_retained(service.spec.annotations) or is_one_off(service.spec):
            hint = "`swarmctl stack ls` lists the applications"
            raise InvalidArgument.at("APP", "is part of a database, or a one-off task", app, hint)
        return Target(get_stack_name(service), service.name)
    check_stack_access(app, await context.get_permitted_stacks())
    return Target(app)


async def choose_stack_for_target(context: Context, name: str, app: str) -> str | None:
    """Check that a new database can be attached to ``app``, and return its stack if the database's name implies it."""
    target = await find_target(context, app)
    await check_not_preview(context, target.stack, name)
    return target.stack if name.startswith(f"{target.stack}_") else None


async def attach_database(
    context: Context,
    name: str,
    app: str,
    *,
    prefix: str = "",
    variables: Mapping[str, str] | None = None,
    deployment: Deployment | None = None,
) -> bool:
    """Attach a database, and wait for the services. Return whether a release was started. Raises a SwarmError.

    ``variables`` has the templates of additional variables, which are added to those of earlier calls. ``deployment``
    has the options for the release, and receives its failures. Without it, a failure is raised.
    """
    check_templates(templates := dict(variables or {}))
    prefix, target = prefix and parse_prefix(prefix, "--as"), await find_target(context, app)
    catalog = await fetch_catalog(context)
    if (database := catalog.databases.get(name)) is None:
        raise NotFound(f"database {name!r} not found")
    check_running(database)
    if not database.is_temporary:
        await check_not_preview(context, target.stack, name)
    elif warning := attaching.describe_expiry(database, target.stack):
        context.output.print_to_stderr(f"warning: {warning}")
    if database.lacks_host_name:
        found = await context.client.services.list()
        clients = (x.spec for x in found if get_stack_name(x) == target.stack and target.service in {"", x.name})
        if warning := attaching.describe_invalid_host(database, clients):
            context.output.print_to_stderr(f"warning: {warning}")
    if not target.stack:
        await _update_service(
            context, target.service, catalog, lambda old: _add_link(old, database, prefix, templates), deployment
        )
        return False
    services = await list_stack_services(context, target.stack)
    covered = [each.spec for each in services if target.service in {"", each.name}]

    def find_changes(old: App) -> AppChange:
        others = [x for x in select_requests(old) if not (x.service and target.service) or x.service == target.service]
        links = [*(*list_attached_databases(spec) for spec in covered), *map(attaching.to_link, others)]
        chosen = _choose_prefix(database, prefix, links, target.stack)
        request = AttachmentRequest(noun=NOUN, name=name, prefix=chosen, service=target.service, templates=templates)
        request = request.extend(others)
        check_templates(request.templates)
        return AppChange(put=(request,))

    return await _change_requests(context, target.stack, f"db attach {name}", find_changes, deployment)


async def detach_database(context: Context, name: str, app: str, *, deployment: Deployment | None) -> bool:
    """Undo ``attach_database``. The database doesn't have to exist."""
    target = await find_target(context, app)
    if not target.stack:

        def remove_link(old: Sequence[Attachment]) -> list[Attachment]:
            if all(each.name != name for each in old):
                raise NotFound(f"database {name} is not attached to {app}")
            return [each for each in old if each.name != name]

        await _update_service(context, target.service, await fetch_catalog(context), remove_link, deployment)
        return False
    services = [x for x in await list_stack_services(context, target.stack) if target.service in {"", x.name}]
    links = [link for each in services for link in list_attached_databases(each.spec) if link.name == name]

    def find_changes(old: App) -> AppChange:
        requests = [each for each in select_requests(old) if each.name == name]
        if target.service and links and any(not each.service for each in requests):
            raise FailedPrecondition(f"database {name} is attached to all of {target.stack}: detach it from that stack")
        removed = [each for each in requests if target.service in {"", each.service}]
        # Without a request, an interrupted command may still have left services attached.
        if not removed and all(each.is_declared for each in links):
            if links:
                raise FailedPrecondition(
                    f"the stack file attaches {name} to {app}: remove it from depends_on, and deploy"
                )
            raise NotFound(f"database {name} is not attached to {app}")
        return AppChange(remove=tuple(removed))

    is_released = await _change_requests(context, target.stack, f"db detach {name}", find_changes, deployment)
    if any(each.is_declared for each in links):
        context.output.print_to_stderr(f"warning: the services whose depends_on has {name} stay attached to it")
    for secret in await context.client.secrets.list(Filters(names=(get_app_secret_name(name),))):
        if not secret.superseded_by and app in get_allowed_stack_patterns(secret.spec.annotations.labels):
            context.output.print_to_stderr(
                f"warning: the operators of {app} can still read the password of {name}; to stop sharing it, run "
                f"`swarmctl secret update --label-rm {SHARED_LABEL} {secret.name}`, and `swarmctl db rotate {name}`"
            )
    return is_released


async def check_not_preview(context: Context, stack: str, name: str) -> None:
    """Raise FailedPrecondition if a stack can't get the permanent database with this name."""
    if stack in await list_stack_expiries(context):
        raise FailedPrecondition(
            f"{stack} is a preview, so it never gets the permanent database {name}",
            hint="attach the database to the original, and deploy the preview again to give it an empty one",
        )


async def fetch_catalog(context: Context) -> Catalog:
    client = context.client
    return Catalog(
        databases={record.spec.name: record.spec for record in await fetch_records(client)},
        secret_ids={each.name: each.id for each in await client.secrets.list() if not each.superseded_by},
        network_ids={each.name: each.id for each in await client.networks.list()},
    )


def select_requests(variables: App) -> list[AttachmentRequest]:
    return [each for each in variables.attachments if each.noun == NOUN]


def check_running(database: Database) -> None:
    if database.unfinished is not None:
        raise FailedPrecondition(
            f"database {database.name} is part of an unfinished {database.unfinished.operation}",
            hint="`swarmctl db ls` shows its progress, or how to finish it",
        )
    if database.is_stopped:
        raise FailedPrecondition(
            f"database {database.name} is stopped, so no service can use it",
            hint=f"run `swarmctl db start {database.name}` first",
        )


async def _change_requests(
    context: Context,
    stack: str,
    source: str,
    find_changes: Callable[[App], AppChange],
    deployment: Deployment | None,
) -> bool:
    """Release the changes to a stack's requests. Return False if they wait for a deployment."""
    own = deployment or Deployment(context, DeployOptions(name=stack), DeploymentObserver())
    own.stack = stack
    is_released = await own.take_turn(stack, partial(_release_requests, own, stack, source, find_changes))
    if deployment is None and own.failures:
        raise next(iter(own.failures.values()))
    return is_released


async def _release_requests(
    deployment: Deployment, stack: str, source: str, find_changes: Callable[[App], AppChange]
) -> bool:
    context = deployment.context
    note, is_admin = context.output.print_to_stderr, await context.is_admin()
    before = await fetch_app(context.client, stack)
    change = find_changes(before)
    after = before.apply(change)  # The leader checks this user's own request when the services change.
    planned = await _plan_specs(context, stack, after)
    added = [entry for entry in change.put if isinstance(entry, AttachmentRequest)]
    for request in added:
        await _check_new_request(context, stack, request, planned, is_admin=is_admin)
    await check_planned(context, stack, planned)

    for service, spec in planned:
        for line in attaching.describe_effects(spec, service.spec, after.environment):
            note(line)
    for request in added:
        note(f"attaching {request.name} to {request.service or stack} as {_list_names(attaching.to_link(request))}")
    if not planned:
        note(
            f"{stack} is not deployed yet; its first deployment will use the database"
            if added
            else "no service changes"
        )
    if not (planned and await can_release(context, stack, planned)):
        await store_app_change(context.client, stack, change, before.revision)
        return False
    await release_changes(deployment, stack, source, change, planned)
    unaware = [each.service for each in deployment.status.settings if each.ignores_database]
    if unaware and not deployment.failures and any(each.prefix == "DATABASE" for each in added):
        # The attachment stays, because the code that reads the variable can't be deployed without it.
        raise FailedPrecondition(
            f"{unaware[0]} has DATABASE_URL, but Django's settings ignore it, and still store the data in SQLite",
            hint="use the variable in DATABASES, and deploy again; Heroku's template uses it after "
            f"`swarmctl env set {stack} DYNO=true`",
        )
    return True


async def _check_new_request(
    context: Context,
    stack: str,
    request: AttachmentRequest,
    planned: Sequence[tuple[Service, ServiceSpec]],
    *,
    is_admin: bool,
) -> None:
    """Raise FailedPrecondition if a request would have no effect, now or in the first deployment."""
    if any(each.name == request.name for _, spec in planned for each in list_attached_databases(spec)):
        return
    if await list_stack_services(context, stack):
        raise FailedPrecondition(
            f"stack {stack} has only database servers: name the service to attach {request.name} to"
        )
    if not is_admin and (await fetch_catalog(context)).databases[request.name].stack != stack:
        raise FailedPrecondition(
            f"{stack} is not deployed, and database {request.name} does not belong to it",
            hint="deploy the application first, or ask an admin to attach the database",
        )


async def _plan_specs(context: Context, stack: str, variables: App) -> list[tuple[Service, ServiceSpec]]:
    """Return the services that have or get an attachment by command, each with its new spec."""
    services = await list_stack_services(context, stack)
    current = {each.name: each.spec for each in services}
    admin_only = await fetch_admin_only(context, current.values())
    inputs = StackAttachments(stack, await fetch_catalog(context), current, select_requests(variables), admin_only)
    declared = {name: inputs.list_declared(spec) for name, spec in current.items()}
    planned = []
    for service, spec in zip(services, inputs.attach([*current.values()], declared), strict=True):
        links = list_attached_databases(service.spec)
        if inputs.list_requests(service.name, current.values()) or links != declared[service.name]:
            complete = render_variables(spec, variables, admin_only) if is_app_process(spec) else spec
            planned.append((service, complete))
    return planned


async def _update_service(
    context: Context,
    name: str,
    catalog: Catalog,
    change: Callable[[Sequence[Attachment]], Sequence[Attachment]],
    deployment: Deployment | None,
) -> None:
    """Change the attachments of a service outside any stack."""

    def update(spec: ServiceSpec) -> ServiceSpec:
        return attaching.set_attachments(spec, change(list_attached_databases(spec)), catalog, spec)

    old = await context.client.services.get(name)
    service = await context.client.services.update(old.id, update)
    for line in attaching.describe_effects(service.spec, old.spec):
        context.output.print_to_stderr(line)
    for each in list_attached_databases(service.spec):
        context.output.print_to_stderr(f"{each.name} is attached to {name} as {_list_names(each)}")
    if deployment is None:
        await context.client.services.wait(service.id)
    elif deployment.options.wait:
        show = deployment.observer.make_progress_callback(name)
        await context.client.services.wait(service.id, timeout_s=deployment.options.timeout_s, on_progress=show)


def _add_link(
    old: Sequence[Attachment], database: Database, prefix: str, templates: dict[str, str]
) -> list[Attachment]:
    chosen = _choose_prefix(database, prefix, old, database.stack)
    return [*old, Attachment(noun=NOUN, name=database.name, prefix=chosen, templates=templates)]


def _list_names(link: Attachment) -> str:
    return ", ".join(dict.fromkeys((f"{link.prefix}_URL", *link.templates)))


def _choose_prefix(database: Database, wanted: str, links: Sequence[Attachment], stack: str) -> str:
    """Return the prefix for a database next to existing attachments, none of which it replaces."""
    taken = {each.prefix: each.name for each in links if each.name != database.name}
    if wanted in taken:
        raise FailedPrecondition(
            f"{wanted}_URL is already the URL of database {taken[wanted]}",
            hint="detach that database first, or choose another prefix with --as",
        )
    had = (each.prefix for each in links if each.name == database.name and each.prefix not in taken)
    return wanted or next(had, "") or choose_prefix(database.engine, database.name.removeprefix(f"{stack}_"), taken)
