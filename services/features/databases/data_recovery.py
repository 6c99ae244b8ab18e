"""Adds databases to the recovery of a cluster: selects a copy for each, which ``workflows/recovery.py`` restores."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, history, recovery_points, stored
from swarmbus.features.databases.core.archive_manifest import MANIFEST_FILE, Manifest, decode_manifest
from swarmbus.features.databases.core.archive_paths import list_restore_patterns, measure_restore
from swarmbus.features.databases.core.history_selection import is_only_history
from swarmbus.features.databases.core.lost_data import format_empty_replacement
from swarmbus.features.databases.core.recovery_points import RecoveryPoint
from swarmbus.features.databases.core.remote_copies import RemoteCopy
from swarmbus.features.databases.core.specs import find_name_problems
from swarmbus.features.databases.records import Database, Engine
from swarmbus.features.databases.workflows import downloads, recovery, remote_backup
from swarmbus.features.databases.workflows.recovery import SavedDatabase
from swarmbus.features.volume_backups.core.data_items import (
    DataItem,
    ItemProblem,
    ProblemKind,
    RecoveredItem,
    RecoverySource,
)
from swarmbus.features.volume_backups.core.stored_policies import list_saved_policies
from swarmbus.features.volume_backups.records import DATABASE_REPOSITORY_SUFFIX
from swarmbus.features.volume_backups.task_messages import format_fallback
from swarmbus.features.volume_backups.workflows.cluster_copies import SourceReader, check_listing, open_listings
from swarmbus.kit.errors import DataLoss, FailedPrecondition
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Config, Object, Service, select_objects
from swarmbus.kit.model.status.remedy import Remedy, suggest
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.tasks import finish_all
from swarmbus.operations.context import Context

DATABASE_KIND: Final = "database"
_DAMAGED_COPIES_MAX: Final = 5


class _Details(Value):
    """The value of ``DataItem.details``, which is stored. Without a point, only a preview is recreated."""

    point: RecoveryPoint | None = None
    copied_as: str = ""
    """The name whose repository has the copy."""
    patterns: tuple[str, ...] = ()
    is_omitted: bool = False
    warnings: tuple[str, ...] = ()

    def encode(self) -> str:
        return msgspec.json.encode(self).decode()


def _list_saved(objects: Sequence[Object]) -> list[SavedDatabase]:
    services = select_objects(objects, Service)
    saved = recovery_points.resume_interrupted(stored.list_saved(objects))
    records = [record for _, record in saved]
    policies = list_saved_policies(objects)
    return [SavedDatabase(record, server, services, policies, records) for server, record in saved]


async def list_database_items(
    context: Context, objects: Sequence[Object], sources: Sequence[RecoverySource], at: float | None
) -> list[DataItem]:
    saved = _list_saved(objects)
    wanted = [each for each in saved if not await recovery.has_other_data(context, each.database)]
    if not wanted:
        return []
    others = [each.database for each in saved]
    async with open_listings(context, sources, "databases") as reader:
        return await finish_all(_build_item(_Search(reader, each, sources, at), others) for each in wanted)


async def _build_item(search: _Search, others: Sequence[Database]) -> DataItem:
    database, server = search.saved.database, search.saved.server
    name, found = database.name, None
    jobs = (each.job for each in remote_backup.select_policies(search.saved.policies, name))
    owned = (server, search.saved.archiver, *jobs)
    item = DataItem(
        kind=DATABASE_KIND,
        name=name,
        service_ids=tuple(each.id for each in owned if each is not None),
        volumes=tuple(VolumeKey(engine="", name=x) for x in definitions.list_instance_volumes(database.instance)),
    )
    time = "" if search.at is None else f" from {format_timestamp(search.at)} or earlier"
    kind, text = ProblemKind.NO_COPY, f"database {name} has no copy{time}"
    try:
        found = None if database.is_preview else await search.find_copy(item)
    except DataLoss as error:
        kind, text = ProblemKind.UNREADABLE, f"the copies of database {name} are damaged: {error}"
    has_copy = found is not None or kind is ProblemKind.UNREADABLE
    if reason := recovery_points.explain_omission(search.saved.record, others, has_copy=has_copy):
        warning = f"database {name} is not recovered, because {reason}"
        return replace(item, volumes=(), details=_Details(is_omitted=True, warnings=(warning,)).encode())
    if database.is_preview:
        warning = f"database {name} is empty, because a preview has no backups: deploy {database.stack} again"
        return replace(item, details=_Details(warnings=(warning,)).encode())
    # The services are restored like any others, and wait for their lost volumes.
    problem = ItemProblem(kind=kind, text=text, remedy=_suggest_replacement(database))
    return found or replace(item, service_ids=(), problem=problem)


def _suggest_replacement(database: Database) -> Remedy:
    name = database.name
    empty = suggest("to start empty, run ", format_empty_replacement(database, f"{name}-new"))
    if database.remote_backup is None:
        return empty
    return suggest("to use its own remote copy, ", definitions.format_restore_remedy(name), "; ", empty)


class _Search:
    """Finds the copy of one database. Only the user can choose an older copy instead of an unreadable copy."""

    def __init__(
        self, reader: SourceReader, saved: SavedDatabase, sources: Sequence[RecoverySource], at: float | None
    ) -> None:
        self.saved, self.at = saved, at
        self._reader, self._sources = reader, sources
        self._names: dict[RemoteCopy, str] = {}
        self._sizes: dict[str, int] = {}
        self._warnings: list[str] = []
        self._damage = ""
        """Describes a copy that can't be read, and that may be newer than the selected one."""

    async def find_copy(self, item: DataItem) -> DataItem | None:
        """Return the item with its copy, if it has one. Raises DataLoss if the copies are damaged."""
        database = self.saved.database
        terms = history.read_terms(database)
        versions = recovery_points.map_runtimes(database, self.saved.records)
        for source in self._sources:
            copies, at = await self._list_copies(source, database.name), source.limit_time(self.at)
            if source is self._sources[0]:
                terms, at = recovery_points.extend_terms(terms, copies), self.at
            current = terms[-1].volume
            wanted = current if self.at is None else history.find_serving_volume(terms, self.at)
            # The last commits before a promotion are copied only under the name that the replaced instance gets.
            names = [] if wanted == current else [f"{database.name}-old"]
            if not any(history.is_same_instance(each.tags.volume, current) for each in copies):
                names += recovery_points.list_former_names(database)
            for name in dict.fromkeys(names):
                copies += [] if any(find_name_problems(name, "")) else await self._list_copies(source, name)
            # A copy without a runtime has still extended the terms, so that falling back from it causes a warning.
            copies = [each for each in copies if each.tags.major_version in versions]
            for _ in range(_DAMAGED_COPIES_MAX):
                if (point := recovery_points.select_point(terms, copies, at)) is None:
                    break
                try:
                    manifest = await self._read_manifest(source, point.copy)
                except DataLoss as error:
                    self._damage = self._damage or f"the copy of {format_timestamp(point.copy.at)} is damaged ({error})"
                    copies.remove(point.copy)
                    continue
                if self._damage:
                    damage, copy = f"cannot restore database {database.name}: {self._damage}", point.copy
                    text = format_fallback(damage, copy.snapshot_id, format_timestamp(copy.at))
                    problem = ItemProblem(kind=ProblemKind.UNREADABLE, text=text, fallback_id=copy.snapshot_id)
                    return replace(item, service_ids=(), as_of=point.as_of, problem=problem)
                if not history.is_same_instance(point.copy.tags.volume, wanted):
                    self._warn(
                        "has the data from before its last promotion or recovery, because no later copy is usable"
                    )
                if not is_only_history(point.copy, [x for x in copies if self._names[x] == self._names[point.copy]]):
                    self._warn("was copied from several disks, and `swarmctl db restore --at` lists the other branches")
                return self._describe(item, source, point, manifest)
        if self._damage:
            raise DataLoss(self._damage)
        return None

    def _warn(self, clause: str) -> None:
        self._warnings.append(f"database {self.saved.database.name} {clause}")

    async def _list_copies(self, source: RecoverySource, name: str) -> list[RemoteCopy]:
        database, server = self.saved.database, self.saved.server
        listing = check_listing(await self._reader(source, name + DATABASE_REPOSITORY_SUFFIX))
        if listing.is_partial:
            self._damage = "a snapshot is unreadable, and may be the newest"
        listed = downloads.parse_snapshots(listing.snapshots)
        copies = [each for each in listed if recovery_points.can_open(database, server.id, each)]
        if self.at is None and source is self._sources[0] and source.until is not None:
            copies = [each for each in copies if each.at <= source.until] or copies[:1]
        self._names |= dict.fromkeys(copies, name)
        self._sizes |= {each.id: each.size_bytes for each in listing.snapshots}
        return copies

    async def _read_manifest(self, source: RecoverySource, copy: RemoteCopy) -> Manifest | None:
        if copy.tags.engine is Engine.VALKEY:
            return None
        repository = self._names[copy] + DATABASE_REPOSITORY_SUFFIX
        data = await self._reader.read_file(source, repository, copy.snapshot_id, MANIFEST_FILE)
        try:
            manifest = decode_manifest(data)
        except FailedPrecondition as error:  # An operator's archive must not block the recovery of other data.
            raise DataLoss(str(error)) from None
        if not manifest.backups:
            raise DataLoss("it has no base backup")
        return manifest

    def _describe(
        self, item: DataItem, source: RecoverySource, point: RecoveryPoint, manifest: Manifest | None
    ) -> DataItem:
        copy, at = point.copy, None if point.is_whole else point.as_of
        size_bytes = self._sizes[copy.snapshot_id]
        details = _Details(
            point=point,
            copied_as=self._names[copy],
            patterns=() if manifest is None else list_restore_patterns(manifest, at),
            warnings=tuple(self._warnings),
        )
        return replace(
            item,
            source=source,
            snapshot_id=copy.snapshot_id,
            required_bytes=size_bytes if manifest is None else measure_restore(manifest, at, size_bytes),
            as_of=point.as_of,
            details=details.encode(),
        )


