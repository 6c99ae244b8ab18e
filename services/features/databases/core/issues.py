"""Finds the issues of databases that their programs can't see, and gives the remedies for lost volumes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_node_reference
from swarmbus.dispatcher.core.base.volume_protection import VolumeOwner
from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue
from swarmbus.features.databases.core import definitions, label_records, stored
from swarmbus.features.databases.core.archiver_moves import find_archive_issues, suggest_archive_recovery
from swarmbus.features.databases.core.history import get_backed_up_volume
from swarmbus.features.databases.core.lost_data import is_data_lost, suggest_replacement
from swarmbus.features.databases.core.member_issues import find_member_issues
from swarmbus.features.databases.core.member_replacement import has_other_primary, is_dispensable
from swarmbus.features.databases.core.placement import can_run_database, list_architectures
from swarmbus.features.databases.core.report_remedies import build_report_remedies
from swarmbus.features.databases.core.restarts import find_restart_issue
from swarmbus.features.databases.core.unfinished import describe_unfinished
from swarmbus.features.databases.records import MEMBER_LABEL, MEMBERS, Database, DatabaseRecord, Engine, Operation
from swarmbus.features.volume_backups.core.stored_policies import list_policies
from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.objects import LocalVolume, Service
from swarmbus.kit.model.paused_activities import Activity, is_paused
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.remedy import NO_REMEDY, Placeholder, Remedy, suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import VolumeKey, is_background_copy
from swarmbus.kit.model.stored_operations import decode_operations
from swarmbus.kit.state.view import StoreView

UNFINISHED_S: Final = 120.0
"""After this time, the command that changed a server is assumed to have been interrupted."""
_REPLACEMENTS: Final = frozenset({Operation.PROMOTE, Operation.UPGRADE})


def find_volume_owner(view: StoreView, key: VolumeKey) -> VolumeOwner | None:
    is_candidate = not key.engine and definitions.is_instance_volume_name(key.name)
    database = definitions.find_database_by_volume(stored.list_databases(view), key.name) if is_candidate else None
    if database is None:
        return None
    name = database.name
    if database.is_preview:
        return VolumeOwner(remedy=suggest("run ", swarmctl("db rm --force", name), ", and deploy the preview again"))
    server = view.find_service_by_name(name)
    assert server is not None, "a database has the name of its server"
    archiver = stored.find_archiver(view, database)
    is_archive = definitions.is_archive_of(database.instance, key.name)
    backed_up_by = "" if archiver is None or is_archive else archiver.name
    if is_data_lost(view, database):
        return VolumeOwner(remedy=suggest_replacement(view, database), backed_up_by=backed_up_by)
    if key.name == database.instance.archive_volume:
        return VolumeOwner(remedy=suggest_archive_recovery(view, server, database))
    if is_archive:
        return VolumeOwner(remedy=suggest(f"remove the volume, because {name} has a new archive"))
    owner = VolumeOwner(remedy=definitions.format_restore_remedy(name), backed_up_by=backed_up_by)
    if not database.instance.generation:
        return owner
    slot = definitions.list_member_volumes(database.instance).index(key.name) + 1
    if not has_other_primary(view, server, slot):
        return replace(
            owner, remedy=suggest("check whether the other two members can run; if they cannot, ", owner.remedy)
        )
    remedy = suggest(
        "run ",
        swarmctl("volume pin --force", key.name, Placeholder("NODE")),
        f" to clone member {slot} from the primary, on a node that has no other member",
    )
    return replace(owner, remedy=remedy, is_replicated=is_dispensable(view, server, slot))


def list_report_remedies(view: StoreView, service: Service) -> Sequence[Remedy]:
    """Return the remedies that a database's server or archiver can report, and none for any other service."""
    server = view.find_service_by_name(service.name.removesuffix(definitions.ARCHIVER_SUFFIX))
    database = stored.read_database(view, server)
    if database is None or service not in (server, stored.find_archiver(view, database)):
        return ()
    return build_report_remedies(database.name)


def format_memory_command(service: Service, size: str) -> Remedy:
    is_server = service.spec.annotations.labels.get(MEMBER_LABEL) == service.name
    return swarmctl("db update", service.name, "--memory", size) if is_server else NO_REMEDY


