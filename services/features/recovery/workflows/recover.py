"""The stored operation that recovers a lost cluster from its backups.

Invariants:

- Nothing is restored before the state is read and the data is known to fit. Until then, a failure removes the kit again.
- Data is restored before the services that use it. An item that fails doesn't stop the others.
- Only the user chooses an older copy instead of a damaged one.
- Data, services, and users are restored once, so repeating a recovery never reverts what has happened since.
- Backups continue only after the settings name each missing item, so that a second recovery reports it too.
- The operation succeeds only if every item is restored and every service that worked before is verified.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.data_recovery import DATABASE_KIND, list_database_items, recover_database_item
from swarmbus.features.recovery.core.catalog import INACTIVE_S, SavedCluster, select_cluster
from swarmbus.features.recovery.core.cluster_policies import collect_overrides
from swarmbus.features.recovery.core.plan import RecoveryPlan, plan_recovery
from swarmbus.features.recovery.core.plan_placement import assign_nodes, list_usable_nodes
from swarmbus.features.recovery.core.progress import (
    DataResult,
    ItemProgress,
    Progress,
    RecoveryRequest,
    Remark,
    check_same_recovery,
    list_system_secrets,
)
from swarmbus.features.recovery.core.status import list_unrestored
from swarmbus.features.recovery.records import Mode, Settings, decode_record, is_recovery_object
from swarmbus.features.recovery.workflows.recover_checks import verify_services
from swarmbus.features.recovery.workflows.settings import (
    activate,
    fetch_credentials,
    fetch_record,
    fetch_settings,
    write_record,
    write_settings,
)
from swarmbus.features.recovery.workflows.state_store import (
    CredentialsRejected,
    DestinationUnreachable,
    SavedState,
    list_clusters,
    load_state,
    restore_images,
)
from swarmbus.features.recovery.workflows.volume_recovery import list_volume_items, recover_volume
from swarmbus.features.volume_backups.core.branches import TOKEN_LENGTH
from swarmbus.features.volume_backups.core.cluster_jobs import VOLUME_KIND
from swarmbus.features.volume_backups.core.cluster_location import SETTINGS_NAME, ClusterDestination, Predecessor
from swarmbus.features.volume_backups.core.data_items import DamagedSnapshot, DataItem, RecoverySource
from swarmbus.features.volume_backups.task_messages import reports_no_fallback
from swarmbus.features.volume_backups.workflows.cluster_copies import get_destination
from swarmbus.kit.errors import DataLoss, FailedPrecondition, NotFound, SwarmError, get_hints
from swarmbus.kit.messages.host_usage import NodeUsage
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Cluster, Object, Secret, Service
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.status.remedy import suggest
from swarmbus.kit.model.status.transient import is_lasting, is_transient
from swarmbus.kit.model.stored_operations import OperationScope, limit_text
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.kit.runtime.polling import Poll
from swarmbus.kit.runtime.tasks import finish_all
from swarmbus.operations.cluster_backup.content import assemble_backup_content
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.stored.kinds import Journal, OperationKind
from swarmbus.operations.system_services import remove_service_if_exists

TIMEOUT_S: Final = 30 * 86400.0
CONCURRENT_ITEMS_MAX: Final = 4
SELECTION_ATTEMPTS_MAX: Final = 3
"""How often unreachable storage is tried before anything is restored. Its address may simply be wrong."""
ITEM_ATTEMPTS_MAX: Final = 2
"""How often an item is tried while the storage is reachable. The first failure may be from a short outage."""
USAGE_WAIT_S: Final = 30
RUN_AGAIN: Final = "fix the cause, and run the same command again to continue the recovery"
_LIST_ITEMS: Final = {VOLUME_KIND: list_volume_items, DATABASE_KIND: list_database_items}
"""Each returns the items of a saved state, with their newest copies at or before a time.

It writes nothing to the sources, and needs no restored object. If the storage is unreachable or rejects the credentials,
it raises a SwarmError, and doesn't select an older source.
"""
_RECOVER_ITEM: Final = {VOLUME_KIND: recover_volume, DATABASE_KIND: recover_database_item}
"""Each restores an item that has no problem on a node, or raises a SwarmError. It can be repeated after any failure.

