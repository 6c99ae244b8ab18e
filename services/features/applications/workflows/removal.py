"""Finds what belongs to an application, and deletes it. Used by ``swarmctl app rm`` and the dashboard.

Invariants:

- Only a database of the application's stack, or a volume with its prefix that it is known to have mounted, is deleted,
  and only if nothing else uses it. A name alone proves nothing: ``shop_db_data`` can belong to ``shop`` or ``shop_db``.
- No backup outside those volumes is deleted.
- The plan follows from what is left, so an interrupted removal can be repeated.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from swarmbus.features.applications.workflows.app_lookup import fetch_app_processes
from swarmbus.features.databases.core.declarations import URL_PREFIXES
from swarmbus.features.databases.core.definitions import has_archiver
from swarmbus.features.databases.core.history import get_backed_up_volume
from swarmbus.features.databases.records import Database
from swarmbus.features.databases.workflows import remote_backup, removal
from swarmbus.features.databases.workflows.attached import list_attached
from swarmbus.features.databases.workflows.lifecycle import POLL_S, list_databases
from swarmbus.features.databases.workflows.operations import check_idle
from swarmbus.features.databases.workflows.restore_sources import wait_until_archived
from swarmbus.features.volume_backups.core.status import latest_backup_time
from swarmbus.features.volume_backups.policies import StoredPolicy
from swarmbus.features.volume_backups.records import CLUSTER_DESTINATION
from swarmbus.features.volume_backups.workflows.backup import fail_at_first_attempt, wait_for_run
from swarmbus.features.volume_backups.workflows.policies import fetch_policies, find_policy, start_run
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.apps.app import App, AppChange, AttachmentRequest
from swarmbus.kit.model.attachments import Attachment, list_attachments
from swarmbus.kit.model.networking.ingress import get_acme_hosts_by_secret
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.retained_objects import format_removal_hint, is_retained
from swarmbus.kit.model.security.certificates import ORDERED_FROM
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.status.remedy import swarmctl
from swarmbus.kit.model.storage.app_directories import NAME_SUFFIX, get_app_directory
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    can_mount_volume,
    get_volume_key,
    get_volume_reference_names,
)
from swarmbus.kit.model.syntax.time_format import format_time_ago
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app, fetch_apps, store_app_change, update_app
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_local_volumes
from swarmbus.operations.stacks import list_stack_expiries, list_stack_services
from swarmbus.operations.system_services import remove_service_if_exists
from swarmbus.releases.workflows.deploying.retained_variables import wait_for_exits
from swarmbus.releases.workflows.deploying.stack_removal import remove_stack

EXPIRY_WAIT_S: Final = 120.0


class RemovalPlan(NamedTuple):
    app: str
    services: Sequence[Service]
    """Without those of databases."""
    record: App
    databases: Sequence[Database]
    volumes: Sequence[VolumeKey]
    kept: Sequence[str]
    """The databases and volumes that the application uses, but doesn't own."""
    policies: Sequence[StoredPolicy]
    users: Sequence[User]
    """The users who have access by its name, and would get the next application with it. Only an admin sees them."""
    backs_up: bool
    """Whether the backups run once more, which only an admin can request."""


async def plan_removal(context: Context, app: str, *, backs_up: bool = True) -> RemovalPlan:
    """Return what to delete. Raises NotFound, or the error that would stop the removal halfway. Changes nothing."""
    services, record = await list_stack_services(context, app) if app else (), await fetch_app(context.client, app)
    databases = [database for database in await list_databases(context) if app and database.stack == app]
    volumes, shared = await _list_volumes(context, app, services, record)
    if services or not (databases or volumes or record.entries):
        await fetch_app_processes(context, app)
    if await context.is_operator():
        admin_only = await fetch_admin_only(context, [service.spec for service in services])
        if any(admin_only.describe(service.spec, is_current=True) for service in services):
            raise PermissionDenied(f"only admins can change {app}: ask an admin")
    for service in await list_stack_services(context, app, with_retained=True):
        if is_retained(service.spec.annotations) and not get_data_store_name(service.spec.annotations):
            hint = format_removal_hint("service", service.spec.annotations)
            raise FailedPrecondition(f"cannot remove {app}: {service.name} is retained", hint=f"to remove it, {hint}")
    for database in databases:
        await _check_database(context, app, database)
    attached = {attachment.name for service in services for attachment in list_attachments(service.spec)}
    kept = [f"database {name}" for name in sorted(attached - {database.name for database in databases})]
    kept += (f"volume {key.name}" for key in shared)
    teammates = await _list_teammates(context, app)
    policies, is_admin = await fetch_policies(context), await context.is_admin()
    plan = RemovalPlan(app, services, record, databases, volumes, kept, policies, teammates, backs_up and is_admin)
    if _list_own_policies(plan) and not is_admin:
        raise PermissionDenied(f"only admins can remove the backup jobs of {app}: ask an admin")
    return plan


async def _list_teammates(context: Context, app: str) -> list[User]:
    users = await context.client.users.list() if await context.is_admin() else ()
    return [user for user in users if app in user.stacks]


