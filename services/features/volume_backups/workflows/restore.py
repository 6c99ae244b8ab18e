"""Restores a backup as a new volume, or to replace a lost one, for ``swarmctl`` and ``swarmbus.restore_volume``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

import msgspec

from swarmbus.client.client import Client
from swarmbus.features.volume_backups.core.branches import TOKEN_LENGTH
from swarmbus.features.volume_backups.core.data_items import DamagedSnapshot, RecoverySource
from swarmbus.features.volume_backups.core.restore_target import check_volume_replaceable, choose_target
from swarmbus.features.volume_backups.core.snapshot_selection import (
    SELECTION,
    SET_ASIDE,
    SnapshotSelector,
    build_snapshot_selector,
)
from swarmbus.features.volume_backups.core.status import latest_backup_time
from swarmbus.features.volume_backups.records import (
    CHECK_DATABASES,
    CLUSTER_DESTINATION,
    DUMP_COMMAND,
    HAS_DUMP,
    PREFERS_DUMP,
)
from swarmbus.features.volume_backups.spec.destinations import parse_destination
from swarmbus.features.volume_backups.system_tasks import (
    REPLACED_NODE,
    get_backup,
    get_snapshots,
    is_cluster_job,
    list_backup_jobs,
)
from swarmbus.features.volume_backups.task_messages import parse_fallback, reports_branch_choices, reports_inconsistency
from swarmbus.features.volume_backups.workflows import cluster_copies, jobs
from swarmbus.features.volume_backups.workflows.backup import (
    choose_job,
    find_backup_problem,
    get_backup_job,
    list_volume_jobs,
    parse_secret_options,
    wait_for_run,
)
from swarmbus.features.volume_backups.workflows.cluster_copies import fetch_cluster_sources
from swarmbus.features.volume_backups.workflows.policies import choose_job_name
from swarmbus.features.volume_backups.workflows.repositories import BackupRepository, open_repository
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, InvalidArgument, NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import BACKUP_INCONSISTENT, BACKUP_LOST, BACKUPS_UNUSABLE, LocalVolumeEntry
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume, SavedVolume, Service
from swarmbus.kit.model.status.remedy import Remedy, swarmctl
from swarmbus.kit.model.status.volume_availability import (
    Nodes,
    find_available_copy,
    get_node_display_name,
    get_volume_node_name,
)
from swarmbus.kit.model.storage.local_volumes import (
    DOCKER,
    NAME_MAX,
    NODE_ENGINE_NAME,
    VolumeKey,
    get_volume_key,
    is_volume_name,
)
from swarmbus.kit.model.syntax.time_format import format_time_ago, format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import RESTORE_APPLIED_LABEL
from swarmbus.kit.runtime.polling import Poll, retry
from swarmbus.operations import system_services
from swarmbus.operations.context import CallbackReporter, Context, ProgressCallback, Workflow
from swarmbus.operations.local_volumes import find_pinned_copy, format_unavailable_suffix, list_volume_copies
from swarmbus.operations.system_services import remove_service_if_exists
from swarmbus.spec.error_collector import ErrorCollector

VOLUME_WAIT_S = 60.0
"""The maximum time to wait for a node to report a new volume, or for tasks to stop using a volume."""
CHECK_INTERVAL_S = 0.5


class RestoreOptions(NamedTuple):
    """The options of ``restore_volume``, with ``secrets`` in the form ``VARIABLE=SECRET``."""

    new_name: str | None
    at: str | None
    node: str | None
    verify: bool
    source: str | None
    secrets: Sequence[str]
    force: bool
    allow_inconsistent: bool = False


class RestoreResult(Value):
    """The result of ``restore_volume``."""

    volume: VolumeKey
    node: str
    snapshot: SavedVolume
    old_copy: str
    """The name to which an outdated copy of the volume on the node was renamed, or empty if there was no such copy."""
    warning: str = ""
    """Set if the snapshot may mix files from different moments."""


@Workflow
async def restore_volume(
    client: Client,
    volume: str,
    *,
    new_name: str | None = None,
    at: str | None = None,
    node: str | None = None,
    verify: bool = False,
    source: str | None = None,
    secrets: Mapping[str, str] = {},
    force: bool = False,
    allow_inconsistent: bool = False,
    progress: ProgressCallback | None = None,
) -> RestoreResult:
    """Restore a backup as the volume ``new_name``, or to replace a lost volume, as ``swarmctl volume restore`` does.

    ``at`` is a snapshot ID or a time. ``source`` and ``secrets`` locate backups that have no job. Replacing a lost volume
    raises InvalidArgument without ``force``, and replacing an available one always raises FailedPrecondition, as does a
    failed restore. If you cancel the call, the cluster finishes a restore that has started.
    """
    pairs = tuple(map("=".join, secrets.items()))
    options = RestoreOptions(
        new_name=new_name,
        at=at,
        node=node,
        verify=verify,
        source=source,
        secrets=pairs,
        force=force,
        allow_inconsistent=allow_inconsistent,
    )
    result = await run_restore(Context(client, CallbackReporter(progress)), volume, options)
    assert result is not None, "only a user at a terminal can decline"
    return result


async def run_restore(context: Context, volume: str, options: RestoreOptions) -> RestoreResult | None:
    """Restore a backup, and wait until the leader has pinned the new volume; returns None if the user declines."""
    client = context.client
    original, request = await _find_backup(context, volume, options)
    key = VolumeKey(engine=original.engine, name=original.name if options.new_name is None else options.new_name)
    volumes = await client.volumes.list_local()
    copies = [each for each in volumes if get_volume_key(each.volume.held) == key]
    nodes: Nodes = {node.id: node for node in await client.nodes.list(Filters(archived=True))}
    check_volume_replaceable(copies, nodes)
    services = await client.services.list()
    # Place the restored volume on a node that suits the services that already mount its name. If there are none, use
    # the services that mount the original volume.
    mounted = key if (consumers := jobs.find_volume_consumers(services, key)) else original
    drivers = ["process", *(user.spec.task.driver for user in jobs.find_volume_consumers(services, mounted))]
    requested = None if options.node is None else await client.nodes.get(options.node)
    target = choose_target(key, volumes, nodes, jobs.get_consumer_constraints(services, mounted), drivers, requested)
    context.output.print_to_stderr(f"restoring {request} as {key.name}")
    if copies and not options.force and not _confirm_volume_replacement(context, copies, nodes, request):
        return None
    old_copy_name = _name_old_copy(key, context.clock.wall())
    pinned = next((each.volume.node_id for each in copies if each.volume.kept), "")
    env = {REPLACED_NODE: pinned} | ({} if target.old_copy is None else {SET_ASIDE: old_copy_name})
    env[PREFERS_DUMP] = "yes" if consumers and not options.allow_inconsistent else ""
    has_dump = DUMP_COMMAND.search(request.before) is not None
    request = request._replace(contents=HAS_DUMP if env[PREFERS_DUMP] and has_dump else "")
    job = await start_restore(context, key, request, ["--verify"] * options.verify, target.constraints, env)
    try:
        node_id, snapshot, warning = await watch_restore(context, key, request, job, pinned)
    except _RejectedAsInconsistent as error:
        at = options.at if request.selected_snapshot is None else request.selected_snapshot.id
        again = _format_command(volume, options._replace(at=at, new_name=f"{key.name}-dump", force=False))
        error.add_note(f"nothing was restored. To get the dump, run {again}, and load it into an empty database")
        error.add_note("to start on the copied files anyway, add --allow-inconsistent")
        raise
    except DamagedSnapshot as error:
        again = _format_command(volume, options._replace(at=error.fallback_id[:TOKEN_LENGTH]))
        error.add_note(f"nothing was restored. To restore that backup, run {again}")
        raise
    node = get_node_display_name(node_id, nodes)
    return RestoreResult(
        volume=key,
        node=node,
        snapshot=snapshot,
        old_copy="" if target.old_copy is None else old_copy_name,
        warning=warning,
    )


def _name_old_copy(key: VolumeKey, now: float) -> str:
    suffix = f"-old-{datetime.fromtimestamp(now, UTC):%Y%m%d-%H%M%S}"
    return key.name[: NAME_MAX - len(suffix)] + suffix


def _format_command(volume: str, options: RestoreOptions) -> Remedy:
    flags = [("--at", options.at), ("--from", options.source), *(("--secret", each) for each in options.secrets)]
    flags += ("--as", options.new_name), ("--node", options.node)
    arguments = [argument for flag, value in flags if value for argument in (flag, value)]
    switches = {
        "--verify": options.verify,
        "--force": options.force,
        "--allow-inconsistent": options.allow_inconsistent,
    }
    return swarmctl("volume restore", volume, *arguments, *(flag for flag, is_set in switches.items() if is_set))


async def watch_restore(
    context: Context, key: VolumeKey, request: BackupSelection, job: Service, replaced: str, *, removes_job: bool = True
) -> RestoredSnapshot:
    """Wait until the leader applies a restore job (``features/volume_backups/core/restore_loop.py``)."""
    client, has_reported = context.client, False
    note = "stopped waiting; the cluster finishes the restore. `swarmctl volume ls` shows the result"
    try:
        context.output.on_interrupt = note
        restored = await finish_restore(context, request, job)
        context.output.on_interrupt = note
        overdue_at = context.clock.monotonic() + VOLUME_WAIT_S
        while RESTORE_APPLIED_LABEL not in (await client.services.get(job.id)).spec.annotations.labels:
            if not has_reported and (has_reported := context.clock.monotonic() > overdue_at):
                context.output.print_to_stderr(f"{key.name} is restored, and is pinned as soon as its nodes respond")
            await asyncio.sleep(CHECK_INTERVAL_S)
    except NotFound, FailedPrecondition:
        if any(each.id == job.id for each in await client.services.list()):
            raise
        raise await _explain_removed_job(context, key, replaced) from None
    if removes_job:
        await remove_service_if_exists(client, job)
    context.output.on_interrupt = ""
    return restored


async def _explain_removed_job(context: Context, key: VolumeKey, replaced: str) -> FailedPrecondition:
    context.output.on_interrupt = ""
    nodes: Nodes = {node.id: node for node in await context.client.nodes.list(Filters(archived=True))}
    pinned = await find_pinned_copy(context, key)
    copies = [each.volume for each in await list_volume_copies(context, key)]
    if pinned is not None and (node := nodes.get(pinned.node_id)) and node.backed_up_at is not None:
        copies = [each for each in copies if not each.kept]  # A host has joined, but the pin waits for a user.
    text = "was canceled: a task still uses the volume, another restore started, or the job was removed"
    if found := find_available_copy(copies, nodes):
        text = f"was canceled: {get_volume_node_name(found, nodes)} has a copy that may have the current data"
    if pinned is not None and pinned.node_id != replaced:
        # The leader removes an applied job too, which a suspended or disconnected client can miss.
        text = "has an unknown result: it finished, or was canceled by another restore or a pin; check the data"
    error = FailedPrecondition(f"the restore of {key.name} {text}")
    if pinned is not None:
        error.add_note(
            f"{key.name} is pinned to {get_volume_node_name(pinned, nodes)}{format_unavailable_suffix(pinned, nodes)}"
        )
        if pinned.missing:
            error.add_note(f"first stop any running task that mounts {key.name}: `swarmctl volume ls` lists its users")
    error.add_note(f"to restore the backup to a new volume, use `--as {key.name}-2`")
    return error


class AmbiguousSelection(FailedPrecondition):
    """A node restored nothing, because several branches of the backups match the request."""


class _RejectedAsInconsistent(FailedPrecondition):
    """A node didn't restore the live files of a database, because the snapshot has a dump or is being tested."""