def suggest_runtime_upload(view: StoreView, service: Service) -> Remedy:
    """Return the command that uploads the runtime of a database's server, archiver, or backup job."""
    if is_background_copy(service.spec.task):
        return NO_REMEDY
    if (copied := service.spec.task.copies) is not None:
        database = definitions.find_database_by_volume(stored.list_databases(view), copied.name)
    else:
        server = view.find_service_by_name(service.name.removesuffix(definitions.ARCHIVER_SUFFIX))
        database = stored.read_database(view, server or service)
    if database is not None and is_data_lost(view, database):  # An update would wait for a server that can't start.
        return suggest("recover the data first, as ", swarmctl("why"), f" shows for the volumes of {database.name}")
    return NO_REMEDY if database is None else suggest("run ", swarmctl("db update", database.name))


def find_database_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    if (record := stored.read_record(context.view, service)) is None:
        yield from _find_invalid_definition(service)
        return
    database, name, changed_at = record.spec, service.name, service.meta.updated_at
    if _is_unattended(context, service):
        yield from _find_unfinished_changes(context.view, service, record)
        yield from _find_unfinished_replacement(context, service, database)
        yield from _find_missing_job(context, service, database)
        if database.next_password_hash:
            text = f"database {name} accepts two passwords, because a rotation is unfinished"
            remedy = suggest("run ", swarmctl("db rotate", name))
            yield build_service_issue("service", service, WARN, text, "rotation", since=changed_at, remedy=remedy)
    yield from _find_newer_volumes(context, service, database)
    yield from _find_shared_node(context.view, service, database)


def _find_invalid_definition(service: Service) -> Iterator[Issue]:
    try:
        if label_records.DEFINITION.is_set(service.spec):
            label_records.import_record(service.spec, None)
    except label_records.InvalidDefinition as reason:
        text = f"service {service.name} {reason}, so `swarmctl db` cannot manage it"
        remedy = suggest("undo the change, which ", swarmctl("history", service.name), " shows")
        since = service.meta.updated_at
        yield build_service_issue("service", service, WARN, text, "definition", since=since, remedy=remedy)


def _is_unattended(context: IssueContext, server: Service) -> bool:
    """Return whether neither a command nor a stored operation is still changing a database."""
    is_recent = context.now - server.meta.updated_at < UNFINISHED_S
    return not is_recent and server.name not in context.compute_once(_list_busy_names)


def _list_busy_names(context: IssueContext) -> frozenset[str]:
    operations = (each.operation for each in decode_operations(context.view.resources.values()))
    return frozenset(*each.scope.subjects for each in operations if each.state.is_active)


def _find_unfinished_changes(view: StoreView, server: Service, record: DatabaseRecord) -> Iterator[Issue]:
    database, name, since = record.spec, server.name, server.meta.updated_at
    update = suggest("run ", swarmctl("db update", name))
    if record.status.is_removing:
        text, remedy = f"database {name} is partly removed", suggest("run ", swarmctl("db rm", name), " again")
        yield build_service_issue("service", server, WARN, text, "removal", since=since, remedy=remedy)
        return
    if definitions.has_archiver(database) and not database.is_stopped and stored.find_archiver(view, database) is None:
        text = f"database {name} is not backed up, because its archiver is missing"
        yield build_service_issue("backup", server, BAD, text, "archiver", since=since, remedy=update)
    if record.status.origin is None and (source := definitions.find_source_mount(server.spec)):
        text = f"database {name} still mounts volume {source}, from which it was filled"
        remedy = suggest(update, ", which restarts it once")
        yield build_service_issue("volume", server, WARN, text, "source", since=since, remedy=remedy)


def _list_servers(context: IssueContext) -> Sequence[stored.StoredDatabase]:
    return stored.list_stored(context.view)


