"""Lists what a database is attached to, for ``db ls`` and ``db rm``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from swarmbus.features.databases.core.declarations import NOUN
from swarmbus.features.databases.core.definitions import list_attached_services
from swarmbus.features.databases.records import Database
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied
from swarmbus.kit.model.apps.app import AppChange, AttachmentRequest
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.operations.apps import fetch_apps, store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services

Requests = Mapping[str, Sequence[AttachmentRequest]]
"""The attachment requests of each stack."""


async def fetch_requests(context: Context) -> Requests:
    """Omit the applications that ``stack rm`` has removed. If one is deployed again, its services show its databases."""
    return {name: app.attachments for name, app in (await fetch_apps(context.client)).items() if not app.retained_data}


async def detach_from_removed_apps(context: Context, database: str) -> None:
    """Keep a removed database from blocking the next deployment of an application that had it before ``stack rm``."""
    for name, app in (await fetch_apps(context.client)).items():
        requests = tuple(request for request in app.attachments if (request.noun, request.name) == (NOUN, database))
        if requests and app.retained_data and not await list_stack_services(context, name):
            with suppress(FailedPrecondition, PermissionDenied):  # That deployment then names `db detach`.
                await store_app_change(context.client, name, AppChange(remove=requests))


def list_attached(database: Database, services: Iterable[Service], requests: Requests) -> tuple[str, ...]:
    """Return the names of the services that use a database, and of the applications whose next deployment will."""
    users = list_attached_services(services, database)
    stacks = {stack for stack, own in requests.items() if any((x.noun, x.name) == (NOUN, database.name) for x in own)}
    return (*(each.name for each in users), *sorted(stacks - set(map(get_stack_name, users))))