class RestoredSnapshot(NamedTuple):
    """The result of a restore job."""

    node_id: NodeId
    snapshot: SavedVolume
    warning: str


def describe_snapshot(snapshot: SavedVolume) -> str:
    return f"the backup of {format_timestamp(snapshot.at)} (snapshot {snapshot.id})"


class BackupSelection(NamedTuple):
    """Which backup to restore, and from where."""

    source: BackupRepository
    selection: SnapshotSelector
    listed: tuple[SavedVolume, ...] = ()
    """The snapshots that ``volume backups`` shows."""
    before: str = ""
    """The hook of the backup job."""
    contents: str = ""
    """The value of ``CHECK_DATABASES``, or empty if the job needn't assume a dump."""

    @property
    def selected_snapshot(self) -> SavedVolume | None:
        """The selected snapshot, or None if it isn't among the listed snapshots."""
        return next((each for each in self.listed if self.selection.names(each.id)), None)

    def __str__(self) -> str:
        return str(self.selection) if self.selected_snapshot is None else describe_snapshot(self.selected_snapshot)


async def select_backup(context: Context, job: Service, volume: str, at: str | None) -> BackupSelection:
    """Return the restore request for one of a backup job's snapshots.

    Raises a SwarmError if ``at`` matches no snapshot.
    """
    if (problem := await find_backup_problem(context, job)) and problem.backup_state in BACKUPS_UNUSABLE:
        if problem.backup_state == BACKUP_LOST:
            raise FailedPrecondition(
                problem.what, hint="if you have a copy of the repository, use `swarmctl volume restore --from PLACE`"
            )
        # Only warn and continue, because the repository may be reachable again, or reachable from another node.
        context.output.print_to_stderr(f"warning: {problem.what}")
    listed = get_snapshots(job)
    before = job.spec.task.copies.before if job.spec.task.copies else ""
    if problem is not None and problem.backup_state == BACKUP_INCONSISTENT:
        context.output.print_to_stderr(f"warning: {problem.what}")
    selection = build_snapshot_selector(at, volume, listed, context.clock.wall())
    return BackupSelection(jobs.get_job_repository(job), selection, listed, before)


