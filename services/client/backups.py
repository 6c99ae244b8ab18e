"""The client API for backups: reads a consistent copy of all user-created objects, and restores it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from msgspec import DecodeError
from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection, RetryBudget
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.messages.backup import (
    BACKUP,
    RESTORE,
    BackupItem,
    BackupRequest,
    RestoreRequest,
    StoredObject,
)
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.syntax.image_names import SERVE_IMAGES, SERVE_STACK_IMAGES
from swarmbus.kit.state.tables import Table, decode_object


class Backups:
    """Reads and restores cluster backups. Available as ``client.backups``.

    A backup contains unencrypted secrets, so encrypt it before you store it.
    """

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection

    async def read(self) -> tuple[BackupItem, ...]:
        """Return the parts of a complete backup, all read from the same version of the store.

        If the leader changes during the read, the read starts again.
        """
        retry = RetryBudget(self._connection)
        while True:
            try:
                async with self._connection.stream(BACKUP, BackupRequest()) as items:
                    parts = [item async for item in items]
                if parts and sum(len(part.objects) for part in parts) == parts[0].total:
                    return tuple(parts)
                raise Unavailable("the backup stream ended before it was complete")
            except Unavailable as error:
                await retry.wait(error)

    async def restore(self, parts: Iterable[BackupItem]) -> int:
        """Restore the parts that ``read`` returned, and return the number of objects created or changed.

        Existing objects are left unchanged, so it is safe to retry after a failure. Raises InvalidArgument for an
        invalid object.
        """
        written = 0
        for part in _with_image_stores_last(parts):
            request = RestoreRequest(objects=part.objects, at=part.at, has_local_volumes=part.has_local_volumes)
            written += (await self._connection.call(RESTORE, request)).written
        return written

    async def recover(self, batches: Iterable[tuple[StoredObject, ...]], *, at: float) -> None:
        """Store objects of a lost cluster that were adapted to this one, in order. It is safe to retry.

        ``at`` is the time of their backup. Unlike ``restore``, this includes users, and pins no volume on its own.
        """
        for batch in batches:
            request = RestoreRequest(objects=batch, at=at, has_local_volumes=True, is_recovery=True)
            await self._connection.call(RESTORE, request)


def _with_image_stores_last(parts: Iterable[BackupItem]) -> Iterator[BackupItem]:
    """Once a store's service exists, nodes delete the images that no restored service needs."""
    last = []
    for part in parts:
        if stores := tuple(filter(_is_image_store, part.objects)):
            last.append(replace(part, objects=stores))
        if others := tuple(each for each in part.objects if each not in stores):
            yield replace(part, objects=others)
    yield from last


def _is_image_store(stored: StoredObject) -> bool:
    with suppress(DecodeError):  # The leader reports an invalid object.
        if stored.table == Table.SERVICE and isinstance(found := decode_object(Table.SERVICE, stored.object), Service):
            return found.spec.task.container.command[: len(SERVE_IMAGES)] in {SERVE_IMAGES, SERVE_STACK_IMAGES}
    return False