async def recover_database_item(
    context: Context, item: DataItem, objects: Sequence[Object], node_id: NodeId, *, is_rehearsal: bool
) -> RecoveredItem:
    details, copy = msgspec.json.decode(item.details, type=_Details), None
    if (saved := next((each for each in _list_saved(objects) if each.database.name == item.name), None)) is None:
        raise FailedPrecondition(f"the definition of database {item.name} does not match its service in this cluster")
    if await recovery.has_other_data(context, saved.database):
        return RecoveredItem(as_of=0.0, warnings=(f"database {item.name} already has other data, which it keeps",))
    if details.is_omitted:
        await recovery.omit_database(context, saved)
        return RecoveredItem(as_of=0.0, warnings=details.warnings)
    if (point := details.point) is not None:
        assert item.source is not None, "an item with a copy has a source"
        repository = downloads.open_cluster_repository(item.source, details.copied_as)
        download = downloads.Download(
            repository=repository, snapshot_id=item.snapshot_id, at=point.copy.at, patterns=details.patterns
        )
        copy = (point, download)
    else:
        await recovery.restore_expiry(context, saved, select_objects(objects, Config))
    try:
        as_of, warnings = await recovery.recover_database(context, saved, copy, node_id, is_rehearsal=is_rehearsal)
    except FailedPrecondition as error:
        error.add_note(f"if no copy can be restored: {_suggest_replacement(saved.database)}")
        raise
    return RecoveredItem(as_of=as_of, warnings=(*details.warnings, *warnings))
