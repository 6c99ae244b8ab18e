"""Lists what a database is attached to, for ``db ls`` and ``db rm``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from swarmbus.features.databases.core.declarations import NOUN
from swarmbus.features.databases.core.definitions import list_attached_services
from swarmbus.features.databases.records import Database
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.attachments import AttachmentRequest, parse_requests
from swarmbus.kit.model.objects import Config, Service, get_stack_name
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import VARIABLES_LABEL, parse_record_revision
from swarmbus.operations.context import Context

Requests = Mapping[str, Sequence[AttachmentRequest]]
"""The attachment requests of each stack."""


async def fetch_requests(context: Context) -> Requests:
    return list_stored_requests(await context.client.configs.list(Filters(labels={VARIABLES_LABEL: ""}), bare=True))


def list_attached(database: Database, services: Iterable[Service], requests: Requests) -> tuple[str, ...]:
    """Return the names of the services that use a database, and of the applications whose next deployment will."""
    users = list_attached_services(services, database)
    stacks = {stack for stack, own in requests.items() if any((x.noun, x.name) == (NOUN, database.name) for x in own)}
    return (*(each.name for each in users), *sorted(stacks - set(map(get_stack_name, users))))


def list_stored_requests(configs: Iterable[Config]) -> dict[str, tuple[AttachmentRequest, ...]]:
    """Return each stack's requests, given the variables records without their data."""
    records = sorted(
        (each.spec.annotations for each in configs if each.superseded_by is None), key=parse_record_revision
    )
    newest = {each.labels[STACK_LABEL]: each for each in records if parse_record_revision(each)}
    names = {stack: each.labels.get(VARIABLES_LABEL, "").split() for stack, each in newest.items()}
    return {stack: parse_requests(dict.fromkeys(own, "")) for stack, own in names.items()}
