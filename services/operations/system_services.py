"""Names, builds, and cancels the services that workflows create to run system tasks."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain, count
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import (
    RestartPolicy,
    SecretReference,
    ServiceSpec,
)
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
)
from swarmbus.kit.model.task_declarations import VolumeTask
from swarmbus.kit.model.workloads.system_tasks import classify_system_task, list_own_secret_ids
from swarmbus.operations.context import Context

NAME_MAX: Final = 45
SERVICE_NAME_MAX: Final = 63
ONCE: Final = RestartPolicy(condition=RestartCondition.NONE)
_INVALID_CHARACTERS: Final = re.compile(r"[^A-Za-z0-9]+")


def build_service_name(prefix: str, text: str) -> str:
    """Return a descriptive service name that is unique to ``text``."""
    plain = _INVALID_CHARACTERS.sub("-", text).strip("-")[:NAME_MAX]
    return f"{prefix}-{plain}" if plain == text else f"{prefix}-{plain}-{zlib.crc32(text.encode()):x}"


def choose_unused_service_name(services: Iterable[Service], wanted: str) -> str:
    """Return a name for a new internal service: the wanted one, with a number if another service has that name."""
    taken = {service.name.lower() for service in services}
    numbered = (f"{wanted[: SERVICE_NAME_MAX - len(str(number)) - 1]}-{number}" for number in count(2))
    return next(name for name in chain((wanted,), numbered) if name.lower() not in taken)


def with_secrets(spec: ServiceSpec, given: Iterable[SecretReference]) -> ServiceSpec:
    """Return a spec that runs unsandboxed as the node's user, with these secrets."""
    container = replace(spec.task.container, isolation="none", secrets=tuple(given))
    return replace_task(spec, container=container)


async def cancel_moves_and_restores(context: Context, key: VolumeKey) -> None:
    """Remove the services and secrets of earlier moves and restores of a volume.

    Moves and restores both assemble the volume in the same directory, and delete that directory when they exit. A node
    starts the next move or restore only after the tasks of the removed service have exited.
    """
    client = context.client
    previous = [
        service
        for service in await client.services.list()
        if isinstance(kind := classify_system_task(service.spec), VolumeTask)
        and kind.IS_TEMPORARY
        and kind.volume == key
    ]
    for service in previous:
        await remove_service_if_exists(client, service)
    for secret_id in sorted({*list_own_secret_ids(service.spec) for service in previous}):
        with suppress(SwarmError):  # Ignore a secret that is already removed or that another service uses.
            await client.secrets.remove(secret_id)


async def remove_service_if_exists(client: Client, service: Service) -> None:
    with suppress(NotFound):
        await client.services.remove(service.id)