The images and every object but the services must be restored, and the item's services adapted to this cluster.
"""


class Checkpoint(Value):
    failed_selections: int = 0
    destination: ClusterDestination | None = None
    """The destination from which this operation has selected the items in the progress."""
    saves: int = 0
    """Changes with the progress, so that the leader stops reporting an earlier obstacle."""


async def fetch_progress(context: Context) -> Progress | None:
    return await fetch_record(context, Progress)


async def check_new_cluster(context: Context) -> None:
    """Raise FailedPrecondition if the cluster is in use. A recovery can need secrets and users, so they don't count."""
    client = context.client
    services = (x for x in await client.services.list() if not (is_system_service(x.spec) or is_recovery_object(x)))
    names = [f"service {each.name}" for each in services]
    names += (f"volume {each.volume.name}" for each in await client.volumes.list_local() if each.volume.kept)
    names += (f"config {each.name}" for each in await client.configs.list(bare=True))
    if (settings := await fetch_settings(context)) is not None and settings.mode is not Mode.RECOVERING:
        names.append("backups of its own")
    if names:
        error = FailedPrecondition(f"a recovery needs a new cluster, and this one has {format_names(names)}")
        error.add_note("to recover onto a new host, run `swarmctl init root@NEW_HOST --recover KIT`")
        error.add_note("to restore only some data, use `swarmctl volume restore` or `swarmctl db restore`")
        raise error