async def _check_database(context: Context, app: str, database: Database) -> None:
    await check_idle(context, database.name)
    others = [service for service in await context.client.services.list() if get_stack_name(service) != app]
    apps = {name: record for name, record in (await fetch_apps(context.client)).items() if name != app}
    if users := list_attached(database, others, apps):
        raise FailedPrecondition(
            f"cannot remove {app}: its database {database.name} is attached to {', '.join(users)}",
            hint=f"run `swarmctl db detach {database.name} APP` first",
        )
    await removal.check_removal(context, database, force=True)


async def _list_volumes(
    context: Context, app: str, services: Sequence[Service], record: App
) -> tuple[list[VolumeKey], list[VolumeKey]]:
    """Return an application's own volumes, and the others that it mounts or that have its prefix."""
    own_ids = {service.id for service in await list_stack_services(context, app, with_one_off=True)}
    others = [
        service
        for service in await context.client.services.list()
        if service.id not in own_ids and service.spec.task.copies is None
    ]
    stacks = {*map(get_stack_name, others), *await fetch_apps(context.client)}
    longer_prefixes = tuple(f"{stack}_" for stack in stacks if stack.startswith(f"{app}_"))
    known = {*record.retained_data, f"{app}_{NAME_SUFFIX}"}
    own, kept = [], []
    for key in sorted({get_volume_key(volume.held) for volume in await list_local_volumes(context.client)}):
        is_mounted = key.name in known or any(can_mount_volume(service.spec.task, key) for service in services)
        is_named = key.name.startswith(f"{app}_") and not key.name.startswith(longer_prefixes)
        is_shared = any(can_mount_volume(service.spec.task, key) for service in others)
        if is_mounted and is_named and not is_shared:
            own.append(key)
        elif is_mounted or (is_named and not is_shared):
            kept.append(key)
    return own, kept


async def _remember_volumes(context: Context, plan: RemovalPlan) -> None:
    """Let a repeated removal find the volumes after the services are gone. Without a record, it lists them as kept."""
    if plan.record.entries:
        names = {*plan.record.retained_data, *(key.name for key in plan.volumes)}
        await store_app_change(context.client, plan.app, AppChange(retained_data=tuple(sorted(names))))


def _list_own_policies(plan: RemovalPlan) -> list[StoredPolicy]:
    return [stored for key in plan.volumes if (stored := find_policy(plan.policies, key))]


def describe_removal(plan: RemovalPlan, now: float) -> Iterator[str]:
    """Yield a line for each thing that is deleted, with the way to get it back, and one for those that stay."""
    app = plan.app
    if plan.services:
        yield f"processes: {', '.join(service.name.removeprefix(f'{app}_') for service in plan.services)}"
    if plan.record.domains:
        yield f"domains: {', '.join(domain.host for domain in plan.record.domains)}"
    for user in plan.users:
        yield f"user {user.name}, who has no other access" if {*user.stacks} == {app} else f"the access of {user.name}"
    if plan.record.variables:
        yield f"variables, which only a saved output of {swarmctl('env ls --app', app)} can restore"
    for database in plan.databases:
        key = VolumeKey(engine="", name=get_backed_up_volume(database))
        restore: tuple[str, ...] = ("db restore", database.name, "--as", database.name, "--app", app)
        restore += ("--instance", key.name)  # Earlier databases can have had the name.
        backup = _describe_backup(plan, key, restore, "--backup-secret", now, _format_attaching(plan, database))
        yield f"database {database.name}: {backup}"
    for key in plan.volumes:
        restore = ("volume restore", get_volume_reference_names(key)[1], "--as", key.name)
        yield f"files in {key.name}: {_describe_backup(plan, key, restore, '--secret', now)}"
    if plan.databases or plan.volumes:
        yield f"to get {app} back, restore its data and variables first, and then push with `-o setup`"
    if plan.kept:
        yield f"not deleted, because they may not belong to {app} alone: {', '.join(plan.kept)}"


def _format_attaching(plan: RemovalPlan, database: Database) -> Iterator[str]:
    """Yield the commands that attach a restored database. To a setup, it looks like an unused database."""
    # A repeated removal finds no services. An admin who runs a command approves it, so it has no operator's request.
    attachments: list[AttachmentRequest | Attachment] = [
        request for request in plan.record.attachments if request.is_approved and not request.unapproved_templates
    ]
    attachments += (*list_attachments(service.spec) for service in plan.services)
    for prefix, attachment in {each.prefix: each for each in attachments if each.name == database.name}.items():
        flags = [f"--env={name}={template}" for name, template in attachment.templates.items()]
        if prefix != URL_PREFIXES[database.engine]:
            flags += ("--as", prefix)
        yield swarmctl("db attach", database.name, plan.app, *flags, backticks=False).text


