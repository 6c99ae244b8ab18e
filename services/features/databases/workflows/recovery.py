"""Recreates a database of a lost cluster under its own name, service IDs, port, and secrets.

The steps are: store the stopped database; download the copy; start the server, which restores it; restart the server
without the download; and add the standbys. Each step follows from the stored record, so all can repeat.

Invariants:

- The data gets new volumes, so it shares no archive or member with a lost cluster that returns.
- Only a preview's server can create empty data.
- Data that a server of this cluster has opened is never replaced.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup import split_into_batches
from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.placement import check_high_availability
from swarmbus.features.databases.core.recovery_points import RecoveryPoint, define_recovered, map_runtimes
from swarmbus.features.databases.messages import UpdateDatabaseRequest
from swarmbus.features.databases.records import (
    ArchiveOrigin,
    Database,
    DatabaseRecord,
    EmptyOrigin,
    Engine,
    Origin,
    Runtime,
)
from swarmbus.features.databases.task_contract import UNRECOVERABLE_EXIT_CODE
from swarmbus.features.databases.workflows import downloads, lifecycle, operations, remote_backup, removal
from swarmbus.features.databases.workflows.differences import inspect_copy
from swarmbus.features.databases.workflows.downloads import Download
from swarmbus.features.databases.workflows.records import find_record, send_update
from swarmbus.features.databases.workflows.restore import read_restored_time
from swarmbus.features.databases.workflows.restore_sources import resolve_fork
from swarmbus.features.databases.workflows.runtimes import reuse_images
from swarmbus.features.volume_backups.policies import StoredPolicy
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, SwarmError
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Config, Service
from swarmbus.kit.model.status.transient import is_lasting
from swarmbus.kit.model.storage.local_volumes import NODE_ENGINE_NAME
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.stack_expiry import parse_expiry_record
from swarmbus.operations.context import Context, fetch_cluster_time

FIRST_BACKUP_WAIT_S: Final = 600.0
"""The longest that a stopped database runs to fill its new archive. The applications wait for that."""
_EXPIRY_MARGIN_S: Final = 12 * 3600.0
"""A preview must not expire before the recovery has stored its other services."""
_TOKEN_LENGTH: Final = 8


class SavedDatabase(NamedTuple):
    record: DatabaseRecord
    server: Service
    services: Sequence[Service]
    policies: Sequence[StoredPolicy]
    records: Sequence[DatabaseRecord]
    """All services, backup policies, and databases of the saved state."""

    @property
    def database(self) -> Database:
        return self.record.spec

    @property
    def archiver(self) -> Service | None:
        name = definitions.get_archiver_name(self.database.name)
        return next((x for x in self.services if x.name == name and definitions.is_member(x, self.database)), None)


async def derive_token(context: Context, saved: Database) -> str:
    """Return the token of the new volumes. It is the same in every attempt, and differs between clusters."""
    return operations.hash_request((await context.client.clusters.get()).id, saved.instance.data_volume)[:_TOKEN_LENGTH]


async def has_other_data(context: Context, saved: Database) -> bool:
    """Return whether a user has given a database data since an earlier attempt, as a promotion does."""
    if saved.is_preview or (record := await find_record(context.client, saved.name)) is None:
        return False
    stored = record.spec
    if stored.instance.data_volume == saved.instance.data_volume:  # A lost host may have joined this cluster.
        volumes = definitions.list_member_volumes(stored.instance)
        return not all([await lifecycle.describe_volume_outage(context, each) for each in volumes])
    token = await derive_token(context, saved)
    recovered = definitions.build_instance(saved.name, saved.engine, saved.instance.major_version, token)
    return stored.instance.data_volume != recovered.data_volume


async def omit_database(context: Context, saved: SavedDatabase) -> None:
    """Remove the restored secrets and network of a database that isn't recovered, unless a saved service needs them."""
    others = [each for each in saved.services if not definitions.is_member(each, saved.database)]
    others += [replace(each, spec=each.previous_spec) for each in others if each.previous_spec is not None]
    for each in await removal.list_leftovers(context, saved.database.name):
        if definitions.is_member(each, saved.database) and not definitions.list_users(others, each):
            await removal.remove_unless_used(context, each)


async def restore_expiry(context: Context, saved: SavedDatabase, configs: Iterable[Config]) -> None:
    """Store a preview's expiry ahead of its new volume, because an older volume would outlast the preview."""
    now, labels = await fetch_cluster_time(context), saved.server.spec.annotations.labels
    for config in configs:
        if (end := parse_expiry_record(config)) and end.includes(labels) and end.at > now + _EXPIRY_MARGIN_S:
            await context.client.backups.recover(split_into_batches([(config,)]), at=now)