async def start_restore(
    context: Context,
    key: VolumeKey,
    request: BackupSelection,
    args: Iterable[str],
    constraints: Iterable[str],
    env: Mapping[str, str],
) -> Service:
    """Create the job that restores a backup as the volume ``key``, replacing any earlier job for that volume."""
    # This also removes a failed earlier restore job, which was left in the cluster so that its logs could be read.
    await system_services.cancel_moves_and_restores(context, key)
    name = await choose_job_name(context, key.name, "restore")
    env = {**env, SELECTION: msgspec.json.encode(request.selection).decode()}
    args = (*args, f"{CHECK_DATABASES}={request.contents}") if request.contents else args
    return await context.client.services.create(
        jobs.build_restore_job_spec(name, key, request.source, args, constraints, env)
    )


async def finish_restore(context: Context, request: BackupSelection, job: Service) -> RestoredSnapshot:
    """Wait for a restore job; raises FailedPrecondition if it fails or restores the wrong snapshot."""
    try:
        task = await wait_for_run(context, job)
    except FailedPrecondition:
        for failed in await context.list_service_tasks(job):
            if reports_branch_choices(failed.status.error):
                raise AmbiguousSelection(f"cannot select a backup: {failed.status.error}") from None
            if fallback_id := parse_fallback(failed.status.error):
                raise DamagedSnapshot(failed.status.error).with_fallback(fallback_id) from None
            if reports_inconsistency(failed.status.error):
                raise _RejectedAsInconsistent(f"cannot restore {request}: {failed.status.error}") from None
        raise
    node_id, saved = task.node_id, task.status.saved
    assert node_id is not None, "a completed task has a node"
    if any(request.selection.matches_snapshot(each.id, each.at) for each in saved):
        expected = request.selected_snapshot if request.selection.names(saved[-1].id) else None
        # Prefer the listed snapshot, so that the time and sizes match those that `volume backups` shows.
        return RestoredSnapshot(node_id, expected or saved[-1], task.status.error)
    raise FailedPrecondition(f"job {job.name} did not restore {request.selection}")


