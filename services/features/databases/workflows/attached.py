"""Lists what a database is attached to, for ``db ls`` and ``db rm``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from swarmbus.features.databases.core.declarations import NOUN
from swarmbus.features.databases.core.definitions import list_attached_services
from swarmbus.features.databases.records import Database
from swarmbus.kit.model.apps.app import AttachmentRequest
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.operations.apps import fetch_apps
from swarmbus.operations.context import Context

Requests = Mapping[str, Sequence[AttachmentRequest]]
"""The attachment requests of each stack."""


async def fetch_requests(context: Context) -> Requests:
    return {name: app.attachments for name, app in (await fetch_apps(context.client)).items()}


def list_attached(database: Database, services: Iterable[Service], requests: Requests) -> tuple[str, ...]:
    """Return the names of the services that use a database, and of the applications whose next deployment will."""
    users = list_attached_services(services, database)
    stacks = {stack for stack, own in requests.items() if any((x.noun, x.name) == (NOUN, database.name) for x in own)}
    return (*(each.name for each in users), *sorted(stacks - set(map(get_stack_name, users))))
