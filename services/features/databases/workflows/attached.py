"""Lists what a database is attached to, and checks that a user can see all of it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from swarmbus.client.client import call_method
from swarmbus.features.databases.core.attaching import list_requesting_stacks
from swarmbus.features.databases.core.declarations import NOUN
from swarmbus.features.databases.core.definitions import list_attached_services
from swarmbus.features.databases.messages import LIST_DATABASES, ListDatabasesRequest
from swarmbus.features.databases.records import Database
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.operations.apps import fetch_apps, store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services


async def check_clients_are_visible(context: Context, name: str) -> None:
    """Call this before a change that cuts off a database's clients, because a user's lists omit other users' stacks."""
    if (await call_method(context.client, LIST_DATABASES, ListDatabasesRequest(name=name))).has_hidden_clients:
        raise PermissionDenied(f"database {name} is attached to an application that you can't access: ask an admin")


async def detach_from_removed_apps(context: Context, database: str) -> None:
    """Keep a removed database from blocking the next deployment of an application that had it before ``stack rm``."""
    for name, app in (await fetch_apps(context.client)).items():
        requests = tuple(request for request in app.attachments if (request.noun, request.name) == (NOUN, database))
        if requests and app.retained_data and not await list_stack_services(context, name):
            with suppress(FailedPrecondition, PermissionDenied):  # That deployment then names `db detach`.
                await store_app_change(context.client, name, AppChange(remove=requests))


def list_attached(database: Database, services: Iterable[Service], apps: Mapping[str, App]) -> tuple[str, ...]:
    """Return the names of the services that use a database, and of the applications whose next deployment will."""
    users = list_attached_services(services, database)
    stacks = set(list_requesting_stacks(apps, database))
    return (*(each.name for each in users), *sorted(stacks - set(map(get_stack_name, users))))