async def list_reported_volume_copies(context: Context, key: VolumeKey) -> list[LocalVolume]:
    """Return the copies of a volume that nodes have reported."""
    return [entry.volume for entry in await list_volume_copies(context, key) if entry.volume.held.made_at]


async def wait_for_volume(context: Context, key: VolumeKey, node_id: NodeId) -> None:
    """Wait until a node reports a volume, because only then can the volume be removed."""
    async for _ in Poll(context.clock, VOLUME_WAIT_S, CHECK_INTERVAL_S):
        if any(each.node_id == node_id for each in await list_reported_volume_copies(context, key)):
            return
    raise DeadlineExceeded(f"the node did not report the restored volume {key.name}")


async def remove_when_unused(context: Context, remove: Callable[[], Awaitable[object]]) -> None:
    """Remove a volume or a network as soon as no task uses it."""
    with suppress(NotFound):
        await retry(remove, Poll(context.clock, VOLUME_WAIT_S, CHECK_INTERVAL_S), FailedPrecondition)


async def _find_backup(context: Context, volume: str, options: RestoreOptions) -> tuple[VolumeKey, BackupSelection]:
    """Return the volume that was backed up, and which of its backups to restore."""
    if options.new_name is not None and not is_volume_name(options.new_name):
        raise InvalidArgument.at("--as", "must be a volume name", options.new_name, "use letters, digits, and _ . -")
    if options.source is None and options.secrets:
        raise InvalidArgument.at("--secret", "requires --from", hint="without --from, the job's secrets are used")
    if (found := await _find_cluster_backup(context, volume, options)) is not None:
        return found
    if options.source is None:
        job = await get_backup_job(context, volume)
        return get_backup(job.spec).volume, await select_backup(context, job, volume, options.at)
    prefix, _, name = volume.rpartition("/")
    if prefix not in {"", DOCKER, NODE_ENGINE_NAME} or not is_volume_name(name):
        raise InvalidArgument.at("volume", "must be NAME, docker/NAME, or node/NAME", volume)
    parse_destination(options.source, "--from")
    reading = ErrorCollector()
    secrets = parse_secret_options(reading, options.secrets)
    reading.raise_if_errors()
    selection = build_snapshot_selector(options.at, name, (), context.clock.wall())
    engine = prefix or await _infer_volume_engine(context, name)
    key = VolumeKey(engine="" if engine == NODE_ENGINE_NAME else engine, name=name)
    known = list_backup_jobs(await context.client.services.list())
    repository = next(
        (own.repository for job, own in known if own.volume == key and not is_cluster_job(job.spec)), name
    )
    source = await open_repository(context, repository, options.source, secrets, creates_key=False)
    return key, BackupSelection(source, selection)


