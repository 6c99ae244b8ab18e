"""The steps that the stored operations of databases share.

A command checks its request, prompts, and uploads the runtimes. The leader makes every change. An operation's subjects
are the names of the databases that it changes.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.records import Database, Engine, Origin
from swarmbus.features.databases.workflows import lifecycle, remote_backup
from swarmbus.features.databases.workflows.runtimes import Images, choose_runtimes, ensure_runtime_image, reuse_images
from swarmbus.kit.errors import Conflict, FailedPrecondition, SwarmError
from swarmbus.kit.model.status.transient import is_lasting
from swarmbus.kit.model.stored_operations import StoredOperation, encode_value
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import HELD_SUBJECTS, CheckpointT, Journal, ResultT

COPY_TIMEOUT_S: Final = 7 * 86400.0
"""The deadline of an operation that copies or recovers data. A server's health check allows the same time."""
CREATION_KIND: Final = "database.create"


class Prepared(Value):
    """The arguments of an operation that needs runtimes."""

    images: Images = {}


def with_images[PreparedT: Prepared, CheckpointT, ResultT](
    work: Callable[[Context, PreparedT, Journal[CheckpointT]], Awaitable[ResultT]],
) -> Callable[[Context, PreparedT, Journal[CheckpointT]], Awaitable[ResultT]]:
    """Make an operation use the runtimes that its command has uploaded."""

    async def run(context: Context, arguments: PreparedT, journal: Journal[CheckpointT]) -> ResultT:
        with reuse_images(dict(arguments.images), may_download=False):
            return await work(context, arguments, journal)

    return run


async def upload_server_image(context: Context, database: Database, origin: Origin | None = None) -> Images:
    with reuse_images({}, may_download=True) as images:
        await ensure_runtime_image(context, choose_runtimes(database, origin), definitions.get_image_stack(database))
    return images


async def upload_images(context: Context, database: Database) -> Images:
    """Upload the runtimes of a new database's server and backup job."""
    return await upload_server_image(context, database) | await upload_job_image(context, database)


async def upload_job_image(context: Context, database: Database, *, is_required: bool = True) -> Images:
    """Upload the runtime of a database's backup job, if this user gives it one."""
    has_job = not database.is_temporary and (database.remote_backup is not None or database.engine is Engine.VALKEY)
    with reuse_images({}, may_download=True) as images:
        try:
            if has_job and await context.is_admin():
                await remote_backup.upload_job_runtime(context, database)
        except SwarmError:
            if is_required:  # An existing job can keep its image, and `apply_backups` warns about that.
                raise
    return images


def hash_request(*values: object) -> str:
    """Return a request's key. Viewers can read it, so it must not contain a backup destination."""
    return hashlib.sha256(encode_value(values, "request")).hexdigest()


async def find_active(context: Context, *names: str) -> StoredOperation | None:
    """Return an operation that is changing one of these databases, unless the caller is part of it."""
    others = {each.lower() for each in names} - HELD_SUBJECTS.get()
    active = (
        each for each in await context.client.operations.list() if each.state.is_active and not each.is_run_by_client
    )
    return next((each for each in active if not others.isdisjoint(map(str.lower, each.scope.subjects))), None)


async def check_idle(context: Context, name: str) -> None:
    """Raise FailedPrecondition if an operation is changing a database. A creation is brief, so this waits for it."""
    active = None
    async for _ in Poll(context.clock, 2 * lifecycle.PLACEMENT_WAIT_S, 5 * lifecycle.POLL_S):
        if (active := await find_active(context, name)) is None or active.kind != CREATION_KIND:
            break
    if active is not None:
        raise FailedPrecondition(
            f"database {name} is busy: the {active.scope.title} is in progress",
            hint=f"follow it with {active.format_command('wait')}, or undo it with {active.format_command('cancel')}",
        )


async def get_confirmed(context: Context, name: str, data_volume: str) -> Database:
    """Return a database. Raises Conflict if it lacks the data that the command has checked."""
    database = await lifecycle.get_database(context, name)
    if database.instance.data_volume != data_volume:
        raise Conflict(f"another command has just changed database {name}: check it, and try again")
    return database


@contextmanager
def abandon_on_failure(journal: Journal[Any]) -> Iterator[None]:
    """End an operation after an error that only a user can fix. Retrying would lock out the command that fixes it."""
    try:
        yield
    except SwarmError as error:
        journal.is_abandoned = is_lasting(error)
        raise


async def wait_until_filled(context: Context, database: Database) -> None:
    """Wait until a new server has run. A service also counts as converged while it waits for a node that is down."""
    while True:
        await lifecycle.wait_for_service(context, database.name)
        record = await lifecycle.get_record(context, database.name)
        if record.spec.is_stopped:
            raise FailedPrecondition(f"another command has stopped {database.name}")
        if record.status.origin is None and await lifecycle.list_members(context, database):
            return
        await asyncio.sleep(10 * lifecycle.POLL_S)