async def recover_database(
    context: Context,
    saved: SavedDatabase,
    copy: tuple[RecoveryPoint, Download] | None,
    node_id: NodeId,
    *,
    is_rehearsal: bool,
) -> tuple[float, list[str]]:
    """Recover a database on a node, and return the time of its data and any warnings. Only a preview has no copy."""
    node, adapted = await context.client.nodes.get(node_id), saved.server.spec.task.placement.constraints
    database = define_recovered(saved.database, copy[0] if copy else None, await derive_token(context, saved.database))
    constraints = [each for each in database.constraints if each in adapted]
    unmet = [each for each in constraints if not satisfies_all_constraints(node, parse_constraints((each,)))]
    database = replace(database, constraints=tuple(each for each in constraints if each not in unmet))
    runtime = map_runtimes(database, saved.records)[database.instance.major_version]
    recovery = _Recovery(context, saved, database, runtime, node_id)
    recovery.warnings += (f"database {database.name} no longer has the constraint {each}" for each in unmet)
    with reuse_images({}, may_download=False):
        as_of = await recovery.restore(copy)
        await recovery.finish(is_rehearsal=is_rehearsal)
    return as_of, recovery.warnings


@dataclass
class _Recovery:
    context: Context
    saved: SavedDatabase
    database: Database
    runtime: Runtime
    node_id: NodeId
    warnings: list[str] = field(default_factory=list)

    async def restore(self, copy: tuple[RecoveryPoint, Download] | None) -> float:
        """Fill the data volume unless that is done, and return the time of the data."""
        context, name = self.context, self.database.name
        if not await self._is_filled():
            if copy is None:
                await self._store_server(replace(self.database, is_stopped=False), EmptyOrigin())
                await operations.wait_until_filled(context, self.database)
            elif self.database.engine is Engine.VALKEY:
                await self._store_server(replace(self.database, is_stopped=True))
                await self._download(copy[1], self.database.instance.data_volume)
            else:
                await self._restore_archive(*copy)
        stored = await lifecycle.get_database(context, name)
        self.database = replace(stored, is_stopped=stored.is_stopped and self.saved.database.is_stopped)
        await self._store_server(self.database)
        # An earlier attempt can have restored another copy, whose time the last term has.
        as_of = copy[0].as_of if copy else 0.0
        as_of = min([as_of, *(each.since for each in stored.terms[-1:])])
        if self.database.is_stopped:
            return as_of
        await lifecycle.wait_until_ready(context, self.database)
        if copy is not None and stored.engine is Engine.POSTGRES and not stored.instance.generation:
            as_of = max(as_of, await read_restored_time(context, self.database) or 0.0)
            locale = await inspect_copy(context, self.database, self.warnings.append, is_restored=True)
            self.database = replace(self.database, locale=locale)
            await self._store_server(self.database)
        return as_of

    async def finish(self, *, is_rehearsal: bool) -> None:
        """Give the database its standbys and backups, or stop it again."""
        context, database = self.context, self.database
        await removal.remove_downloads(context, database.name)
        if definitions.is_converting(database):
            database = await self._add_members()
        await self._remove_lost_pins()
        if self.saved.database.is_stopped and not database.is_stopped:
            if definitions.has_archiver(database) and not is_rehearsal:
                await self._wait_for_archive()
            await lifecycle.apply_database(context, replace(database, is_stopped=True), base=database)
        if is_rehearsal:
            return
        try:
            lost_jobs = remote_backup.select_policies(self.saved.policies, database.name)
            await remote_backup.apply_backups(context, database, lost_jobs)
            await remote_backup.start_first_backup(context, database)
        except SwarmError as error:
            if not is_lasting(error):
                raise
            name = database.name
            self.warnings.append(f"database {name} lacks its own backup job ({error}): run `swarmctl db backup {name}`")

    async def _remove_lost_pins(self) -> None:
        """Remove the records of the volumes for which the services waited, if an earlier attempt found no copy."""
        client, lost = self.context.client, definitions.list_instance_volumes(self.saved.database.instance)
        members = {each.id for each in await self.context.list_nodes() if each.backed_up_at is None}
        for volume in (each.volume for each in await client.volumes.list_local()):
            if volume.name in lost and not volume.held.engine and volume.node_id not in members:
                await client.volumes.remove_local(f"{NODE_ENGINE_NAME}/{volume.name}", volume.node_id, force=True)

    async def _is_filled(self) -> bool:
        context, volume = self.context, self.database.instance.data_volume
        record = await find_record(context.client, self.database.name)
        if record is None or record.status.origin is not None or record.spec.instance.data_volume != volume:
            return False
        return await lifecycle.find_volume_node(context, volume) is not None

    async def _restore_archive(self, point: RecoveryPoint, download: Download) -> None:
        """Restore only the needed files. If they are damaged, retry with every base backup, up to a verified time."""
        first, second = (
            (download, None if point.is_whole else point.as_of),
            (replace(download, patterns=()), point.as_of),
        )
        record = await find_record(self.context.client, self.database.name)
        if record is None or record.status.origin != self._build_origin(*second):
            try:
                await self._fill(*first)
            except FailedPrecondition:
                tasks = await self.context.client.services.tasks(self.database.name)
                if not any(each.status.exit_code == UNRECOVERABLE_EXIT_CODE for each in tasks):
                    raise
            else:
                return
        self.warnings.append(
            f"the first restore of database {self.database.name} failed, so its whole archive was used"
        )
        await self._fill(*second)

    async def _fill(self, download: Download, at: float | None) -> None:
        origin = self._build_origin(download, at)
        if await lifecycle.find_volume_node(self.context, origin.archive_volume) is None:
            await self._store_server(replace(self.database, is_stopped=True), origin)
            await lifecycle.wait_until_stopped(self.context, self.database.name)
            await removal.remove_downloads(self.context, self.database.name)
            await self._download(download, origin.archive_volume)
        await self._store_server(replace(self.database, is_stopped=False), origin)
        await operations.wait_until_filled(self.context, self.database)

    def _build_origin(self, download: Download, at: float | None) -> ArchiveOrigin:
        token = operations.hash_request(download.snapshot_id, download.patterns)[:_TOKEN_LENGTH]
        return ArchiveOrigin(archive_volume=definitions.get_download_volume(self.database.name, token), at=at)

    async def _download(self, download: Download, volume: str) -> None:
        await downloads.remove_download(self.context, volume)
        await downloads.download_copy(self.context, download, volume, [f"node.id=={self.node_id}"])

    async def _store_server(self, database: Database, origin: Origin | None = None) -> None:
        """Store the database with the saved image and the adapted reservation, both of which ``apply_database`` replaces."""
        client = self.context.client
        node_id = None
        if origin is not None:  # An earlier attempt may have used another node.
            node_id = await lifecycle.find_volume_node(self.context, database.instance.data_volume)
            source = definitions.get_source_volume(origin)
            node_id = node_id or (await lifecycle.find_volume_node(self.context, source) if source else None)
            self.node_id = node_id = node_id or self.node_id
        record = await find_record(client, database.name)
        if record is None and await lifecycle.find_service(client, database.name):
            raise AlreadyExists(
                f"cannot recover database {database.name}: another service has its name",
                hint=f"run `swarmctl service rm {database.name}`, and try again",
            )
        if record is not None and record.spec.instance.data_volume != database.instance.data_volume:
            await lifecycle.stop_database(self.context, record.spec)  # An earlier attempt found no copy.
            record = await lifecycle.get_record(self.context, database.name)
        await lifecycle.ensure_secrets_and_network(self.context, database)
        request = UpdateDatabaseRequest(
            database=database,
            base=None if record is None else record.spec,
            runtime=self.runtime,
            origin=origin,
            server_node_id=node_id,
            lost_services=tuple(filter(None, (self.saved.server, self.saved.archiver))),
        )
        await send_update(client, request)

    async def _add_members(self) -> Database:
        context, single, name = self.context, self.database, self.database.name
        try:
            check_high_availability(await context.list_nodes(), single, self.runtime.architectures)
        except FailedPrecondition as error:
            self.warnings.append(f"{error}; it runs as a single server until you run `swarmctl db update {name} --ha`")
            return single
        ports = (*(each.endpoint or each.spec.endpoint).ports for each in self.saved.services)
        members = await lifecycle.with_new_generation(context, single, {each.published_port for each in ports})
        await self._store_server(members)
        await lifecycle.wait_until_ready(context, members)
        return members

    async def _wait_for_archive(self) -> None:
        name = self.database.name
        try:
            async with asyncio.timeout(FIRST_BACKUP_WAIT_S):
                await lifecycle.wait_for_archiver(self.context, self.database)
                await resolve_fork(self.context, self.database, name)
        except FailedPrecondition, TimeoutError:
            self.warnings.append(f"the stopped database {name} has no new backup: run `swarmctl db start {name}`")
