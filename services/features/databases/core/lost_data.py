"""Gives the next step for a database whose hosts haven't joined a restored cluster.

Invariant: no step deletes anything that the database's name still needs, so the hosts can join until the promotion.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, count

from swarmbus.dispatcher.core.base.rules_part import get_volume_protection
from swarmbus.dispatcher.core.local_volumes.affinity import is_lost_since_restore
from swarmbus.dispatcher.core.local_volumes.duplicates import format_volume_pin_command, list_volume_copies
from swarmbus.features.databases.core import definitions, specs, stored
from swarmbus.features.databases.core.history import get_backed_up_volume
from swarmbus.features.databases.records import Database, Operation, Unfinished
from swarmbus.kit.model.status.remedy import Remedy, suggest, swarmctl
from swarmbus.kit.model.status.volume_availability import list_rejoined_copies
from swarmbus.kit.model.storage.local_volumes import VolumeKey, is_background_copy
from swarmbus.kit.state.view import StoreView


def is_data_lost(view: StoreView, database: Database) -> bool:
    volumes = definitions.list_member_volumes(database.instance)
    return all(is_lost_since_restore(view, VolumeKey(engine="", name=each)) for each in volumes)


def suggest_replacement(view: StoreView, database: Database) -> Remedy:
    name = database.name
    if database.is_stopped and database.former_name:
        return suggest("run ", swarmctl("db rm", name), " if you don't need the data that a promotion has replaced")
    new, exists = _choose_replacement(view, database)
    promote = swarmctl("db promote", new, "--replace", name)
    if exists:
        return suggest("run ", promote, f" if {new} has the data that you want; otherwise, remove {new} first")
    restore = suggest(swarmctl("db restore", name, "--as", new), ", and then ", promote)
    if pin := _format_rejoined_pin(view, (database.instance.archive_volume,)):
        return suggest("run ", pin, " to use the archive on that node, then ", restore)
    if _may_have_backup(view, database):
        return suggest("run ", restore)
    if pin := _format_rejoined_pin(view, definitions.list_member_volumes(database.instance)):
        return suggest("run ", pin, " to continue with the only data that the cluster has")
    return suggest(
        "run ",
        format_empty_replacement(database, new),
        " to start empty, because the cluster knows no backup outside the missing hosts",
    )


def format_empty_replacement(database: Database, new: str) -> Remedy:
    stack = ("--stack", database.stack) if database.stack else ()
    create = swarmctl("db create", new, "--engine", f"{database.engine}:{database.instance.major_version}", *stack)
    return suggest(create, ", and then ", swarmctl("db promote", new, "--replace", database.name))


def _format_rejoined_pin(view: StoreView, volumes: Iterable[str]) -> Remedy | None:
    """Return the command that pins the first of these volumes that a rejoined host has."""
    for name in volumes:
        if copies := list_rejoined_copies(list_volume_copies(view, VolumeKey(engine="", name=name)), view.nodes):
            return format_volume_pin_command(view, copies)
    return None


def _choose_replacement(view: StoreView, database: Database) -> tuple[str, bool]:
    """Return a name for the new data, and whether a database of that name can already be promoted."""
    for suffix in chain(("-new",), (f"-new{number}" for number in count(2))):
        name = database.name[: specs.NAME_LENGTH_MAX - len(suffix)] + suffix
        if (server := view.find_service_by_name(name)) is None:
            return name, False
        other = stored.read_database(view, server)
        if other is None or is_data_lost(view, other) or other.is_confined > database.is_confined:
            continue
        if other.unfinished == Unfinished(operation=Operation.RESTORE, other=database.name):
            return name, False  # The same command continues that restore.
        if (other.engine, other.stack) == (database.engine, database.stack):
            return name, True
    raise AssertionError("the suffixes are infinite")


def _may_have_backup(view: StoreView, database: Database) -> bool:
    key = VolumeKey(engine="", name=get_backed_up_volume(database))
    if database.remote_backup is not None or not is_lost_since_restore(view, key):
        return True
    recovery = get_volume_protection().find_recovery(view, key)
    # A recovered cluster can have a copy from its predecessor, which no job of this database refers to.
    has_destination = any(is_background_copy(each.spec.task) for each in view.services.values())
    return (recovery is not None and not recovery.is_unreachable) or has_destination