async def _find_cluster_backup(
    context: Context, volume: str, options: RestoreOptions
) -> tuple[VolumeKey, BackupSelection] | None:
    """Return a backup at the cluster's destination, or None if the request isn't for that destination."""
    sources = await fetch_cluster_sources(context)
    if not sources:
        if options.source == CLUSTER_DESTINATION:
            raise FailedPrecondition("cannot read the cluster's backups: as an admin, see `swarmctl backup status`")
        return None
    known = list_volume_jobs(await context.client.services.list(), volume)
    own = next((each for each in known if not is_cluster_job(each.spec)), None)
    cluster = next((each for each in known if is_cluster_job(each.spec)), None)
    if options.source is not None:
        to = sources[0].destination.to
        if not cluster_copies.names_cluster_destination(options.source, to, own, has_secrets=bool(options.secrets)):
            return None
    elif own is not None and await choose_job(context, known) is own:
        if cluster is not None and options.at is None and (at := latest_backup_time(cluster)) > latest_backup_time(own):
            context.output.print_to_stderr(
                f"warning: the cluster has a newer backup, of {format_timestamp(at)}: to use it, add "
                f"--from {CLUSTER_DESTINATION}"
            )
        return None
    if cluster is not None:
        with suppress(FailedPrecondition):  # The snapshot can be older than the job.
            if (request := await select_backup(context, cluster, volume, options.at)).selected_snapshot is not None:
                return get_backup(cluster.spec).volume, request
    return await _search_sources(
        context, sources, cluster_copies.name_repositories(volume, cluster), volume, options.at
    )


