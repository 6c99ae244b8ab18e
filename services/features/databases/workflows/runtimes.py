"""Chooses the runtime image of a database, and puts it into the cluster's image store, from which nodes install it."""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import msgspec

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.placement import get_architecture
from swarmbus.features.databases.core.runtime_versions import Versions, list_newer, read_image_versions
from swarmbus.features.databases.objects import LOCK_KIND
from swarmbus.features.databases.records import Database, DatabaseRecord, Engine, Origin, Runtime, UpgradeOrigin
from swarmbus.features.databases.runtimes.catalog import (
    ENGINE_VERSIONS,
    Lock,
    RuntimeChoices,
    StoredLocks,
    build_runtime_image,
    choose_lock,
    get_main_versions,
    name_runtime_image,
    read_lock,
    resolve_runtime_image,
)
from swarmbus.features.databases.task_contract import PREVIOUS_RUNTIME, RUNTIME
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import Filters
from swarmbus.operations.context import Context
from swarmbus.operations.images.push import name_stored_image
from swarmbus.operations.images.runtime_upload import check_runtime_nodes, upload_locked_image
from swarmbus.operations.stored.kinds import report_warning

_UPDATE_HINT: Final = "as an admin, run `swarmctl db update-engines`"

Images = dict[str, str]
"""The values of ``container.image``, by their stack and runtimes."""
_KNOWN_IMAGES: Final = ContextVar[Images | None]("known runtime images", default=None)
_MAY_DOWNLOAD: Final = ContextVar("may download packages", default=True)


@contextmanager
def reuse_images(images: Images, *, may_download: bool) -> Iterator[Images]:
    """Make ``ensure_runtime_image`` return these images and those of an enclosing block, and add the ones that it uploads.

    A command passes its uploads to the leader this way, because the leader's release can have other locks.
    """
    images.update((_KNOWN_IMAGES.get() or {}) | images)
    known, allowed = _KNOWN_IMAGES.set(images), _MAY_DOWNLOAD.set(may_download and _MAY_DOWNLOAD.get())
    try:
        yield images
    finally:
        _KNOWN_IMAGES.reset(known)
        _MAY_DOWNLOAD.reset(allowed)


def name_stored_lock(engine: Engine, major_version: int) -> str:
    return f"{LOCK_KIND}:{engine}-{major_version}"


async def fetch_stored_locks(context: Context) -> StoredLocks:
    """Return the cluster's locks. They are resources, which only admins can write."""
    payloads = {x.name: x.spec.payload for x in await context.client.resources.list(Filters(kinds=(LOCK_KIND,)))}
    locks = {}
    for engine, versions in ENGINE_VERSIONS.items():
        for major in versions:
            try:
                if payload := payloads.get(name_stored_lock(engine, major)):
                    locks[engine, major] = msgspec.json.decode(payload, type=Lock)
            except msgspec.DecodeError:
                report_warning(
                    context, f"the stored lock of {engine}:{major} is unreadable, and is ignored: {_UPDATE_HINT}"
                )
    return locks


def get_lock(database: Database, stored: StoredLocks) -> Lock:
    return choose_lock(database.engine, database.instance.major_version, stored)


async def fetch_architectures(context: Context, database: Database) -> tuple[str, ...]:
    """Return the architectures on which a database can run once it has the current lock."""
    return tuple(sorted(get_lock(database, await fetch_stored_locks(context))))


def resolve_database_image(database: Database, stored: StoredLocks) -> str:
    return resolve_runtime_image(choose_runtimes(database, None), definitions.get_image_stack(database), stored=stored)


def get_locked_versions(database: Database, stored: StoredLocks) -> Versions:
    return get_main_versions(database.engine, *get_lock(database, stored).values())


def find_update(record: DatabaseRecord, stored: StoredLocks) -> list[str] | None:
    """Return the newer main packages that a server can get. Returns None if it is current, or would be downgraded."""
    database, image = record.spec, record.runtime.image
    running = read_image_versions(database.engine, image)
    if not running or database.instance.major_version not in ENGINE_VERSIONS[database.engine]:
        return None
    locked = get_locked_versions(database, stored)
    is_current = image.partition("@")[2] == resolve_database_image(database, stored).partition("@")[2]
    return None if is_current or list_newer(running, locked) else list_newer(locked, running)