class _Recovery:
    """One attempt to run the operation."""

    _progress: Progress
    _settings: Settings
    _destination: ClusterDestination
    _state: SavedState
    _objects: Sequence[Object]
    """The objects of the state, with the replaced credentials, and without the services that a user has removed."""
    _newest: Sequence[Object]
    """The objects of the state that supplies the users."""

    def __init__(self, context: Context, request: RecoveryRequest, journal: Journal[Checkpoint]) -> None:
        self._context, self._client, self._request, self._journal = context, context.client, request, journal
        self._checkpoint = journal.checkpoint or Checkpoint()
        self._saving = asyncio.Lock()

    async def run(self) -> Progress:
        await self._dismiss_earlier_attempts()
        if (stored := await fetch_progress(self._context)) is None:
            await check_new_cluster(self._context)
        else:
            check_same_recovery(stored, self._request)
            replaced = tuple(sorted({*stored.request.replaced, *self._request.replaced}))
            self._request = replace(stored.request, replaced=replaced, snapshots=self._request.snapshots)
            self._progress = replace(stored, request=self._request, verification=None)
        if stored is None or not stored.is_restored:
            await self._read_state(stored)
            if self._checkpoint.destination != self._destination:
                await self._select_items(is_first=stored is None)
            await self._restore()
        await self._start_step("verifying the services")
        verification = await verify_services(self._context, self._progress.started, self._progress.unavailable)
        await self._save(lambda old: replace(old, verification=verification))
        return self._progress

    async def _dismiss_earlier_attempts(self) -> None:
        """Remove the issues of the failed attempts, whose work this one continues."""
        for each in await self._client.operations.list():
            if each.kind == RECOVERY.name and not each.state.is_active and each.is_incomplete:
                with suppress(NotFound):
                    await self._client.operations.cancel(each.id)

    async def _start_step(self, step: str) -> None:
        await self._journal.save(step, self._checkpoint)
        self._context.output.print_to_stderr(step)

    async def _save(self, change: Callable[[Progress], Progress]) -> None:
        async with self._saving:
            # The journal comes first, because it stops a deposed leader and a canceled operation.
            self._checkpoint = replace(self._checkpoint, saves=self._checkpoint.saves + 1)
            await self._journal.save(self._journal.step, self._checkpoint, forward_only=True)
            self._progress = change(self._progress)
            await write_record(self._context, self._progress)

    # -- selection

    async def _read_state(self, stored: Progress | None) -> None:
        context, request = self._context, self._request
        await self._start_step("reading the backups")
        if (settings := await fetch_settings(context)) is None:
            raise FailedPrecondition("the cluster has no recovery kit: run `swarmctl backup recover KIT`")
        self._settings, self._destination = settings, await get_destination(context, settings)
        clusters = [x for x in await list_clusters(context, self._destination) if x.id != settings.cluster_id]
        if len(clusters) > 1 and not (stored or request).cluster_id:
            clusters = [await self._measure_activity(each) for each in clusters]
        cluster = select_cluster(clusters, at=request.at, cluster_id=(stored or request).cluster_id)
        self._state = newest = await load_state(
            context, self._destination, cluster, at=stored.state_at if stored else request.at
        )
        latest = cluster if request.at is None else _find_last_successor(cluster, clusters)
        if latest.written_at != newest.at:
            newest = await load_state(context, self._destination, latest)
        removed = set(stored.service_ids if stored else ()) - {each.id for each in await self._client.services.list()}
        self._objects = [each for each in await self._replace_credentials() if each.id not in removed]
        self._newest = newest.objects
        if stored is None:
            until = await fetch_cluster_time(context) if request.at is None else request.at
            self._progress = Progress(
                request=request,
                predecessors=(Predecessor(cluster_id=cluster.id, until=until), *self._saved_settings.predecessors),
                state_at=self._state.at,
                state_warnings=tuple(dict.fromkeys((*self._state.warnings, *newest.warnings))),
                system_secrets=list_system_secrets(self._state.objects),
                held_images=tuple(each.name for each in self._state.images),
                unavailable=tuple(sorted(self._state.unavailable)),
            )
        context.output.print_to_stderr(f"found cluster {cluster.id}, last changed {format_timestamp(self._state.at)}")

    async def _measure_activity(self, cluster: SavedCluster) -> SavedCluster:
        """Return a cluster with the times of its data."""
        if not cluster.states:
            return cluster
        try:
            objects = (await load_state(self._context, self._destination, cluster)).objects
        except DataLoss:  # Its data can't be found, and can be as new as its next state would have been.
            return replace(cluster, data_at=cluster.written_at + INACTIVE_S)
        source = RecoverySource(destination=await get_destination(self._context, self._settings, cluster.id))
        listings = await finish_all(
            list_items(self._context, objects, [source], None) for list_items in _LIST_ITEMS.values()
        )
        times = [each.meta.created_at for each in objects if isinstance(each, Cluster)]
        for settings in filter(None, (decode_record(each, Settings) for each in objects)):
            times += (each.until for each in settings.predecessors[:1])
        data_at = max((item.as_of for items in listings for item in items), default=0.0)
        return replace(cluster, data_at=data_at, forked_at=max(times))

    @property
    def _saved_settings(self) -> Settings:
        found = (decode_record(each, Settings) for each in self._state.objects)
        return next(filter(None, found), replace(self._settings, secrets={}, predecessors=()))

    async def _replace_credentials(self) -> list[Object]:
        """Return the saved objects with the new credentials, so that no restored service starts with revoked ones."""
        own, saved = self._settings.secrets, self._saved_settings.secrets
        names = {each: own[each] for each in self._request.replaced if each in own and each in saved}
        credentials = await fetch_credentials(self._context, names)
        values = {saved[variable].lower(): value.encode() for variable, value in credentials.items()}
        return [
            replace(each, spec=replace(each.spec, data=values[each.name.lower()]))
            if isinstance(each, Secret) and each.name.lower() in values
            else each
            for each in self._state.objects
        ]

    async def _list_sources(self) -> list[RecoverySource]:
        sources = []
        for each in self._progress.predecessors:
            destination = await get_destination(self._context, self._settings, each.cluster_id)
            sources.append(RecoverySource(destination=destination, until=each.until, chosen=self._request.snapshots))
        return sources

    async def _list_items(self, *, is_first: bool) -> list[DataItem]:
        context, at, sources = self._context, self._request.at, await self._list_sources()
        if is_first:  # The lost hosts' clocks may have been ahead of this one.
            sources[0] = replace(sources[0], until=None)
        listings = await finish_all(
            list_items(context, self._objects, sources, at) for list_items in _LIST_ITEMS.values()
        )
        return [*each for each in listings]

    async def _select_items(self, *, is_first: bool) -> None:
        """Select a copy and a node for each item that isn't restored yet. Raises an error if they don't fit."""
        await self._start_step("checking the data and the disk space")
        progress, nodes = self._progress, await self._client.nodes.list()
        known = {(each.item.kind, each.item.name): each for each in progress.items}
        entries = {key: each for key, each in known.items() if each.is_restored}
        items = [each for each in await self._list_items(is_first=is_first) if (each.kind, each.name) not in entries]
        image_bytes = self._state.image_bytes if progress.image_remarks is None else 0
        usable = {each.id for each in list_usable_nodes(nodes)}
        placed = assign_nodes(items, self._objects, nodes, await self._fetch_usage(usable), image_bytes=image_bytes)
        for item, node_id in zip(items, placed, strict=True):
            # An item keeps its node, which may already have the other volumes of its task.
            earlier = known.get((item.kind, item.name))
            chosen = earlier.node_id if earlier and earlier.node_id in usable else node_id
            entries[item.kind, item.name] = ItemProgress(item=item, node_id=chosen)
        for chosen_id in self._request.snapshots:
            if not any(each.item.snapshot_id.startswith(chosen_id) for each in entries.values()):
                raise FailedPrecondition(
                    f"snapshot {chosen_id} is not a copy of a volume or a database that remains to be restored",
                    hint="omit --snapshot to see the snapshots that you can choose",
                )
        first, *older = progress.predecessors
        until = max((first.until, *(each.as_of for each in items)))
        predecessors = (replace(first, until=until), *(replace(x, until=min(x.until, until)) for x in older))
        self._progress = replace(progress, items=tuple(entries.values()), predecessors=predecessors)
        await self._plan()  # A state that can't be planned is rejected before anything is restored.
        await self._save(lambda old: replace(old, image_remarks=None) if old.has_failed_images else old)
        self._checkpoint = replace(self._checkpoint, destination=self._destination)

    async def _fetch_usage(self, node_ids: set[NodeId]) -> Sequence[NodeUsage]:
        """Wait for the disk usage of the nodes, which a new node or a new leader has only after a heartbeat."""
        usage: Sequence[NodeUsage] = ()
        async for _ in Poll(self._context.clock, USAGE_WAIT_S, interval_s=1):
            usage = await self._client.nodes.list_usage()
            if node_ids <= {each.node_id for each in usage if each.disks}:
                return usage
        self._journal.warn("a node did not report its disk usage, so its free space was not checked")
        return usage

    # -- stages

    async def _plan(self) -> RecoveryPlan:
        current = await asyncio.to_thread(assemble_backup_content, await self._client.backups.read())
        stored = {each.id for each in current.objects if isinstance(each, Service)}
        return await asyncio.to_thread(
            plan_recovery,
            self._objects,
            self._newest,
            current.objects,
            copied={*x.item.volumes for x in self._progress.items if x.item.kind == VOLUME_KIND},
            claimed={*each.list_claimed(stored) for each in self._progress.items},
            is_rehearsal=self._request.is_rehearsal,
            now=await fetch_cluster_time(self._context),
            host=self._request.host,
        )

    async def _restore(self) -> None:
        plan = await self._plan()
        if not self._progress.has_objects:
            await self._start_step("restoring the settings, secrets, and networks")
            await self._client.backups.recover(plan.foundation, at=self._state.at)
            await self._keep_autolock()
        if self._progress.image_remarks is None:
            await self._restore_images()
        if pending := [each for each in self._progress.items if each.result is None]:
            await self._start_step("restoring the data")
            slots = asyncio.Semaphore(CONCURRENT_ITEMS_MAX)
            pending.sort(key=lambda each: -each.item.required_bytes)
            await finish_all(self._restore_item(each, plan.objects, slots) for each in pending)
        plan = await self._plan()
        await self._restore_services(plan)
        await self._record_unrestored(plan)
        if self._settings.mode is Mode.RECOVERING:
            restored = await self._client.services.list()
            await activate(
                self._context,
                self._progress.predecessors,
                is_rehearsal=self._request.is_rehearsal,
                secrets=self._saved_settings.secrets,
                job_overrides=collect_overrides(self._objects, self._saved_settings.job_overrides, restored),
            )
        if not (self._progress.has_failed_images or any(each.is_failure for each in self._progress.list_remarks())):
            await self._save(lambda old: replace(old, is_restored=True, held_images=()))

    async def _keep_autolock(self) -> None:
        """Enable autolock with a new key if the state lacks the old one, as those of 0.5.0 do."""
        is_wanted = any(isinstance(x, Cluster) and x.spec.auto_lock_managers for x in (*self._objects, *self._newest))
        if is_wanted and not (cluster := await self._client.clusters.get()).spec.auto_lock_managers:
            await self._client.clusters.update(cluster.id, lambda spec: replace(spec, auto_lock_managers=True))
            self._journal.warn("the cluster has a new unlock key: save the output of `swarmctl cluster unlock-key`")

    async def _record_unrestored(self, plan: RecoveryPlan) -> None:
        """List the missing items in the settings, which are backed up, and report those of earlier recoveries."""
        progress, settings = self._progress, await fetch_settings(self._context) or self._settings
        items = {f"{each.item.kind} {each.item.name}": each for each in progress.items}
        known = (self._saved_settings if settings.mode is Mode.RECOVERING else settings).unrestored
        earlier = {title: x for title, x in known.items() if x != progress.cluster_id and title not in items}
        missing = [title for title, each in items.items() if not each.is_restored]
        missing += (f"service {name}" for name in plan.rejected)
        gaps = list_unrestored(replace(settings, unrestored=earlier))
        remarks = tuple(Remark(text=each.problem, remedy=each.remedy, is_failure=True) for each in gaps)
        await self._save(lambda old: replace(old, remarks=(*old.remarks, *remarks)))
        unrestored = earlier | dict.fromkeys(missing, progress.cluster_id)
        if unrestored != settings.unrestored:
            await write_settings(self._context, replace(settings, unrestored=unrestored))

    async def _restore_images(self) -> None:
        await self._start_step("restoring the images")
        problems = await restore_images(self._context, self._destination, self._state)
        texts = [limit_text(f"cannot restore image {name}: {problem}") for name, problem in sorted(problems.items())]
        can_retry = bool(problems.keys() - self._state.missing_images)
        # The verification fails if a service needs such an image.
        remarks = tuple(Remark(text=each, remedy="if a service needs it, deploy that service again") for each in texts)
        await self._save(lambda old: replace(old, image_remarks=remarks, has_failed_images=can_retry))

    async def _restore_item(self, entry: ItemProgress, objects: Sequence[Object], slots: asyncio.Semaphore) -> None:
        async with slots:
            done = replace(entry, result=await self._try_item(entry, objects))
        await self._save(lambda old: replace(old, items=tuple(done if x is entry else x for x in old.items)))
        outcome = "restored" if done.is_restored else "could not restore"
        self._context.output.print_to_stderr(f"{outcome} {entry.item.kind} {entry.item.name}")

    async def _try_item(self, entry: ItemProgress, objects: Sequence[Object]) -> DataResult:
        """Restore an item. Raises an error only if the cluster or the storage as a whole fails."""
        item = entry.item
        result = DataResult(kind=item.kind, name=item.name)
        if item.problem is not None and item.problem.fallback_id:
            return _offer_fallback(result, item.problem.text, item.problem.fallback_id)
        if item.problem is not None:
            return replace(result, problem=item.problem.text, remedy=str(item.problem.remedy))
        for _ in range(ITEM_ATTEMPTS_MAX):
            try:
                done = await _RECOVER_ITEM[item.kind](
                    self._context, item, objects, entry.node_id, is_rehearsal=self._request.is_rehearsal
                )
            except DamagedSnapshot as error:
                return _offer_fallback(result, f"cannot restore {item.kind} {item.name}: {error}", error.fallback_id)
            except SwarmError as error:
                await list_clusters(self._context, self._destination)  # The leader retries during an outage.
                if reports_no_fallback(str(error)) and (older := await self._find_predecessors_copy(item)):
                    found = f"an earlier cluster has snapshot {older.snapshot_id} of {format_timestamp(older.as_of)}"
                    problem = f"cannot restore {item.kind} {item.name}: its copies are damaged, but {found}"
                    return _offer_fallback(result, problem, older.snapshot_id)
                problem = limit_text(f"cannot restore {item.kind} {item.name}: {error}")
                result = replace(result, problem=problem, remedy=limit_text("; ".join(get_hints(error))))
            else:
                return DataResult(
                    kind=item.kind,
                    name=item.name,
                    as_of=done.as_of or None,
                    warnings=done.warnings,
                    inconsistency=done.inconsistency,
                    remedy=done.remedy,
                )
        return result

    async def _find_predecessors_copy(self, item: DataItem) -> DataItem | None:
        """Return an item with its copy in the clusters that precede the source of the selected copy."""
        sources = await self._list_sources()
        locations = [each.destination.to for each in sources]
        if item.source is None or not (older := sources[locations.index(item.source.destination.to) + 1 :]):
            return None
        found = await _LIST_ITEMS[item.kind](self._context, self._objects, older, self._request.at)
        return next((each for each in found if each.name == item.name and each.snapshot_id), None)

    async def _restore_services(self, plan: RecoveryPlan) -> None:
        remarks = tuple(Remark(text=x.text, remedy=str(x.remedy), is_failure=x.is_failure) for x in plan.notes)
        started = tuple(sorted(plan.started.union(self._progress.started)))
        await self._save(lambda old: replace(old, remarks=remarks, started=started))
        await self._start_step("starting the services")
        users = () if self._progress.has_objects else plan.users
        await self._client.backups.recover((*plan.services, *users), at=self._state.at)
        # An item that failed can remove and create its own services in its next attempt.
        unfinished = {*each.item.service_ids for each in self._progress.items if not each.is_restored}
        stored = {each.id for each in await self._client.services.list()} - unfinished
        await self._save(
            lambda old: replace(old, has_objects=True, service_ids=tuple(sorted(stored.union(old.service_ids))))
        )
        for node_id in plan.obsolete_nodes:
            with suppress(NotFound):
                await self._client.nodes.remove(node_id, force=True)