async def _search_sources(
    context: Context,
    sources: Sequence[RecoverySource],
    repositories: Mapping[VolumeKey, str],
    volume: str,
    at: str | None,
) -> tuple[VolumeKey, BackupSelection]:
    """Return a backup that no job lists, because its volume was removed or it is from before a recovery."""
    selection, found = build_snapshot_selector(at, volume, (), context.clock.wall()), []
    async with cluster_copies.open_listings(context, sources) as read:
        for key, name in repositories.items():
            if (copy := await cluster_copies.find_cluster_copy(read, sources, name, selection)) is not None:
                repository = cluster_copies.get_source_repository(copy.source, name)
                found.append((key, BackupSelection(repository, copy.selection)))
    if not found:
        raise NotFound(
            f"cannot restore {selection}: the cluster's backups have no such copy of volume {volume}",
            hint="to use the backups of a removed job, add --from LOCATION and its --secret flags",
        )
    if len(found) > 1:
        raise FailedPrecondition(f"two volumes named {volume!r} have backups: specify docker/{volume} or node/{volume}")
    return found[0]


async def _infer_volume_engine(context: Context, name: str) -> str:
    """Infer whether an unqualified name is a Docker volume or a node volume from the services that mount it."""
    services = await context.client.services.list()
    engines = [each for each in ("", DOCKER) if jobs.find_volume_consumers(services, VolumeKey(engine=each, name=name))]
    if len(engines) != 1:
        reason = "services of both kinds mount it" if engines else "no service mounts it yet"
        hint = f"specify docker/{name} for Docker containers, or node/{name} for all other tasks"
        raise InvalidArgument.at("volume", f"could be a Docker volume or a node volume: {reason}", name, hint)
    return engines[0]


def _confirm_volume_replacement(
    context: Context, copies: Sequence[LocalVolumeEntry], nodes: Nodes, request: BackupSelection
) -> bool:
    """Prompt the user to confirm that a backup should replace a volume that is unavailable or has only outdated copies."""
    name, expected = copies[0].volume.name, request.selected_snapshot
    lost = next((each for each in copies if each.volume.kept), None)
    facts = []
    if lost is not None:
        users = f", used by {', '.join(lost.used_by)}," if lost.used_by else ""
        facts.append(
            f"{name}{users} is on {get_volume_node_name(lost.volume, nodes)}{format_unavailable_suffix(lost.volume, nodes)}."
        )
    if others := [get_volume_node_name(each.volume, nodes) for each in copies if each is not lost]:
        facts.append(f"An old copy of {name} is on {', '.join(others)}, and is not deleted.")
    age = "may be old" if expected is None else f"was created {format_time_ago(expected.at, context.clock.wall())}"
    question = f"{' '.join(facts)} The backup {age}, and tasks lose what was written since. Continue? [y/N] "
    return context.confirm(question, "volume restore", "discards data that is not in the backup")