async def keeps_newer_runtime(context: Context, record: DatabaseRecord) -> bool:
    """Return whether the lock would downgrade a server, and print a warning if so."""
    database, stored = record.spec, await fetch_stored_locks(context)
    running = read_image_versions(database.engine, record.runtime.image)
    in_use = {*map(get_architecture, await context.list_nodes())} & {*record.runtime.architectures}
    dropped = (f"packages for {each}" for each in sorted(in_use - get_lock(database, stored).keys()))
    if lost := " and ".join((*list_newer(running, get_locked_versions(database, stored)), *dropped)):
        report_warning(
            context,
            f"{database.name} keeps its runtime, because the lock lacks {lost}: {_UPDATE_HINT}, or run "
            f"`swarmctl db update {database.name} --allow-downgrade`",
        )
    return bool(lost)


def choose_runtimes(database: Database, origin: Origin | None) -> RuntimeChoices:
    runtimes = {RUNTIME: (database.engine, database.instance.major_version)}
    if isinstance(origin, UpgradeOrigin):
        runtimes[PREVIOUS_RUNTIME] = (database.engine, origin.major_version)
    return runtimes


async def ensure_database_runtime(context: Context, database: Database, origin: Origin | None) -> Runtime:
    """Return the runtime of a database's lock. Warns if the data has had a newer one."""
    runtimes = choose_runtimes(database, origin)
    stored = await fetch_stored_locks(context)
    architectures = tuple(build_runtime_image(runtimes, stored).runtimes)
    volumes = {*definitions.list_instance_volumes(database.instance), definitions.get_source_volume(origin)}
    await _check_volume_nodes(context, database, volumes, architectures)
    locked, lost = get_locked_versions(database, stored), set[str]()
    for service in await context.client.services.list():
        if volumes.intersection(definitions.list_mounted_volumes(service.spec)):
            lost.update(list_newer(read_image_versions(database.engine, service.spec.task.container.image), locked))
    if lost:
        report_warning(context, f"{database.name} is downgraded from {' and '.join(sorted(lost))}")
    if newer := list_newer(get_main_versions(database.engine, *read_lock(*runtimes[RUNTIME]).values()), locked):
        report_warning(context, f"the stored lock lacks {' and '.join(newer)}: {_UPDATE_HINT}")
    # Only a confined process can run an image from a stack's part of the store.
    stack = definitions.get_image_stack(database)
    return Runtime(
        image=await ensure_runtime_image(context, choose_runtimes(database, None), stack),
        architectures=architectures,
        upgrade_image=await ensure_runtime_image(context, runtimes, stack) if PREVIOUS_RUNTIME in runtimes else "",
    )


async def _check_volume_nodes(
    context: Context, database: Database, volumes: Container[str], architectures: Container[str]
) -> None:
    """Raise FailedPrecondition if a task could never start, because its volume is on a node without packages."""
    described = (each for each in await context.list_nodes() if get_architecture(each))
    if not (others := {each.id: each for each in described if get_architecture(each) not in architectures}):
        return
    for volume in (each.volume for each in await context.client.volumes.list_local()):
        if volume.kept and volume.name in volumes and (node := others.get(volume.node_id)):
            raise FailedPrecondition(
                f"database {database.name} needs volume {volume.name} on {node.name}, but its engine's lock has no "
                f"packages for {get_architecture(node)}",
                hint=_UPDATE_HINT,
            )


async def ensure_runtime_image(context: Context, runtimes: RuntimeChoices, stack: str) -> str:
    """Return the value of ``container.image`` for a task with these runtimes. Raises a SwarmError.

    Only the packages that the cluster lacks are downloaded and uploaded. ``stack`` selects that stack's part of the
    image store, whose images run only confined. If it is empty, the cluster's own store is used, which needs an admin.
    """
    if (known := _KNOWN_IMAGES.get()) is None:
        return await _upload_runtimes(context, runtimes, stack)
    key = ",".join((stack, *(f"{name}={engine}:{major}" for name, (engine, major) in sorted(runtimes.items()))))
    if key not in known:
        known[key] = await _upload_runtimes(context, runtimes, stack)
    return known[key]


async def _upload_runtimes(context: Context, runtimes: RuntimeChoices, stack: str) -> str:
    stored = await fetch_stored_locks(context)
    image = build_runtime_image(runtimes, stored)
    title = name_runtime_image(runtimes, stored).rpartition("/")[2].partition("_")[0]
    locks = (*choose_lock(*choice, stored).values() for choice in runtimes.values())
    check_runtime_nodes(await context.list_nodes(), image, title, _UPDATE_HINT)
    remedy = "" if _MAY_DOWNLOAD.get() else "`swarmctl db update NAME` uploads it"
    port = await upload_locked_image(context, image, locks, title, stack=stack, offline_remedy=remedy)
    return await name_stored_image(context, resolve_runtime_image(runtimes, stack, stored=stored, port=port))
