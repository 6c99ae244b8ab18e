"""Finds the database that an application has lost, after which it may fall back to SQLite."""

from __future__ import annotations

from swarmbus.features.databases.core.declarations import URL_PREFIXES
from swarmbus.features.databases.core.definitions import read_database
from swarmbus.features.databases.records import Engine
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy, suggest, swarmctl
from swarmbus.kit.state.view import StoreView


def suggest_detached_database(view: StoreView, service: Service) -> Remedy:
    """Return the advice to attach a service's former PostgreSQL database, or else its stack's, or an empty remedy."""
    from swarmbus.features.databases.core.attaching import list_attached_databases  # noqa: PLC0415 - the dispatcher must start without the releases feature

    stack = get_stack_name(service)
    databases = filter(None, map(read_database, view.services.values()))
    owners = {each.name: each.stack for each in databases if each.engine is Engine.POSTGRES}
    if not stack or any(each.name in owners for each in list_attached_databases(service.spec)):
        return NO_REMEDY
    former = next((each for each in list_attached_databases(service.previous_spec) if each.name in owners), None)
    name = former.name if former else min((name for name, owner in owners.items() if owner == stack), default="")
    if not name:
        return NO_REMEDY
    flags = ("--as", former.prefix) if former and former.prefix != URL_PREFIXES[Engine.POSTGRES] else ()
    # Viewers can read an issue, and a template can have literal text, so it isn't shown.
    extra = " with its earlier --env flags" if former and former.templates else ""
    return suggest(f"database {name} is not attached; run ", swarmctl("db attach", name, stack, *flags), extra)