def _offer_fallback(result: DataResult, problem: str, snapshot_id: str) -> DataResult:
    short_id = snapshot_id[:TOKEN_LENGTH]
    remedy = f"to restore that backup, repeat the recovery with --snapshot {short_id}"
    return replace(
        result, problem=limit_text(problem.replace(snapshot_id, short_id)), remedy=remedy, fallback_id=short_id
    )


def _find_last_successor(cluster: SavedCluster, clusters: Sequence[SavedCluster]) -> SavedCluster:
    """Return the cluster that has the current users of another one, which can be that cluster itself."""
    successors = (each for each in clusters if cluster.id in each.predecessors and each.states)
    return max(successors, key=lambda each: each.written_at, default=cluster)


async def _run(context: Context, request: RecoveryRequest, journal: Journal[Checkpoint]) -> None:
    try:
        progress = await _Recovery(context, request, journal).run()
        if failures := [each.text for each in progress.list_remarks() if each.is_failure]:
            raise FailedPrecondition("; ".join(failures))
    except SwarmError as error:
        if isinstance(error, CredentialsRejected):
            settings = await fetch_settings(context)
            variables = sorted(settings.secrets if settings else ()) or ["VARIABLE"]
            flags = ", ".join(f"--backup-secret-file {each}=FILE" for each in variables)
            error.add_note(f"replace each outdated credential of the kit: {flags}")
        if journal.is_forward_only and is_lasting(error):
            journal.is_abandoned = True
            error.add_note(RUN_AGAIN)
        elif not journal.is_forward_only and is_transient(error):
            failed = (journal.checkpoint or Checkpoint()).failed_selections + 1
            await journal.save(journal.step, Checkpoint(failed_selections=failed))
            if failed >= SELECTION_ATTEMPTS_MAX:
                rejection = FailedPrecondition(f"cannot start the recovery: {error}")
                if isinstance(error, DestinationUnreachable):
                    rejection.add_note("if the backups were moved, set their location with --from")
                raise rejection from None
        raise