def _describe_backup(
    plan: RemovalPlan, key: VolumeKey, restore: Sequence[str], secret_flag: str, now: float, later: Iterable[str] = ()
) -> str:
    copies = [stored for stored in plan.policies if stored.policy.volume == key]
    if not (copies and (plan.backs_up or any(latest_backup_time(stored.job) for stored in copies))):
        return "no backup was found, so this data is permanently lost"
    newest = max(copies, key=lambda stored: latest_backup_time(stored.job))
    source = ["--from", CLUSTER_DESTINATION if newest.policy.is_cluster else newest.policy.to]
    for variable, secret in newest.policy.secrets.items():
        source += (secret_flag, f"{variable}={secret}")
    at = latest_backup_time(newest.job)
    state = f"last backed up {format_time_ago(at, now)}" if at else "never backed up"
    state += " (a last backup precedes the removal)" if plan.backs_up else ", so later writes are lost"
    commands = (swarmctl(*restore, *source, backticks=False).text, *later)
    return f"{state}; to get that back, run `{' && '.join(commands)}`"


async def remove_app(context: Context, plan: RemovalPlan) -> None:
    """Delete everything in a plan that the user has confirmed."""
    await _remember_volumes(context, plan)
    await _remove_stack(context, plan.app)
    await _remove_data(context, plan)
    await _remove_stack(context, plan.app)  # The databases may have kept a network in use.


async def _remove_stack(context: Context, app: str) -> None:
    try:
        errors = await remove_stack(context, app, is_quiet=True)
    except NotFound:
        return
    if errors:
        for error in errors[1:]:
            context.output.print_to_stderr(f"error: {error}")
        raise errors[0]


async def _remove_data(context: Context, plan: RemovalPlan) -> None:
    """Delete the databases, the volumes, and the settings of an application whose services are removed."""
    note = context.output.print_to_stderr
    if not await wait_for_exits(context, plan.services):
        raise FailedPrecondition(f"a process of {plan.app} has not stopped, and its data remains: try again")
    await _remove_certificates(context, (*get_acme_hosts_by_secret(x.spec) for x in plan.services))
    if plan.backs_up:
        await _back_up_last_writes(context, plan)
    for user in await _list_teammates(context, plan.app):
        if others := [stack for stack in user.stacks if stack != plan.app]:
            await context.client.users.update(user.name, stacks=others)
        else:  # A user without stacks would have access to all of them.
            await context.client.users.remove(user.name)
    for database in plan.databases:
        note(f"deleting database {database.name}")
        if database.is_preview and plan.app in await list_stack_expiries(context):
            await _wait_for_expiry(context, database)
        else:
            await _check_database(context, plan.app, database)
            await removal.remove_database(context, database.name, force=True)
    for stored in _list_own_policies(plan):
        await remove_service_if_exists(context.client, stored.job)
    directories = {get_app_directory(service.spec.task) for service in plan.services}
    for key in (await _list_volumes(context, plan.app, plan.services, plan.record))[0]:
        if key in plan.volumes or key.name in directories:  # A process can write its first file as it stops.
            note(f"deleting the files in {key.name}")
            await removal.remove_volume(context, key.name, key.engine)
    if (await fetch_app(context.client, plan.app)).entries:
        await update_app(context.client, plan.app, lambda old: AppChange(remove=tuple(old.entries.values())))


async def _back_up_last_writes(context: Context, plan: RemovalPlan) -> None:
    """Run the backups once more. The user confirmed the removal on that condition, so a failure stops it."""

    async def back_up_database(database: Database) -> None:
        if has_archiver(database) and any(await remote_backup.find_jobs(context, database)):
            await wait_until_archived(context, database)
        await remote_backup.back_up_everywhere(context, database)

    async def back_up_files(stored: StoredPolicy) -> None:
        await wait_for_run(context, await start_run(context, stored.job), fail_at_first_attempt)
        context.output.print_to_stderr(f"backed up {stored.policy.volume.name} to {stored.policy.to}")

    async def require(name: str, backup: Awaitable[None]) -> None:
        context.output.print_to_stderr(f"backing up the last writes to {name}")
        try:
            await backup
        except (FailedPrecondition, NotFound) as error:
            discard = swarmctl("app rm", plan.app, "--no-backup")
            raise FailedPrecondition(
                f"the last backup of {name} failed, so no data was deleted: {error}",
                hint=f"fix the cause and remove {plan.app} again, or, to lose the last writes, run {discard}",
            ) from error

    for database in plan.databases:
        await require(database.name, back_up_database(database))
    for stored in plan.policies:
        if stored.policy.volume in plan.volumes:
            await require(stored.policy.volume.name, back_up_files(stored))


async def _wait_for_expiry(context: Context, database: Database) -> None:
    """Wait for the leader, which deletes a preview's database."""
    async for _ in Poll(context.clock, EXPIRY_WAIT_S, POLL_S):
        if await removal.find_same(context, database) is None:
            return
    raise FailedPrecondition(f"database {database.name} has not stopped, and its data remains: try again")


async def _remove_certificates(context: Context, names: Iterable[str]) -> None:
    for name in dict.fromkeys(names):
        # The leader rejects the removal of a certificate that another service uses.
        with suppress(NotFound, PermissionDenied, FailedPrecondition, InvalidArgument):
            if ORDERED_FROM in (secret := await context.client.secrets.get(name)).spec.annotations.labels:
                await context.client.secrets.remove(secret.id)