def find_outage_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Yield the issues that matter most while a server lacks tasks."""
    if (record := stored.read_record(context.view, service)) is None or record.status.is_removing:
        return
    database = record.spec
    if is_data_lost(context.view, database):
        return  # The core reports the volumes, and every remedy below needs them.
    if _is_unattended(context, service):
        yield from _find_unfinished_conversion(context, service, database)
    if not database.is_stopped:
        yield from find_restart_issue(context, service)
        if (archiver := stored.find_archiver(context.view, database)) is not None:
            yield from find_archive_issues(context, service, archiver, record)
    if database.instance.generation and not database.is_stopped:
        yield from find_member_issues(context, service, record)


def _find_unfinished_conversion(context: IssueContext, server: Service, database: Database) -> Iterator[Issue]:
    name, view = database.name, context.view
    former = definitions.list_former_member_volumes(database.instance) if database.instance.former_generation else ()
    left = [each for each in former if stored.find_volume(view, each)]
    if not (left or definitions.is_converting(database) or database.is_stopped_to_convert):
        return
    # An upgrade or a promotion converts the database as one of its steps, and has an issue of its own.
    marks = (x.spec.unfinished for _, x in context.compute_once(_list_servers) if x.spec.stack == database.stack)
    if database.unfinished or any(x and x.other == name and x.operation in _REPLACEMENTS for x in marks):
        return
    if not definitions.is_converting(database):
        text = f"database {name} still has the volumes of its former standbys: {', '.join(left)}"
    elif database.is_highly_available:
        if sum(each.backed_up_at is None for each in view.nodes.values()) < MEMBERS:
            return  # After a recovery onto fewer nodes, no command can add the standbys yet.
        text = f"database {name} is not highly available yet, because its conversion is unfinished"
    else:
        text = f"database {name} has not finished its conversion to a single server"
    remedy = suggest("run ", swarmctl("db update", name))
    if database.is_stopped and not database.is_stopped_to_convert:
        remedy = suggest("run ", swarmctl("db start", name), ", and then ", swarmctl("db update", name))
    if database.is_stopped_to_convert:
        text = f"database {name} is stopped, because its conversion to a single server was interrupted"
    severity = BAD if database.is_stopped_to_convert else WARN
    yield build_service_issue(
        "service", server, severity, text, "conversion", since=server.meta.updated_at, remedy=remedy
    )


def _find_unfinished_replacement(context: IssueContext, server: Service, database: Database) -> Iterator[Issue]:
    """Report a promotion or an upgrade of this database that no command seems to continue."""
    for service, record in context.compute_once(_list_servers):
        new, pending = record.spec, record.spec.unfinished
        # An operator can write the mark, so it counts only in the same stack.
        if pending is None or (pending.other, new.stack) != (database.name, database.stack):
            continue
        if pending.operation not in _REPLACEMENTS or new.is_confined > database.is_confined:
            continue
        since = max(server.meta.updated_at, service.meta.updated_at)
        is_filling = record.status.origin is not None and not new.is_stopped
        if (
            is_filling
            or context.now - since < UNFINISHED_S
            or (database.is_stopped and _has_live_task(context, server))
        ):
            continue
        if text := describe_unfinished(new, (database,)):
            severity = BAD if database.is_stopped else WARN
            text = f"database {database.name} is stopped, and {text}" if database.is_stopped else text
            yield build_service_issue("service", server, severity, text, "unfinished", since=since)


def _has_live_task(context: IssueContext, service: Service) -> bool:
    tasks = context.view.tasks_of_service(service.id).values()
    return any(not x.status.state.terminal and x.node_id and x.node_id not in context.failed_nodes for x in tasks)


def _list_policies(context: IssueContext) -> Sequence[BackupPolicy]:
    return [each.policy for each in list_policies(context.view)]


def _find_missing_job(context: IssueContext, server: Service, database: Database) -> Iterator[Issue]:
    name = database.name
    if (
        database.is_temporary
        or database.is_stopped
        or (database.engine is Engine.POSTGRES and database.remote_backup is None)
    ):
        return
    if is_paused(context.view.cluster, Activity.BACKUPS):
        return
    own = (each for each in context.compute_once(_list_policies) if each.copy.name == get_backed_up_volume(database))
    if not any(database.remote_backup is None if each.is_cluster else each.schedule for each in own):
        lack = "has no remote copy" if definitions.has_archiver(database) else "is not backed up"
        text, remedy = (
            f"database {name} {lack}, because it has no backup job",
            suggest("as an admin, run ", swarmctl("db backup", name)),
        )
        yield build_service_issue(
            "backup", server, WARN, text, "backup-job", since=server.meta.updated_at, remedy=remedy
        )


def _list_unowned_volumes(context: IssueContext) -> Sequence[LocalVolume]:
    """Return the data volumes that no service of this cluster has used. The leader pins a volume on its first use."""
    view = context.view
    found = [
        each
        for each in view.local_volumes.values()
        if definitions.is_data_volume_name(each.name) and not (each.held.engine or each.missing or each.moved_to)
        if each.is_chosen or stored.find_volume(view, each.name) is None
    ]
    if not found:
        return ()
    mounted = {*definitions.list_mounted_volumes(each.spec) for each in view.services.values()}
    return sorted((each for each in found if each.name not in mounted), key=lambda each: each.id)


def _find_newer_volumes(context: IssueContext, server: Service, database: Database) -> Iterator[Issue]:
    """Report data that may have replaced this database's after the cluster backup from which it was restored.

    A volume has the name of the database that was promoted, which usually starts with the name that it replaced.
    """
    # The oldest volume dates the instance, because a replaced member has a new one.
    pinned = filter(
        None, (stored.find_volume(context.view, x) for x in definitions.list_member_volumes(database.instance))
    )
    own = min(pinned, key=lambda each: each.held.made_at or float("inf"), default=None)
    if own is None or database.is_temporary:
        return
    name, databases = database.name, [each.database for each in context.compute_once(_list_servers)]
    for volume in context.compute_once(_list_unowned_volumes):
        stacks = {each.stack for each in databases if each.stack and volume.name.startswith(f"{each.stack}_")}
        named = {each.name for each in databases if volume.name.startswith(f"{each.name}-")}
        is_related = name in named or (not (named or database.is_stopped) and database.stack in (stacks or {""}))
        if not is_related or volume.held.made_at <= own.held.made_at:
            continue
        text = (
            f"database {name} may have outdated data after a cluster restore, because the newer volume {volume.name} "
            "belongs to no database"
        )
        stack = ("--stack", database.stack) if database.stack else ()
        adopt = swarmctl(
            "db adopt",
            volume.name,
            "--as",
            f"{name}-found",
            "--engine",
            Placeholder(f"{database.engine}:VERSION"),
            *stack,
        )
        trust = "" if database.is_confined else " (add --unconfined if no operator can have written the data)"
        remedy = suggest(
            f"if {name} was promoted or upgraded after the cluster backup, run ",
            swarmctl("db stop", name),
            ", ",
            adopt,
            f"{trust}, and ",
            swarmctl("db promote", f"{name}-found", "--replace", name),
            "; otherwise, adopt or remove the volume",
        )
        if _has_standby_volumes(context.view, volume):  # ``db adopt`` rejects a member's volume.
            remedy = suggest(
                f"if {name} was promoted or upgraded after the cluster backup, restore the remote copy with ",
                swarmctl("db restore", name, "--as", f"{name}-found", "--from", Placeholder("LOCATION")),
                ", and promote it; otherwise, remove the volume and those of its standbys",
            )
        severity = BAD if name in named else WARN
        yield build_service_issue(
            "volume", server, severity, text, volume.name, since=volume.meta.created_at, remedy=remedy
        )


def _has_standby_volumes(view: StoreView, volume: LocalVolume) -> bool:
    return any(definitions.get_first_member_volume(each.name) == volume.name for each in view.local_volumes.values())


def _find_shared_node(view: StoreView, server: Service, database: Database) -> Iterator[Issue]:
    """Report an archive on the server's node, but only if another node could have it."""
    if database.instance.generation:
        return  # The members on the other nodes have the data too.
    volumes = definitions.list_instance_volumes(database.instance)
    pinned = [found for each in volumes if (found := stored.find_volume(view, each))]
    if len(pinned) < 2 or pinned[0].node_id != pinned[1].node_id or any(each.move for each in pinned):
        return
    if not is_node_up(view.nodes.get(pinned[0].node_id)):
        return  # A move needs that node.
    able = (each for each in view.nodes.values() if can_run_database(each, database, list_architectures(server.spec)))
    others = [each for each in able if each.id != pinned[0].node_id]
    if others:
        target = min(others, key=lambda each: (each.name, each.id))
        text = f"database {database.name} has its data and its backups on the same node"
        remedy = suggest("run ", swarmctl("volume mv", pinned[1].name, format_node_reference(view, target.id)))
        since = max(target.meta.created_at, *(each.meta.created_at for each in pinned))
        yield build_service_issue("backup", server, WARN, text, "same-node", since=since, remedy=remedy)