async def _undo(context: Context, request: RecoveryRequest, journal: Journal[Checkpoint]) -> None:
    """Remove the kit from a cluster into which nothing was restored."""
    client, settings = context.client, await fetch_settings(context)
    if await fetch_progress(context) is not None or (settings is not None and settings.mode is not Mode.RECOVERING):
        return
    with suppress(NotFound):
        await client.resources.remove(SETTINGS_NAME)
    for service in filter(is_recovery_object, await client.services.list()):
        await remove_service_if_exists(client, service)
    for secret in filter(is_recovery_object, await client.secrets.list()):
        with suppress(NotFound):
            await client.secrets.remove(secret.id)


def _describe(request: RecoveryRequest) -> OperationScope:
    return OperationScope(
        title="rehearsal of a recovery" if request.is_rehearsal else "recovery of the cluster",
        subjects=("cluster:recovery",),
        timeout_s=TIMEOUT_S,
        remedy=suggest("run the recovery command again"),
        request_key=repr((request.at_text or request.at, request.cluster_id, request.is_rehearsal)),
    )


RECOVERY: Final = OperationKind(
    name="cluster.recover",
    arguments=RecoveryRequest,
    checkpoint=Checkpoint,
    result=type(None),
    describe=_describe,
    run=_run,
    undo=_undo,
    role=UserRole.ADMIN,
)
