"""Maintains and runs the job that copies a database's archive to S3 or SFTP, or that backs up Valkey's volume.

These are ordinary volume backups. A database can also have a cluster job, which only the leader creates and removes
(``core/cluster_backups.py``).

A database's name has one restic repository. Each instance that serves the name gets a job of its own, whose retention
policy deletes only its own snapshots. The snapshots of earlier instances therefore remain, and their tags record the
name's terms (``core/history.py``).

Invariants:

- A job runs as the node's user, so only an admin can create or change one.
- An operator's definition supplies no command, destination, or secret of a job: ``remote_backup`` has a label that only
  admins can write. Hooks run inside the server's task, with its privileges.
- Nothing here deletes a repository.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core.history import get_backed_up_volume, read_terms
from swarmbus.features.databases.core.remote_copies import CopyTags, build_copy_tags, build_policy, parse_copy_tags
from swarmbus.features.databases.records import Database, Engine, RemoteBackup
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.features.databases.workflows.expiry import is_expiring
from swarmbus.features.databases.workflows.runtimes import ensure_runtime_image
from swarmbus.features.volume_backups import records
from swarmbus.features.volume_backups.core.listings import PROBE
from swarmbus.features.volume_backups.core.policy_changes import apply_options
from swarmbus.features.volume_backups.core.status import latest_backup_time
from swarmbus.features.volume_backups.policies import BackupPolicy, StoredPolicy
from swarmbus.features.volume_backups.spec import destinations
from swarmbus.features.volume_backups.spec.options import BackupOptions, parse_restic_variable_name
from swarmbus.features.volume_backups.system_tasks import get_backup
from swarmbus.features.volume_backups.workflows import policies, repositories
from swarmbus.features.volume_backups.workflows.backup import fail_at_first_attempt, wait_for_run
from swarmbus.features.volume_backups.workflows.repositories import open_reader
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node, Service, format_node_name
from swarmbus.kit.model.paused_activities import Activity, format_resume_command, is_paused
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.status.remedy import swarmctl
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.scaling import with_forced_update
from swarmbus.operations.stored.kinds import report_warning
from swarmbus.operations.system_services import remove_service_if_exists

SCHEDULE: Final = "*/5 * * * *"
VALKEY_SCHEDULE: Final = "0 * * * *"
"""A snapshot of Valkey is a full dump, so the default backup runs less often than the copy of an archive."""
RETENTION: Final = "7d"
"""Every snapshot of the last day, and one for each of seven days."""
BACKUP_WAIT_S: Final = 60.0
"""The longest that a command waits for a backup of Valkey that is in progress."""
_DESTINATION_HINT: Final = "use s3://BUCKET/PATH, s3://HOST/BUCKET, or sftp://USER@HOST/DIRECTORY"


async def check_remote_backup(context: Context, remote: RemoteBackup, path: str = "--backup-to") -> None:
    """Raise a SwarmError if the user can't use a destination. Call this before anything is created."""
    await context.require_admin("use a remote backup destination")
    try:
        destinations.parse_destination(remote.to, path)
    except InvalidArgument:
        raise InvalidArgument.at(path, "is not a valid backup destination", remote.to, _DESTINATION_HINT) from None
    for variable in remote.secrets:
        parse_restic_variable_name(variable, "--backup-secret")
    await repositories.fetch_credentials(context, remote.secrets, "--backup-secret")


async def probe_destination(context: Context, database: Database, existing: Database | None) -> None:
    """Write to a database's destination if it is new. Raises a SwarmError if the job couldn't."""
    if (remote := database.remote_backup) is None or remote == (existing and existing.remote_backup):
        return
    if await _is_rehearsal(context):  # ``apply_backups`` warns that the database gets no job.
        return
    if outage := describe_destination_outage(remote.to, await context.list_nodes()):
        raise FailedPrecondition(f"cannot back up to {remote.to}: {outage}")
    image = await upload_job_runtime(context, database)
    had_key = bool(await context.client.secrets.list(Filters(names=(records.KEY,))))
    source = await repositories.open_repository(
        context, name_repository(database.name), remote.to, remote.secrets, creates_key=True, image=image
    )
    try:
        async with open_reader(context, source, database.name, f"back up to {remote.to}") as task:
            await task.call(PROBE.with_arguments(*source.arguments))
    except FailedPrecondition as error:
        error.add_note("the database was not changed: check the destination and its --backup-secret values")
        if not had_key:  # The new key stays, because the probe may have created a repository with it.
            error.add_note(
                f"if it has another cluster's backups, first run `swarmctl secret rm {records.KEY}` and "
                f"`swarmctl secret create {records.KEY} FILE`"
            )
        raise


async def apply_backups(context: Context, database: Database, lost: Sequence[StoredPolicy] = ()) -> None:
    """Create, update, or remove the job that backs up a database's current instance. Idempotent.

    For an operator, this does nothing, and the leader follows. A database that expires gets no job, because the job would
    keep its volume from being deleted. The job continues the history and the runtime of the ``lost`` cluster's jobs.
    """
    # The caller may have waited since it read the definition, and an outdated one would remove the right job.
    database = await lifecycle.get_database(context, database.name)
    if database.is_preview or await is_expiring(context, database):
        return
    if not await context.is_admin():
        return
    known = await fetch_policies(context, database.name)
    remote = database.remote_backup
    if (remote is not None or database.engine is Engine.VALKEY) and await _is_rehearsal(context):
        if remote is not None and remote not in map(_read_destination, known):
            report_warning(
                context, f"{database.name} gets no remote copy, because backups are paused in this rehearsal"
            )
        return
    if remote is None and database.engine is Engine.VALKEY:
        remote = await _choose_valkey_destination(context, database, known)
    image = lost[-1].policy.image if lost else ""
    current = None if remote is None else await _apply_job(context, database, remote, (*known, *lost), image)
    for stored in known:
        if current is None or stored.job.id != current.id:
            await remove_service_if_exists(context.client, stored.job)


async def remove_backups(context: Context, name: str) -> None:
    """Remove the backup job of a database. Its snapshots remain."""
    if not await context.is_admin():  # The leader removes the job.
        return
    for stored in await fetch_policies(context, name):
        await remove_service_if_exists(context.client, stored.job)
        context.output.print_to_stderr(f"the backups of {name} in {stored.policy.to} are not deleted")


async def report_cluster_copy(context: Context, database: Database) -> None:
    """Print how to restore a database that is about to be removed, if the cluster's destination has it."""
    _, job = await find_jobs(context, database)
    if job is not None and latest_backup_time(job):
        name, stack = database.name, ("--stack", database.stack) if database.stack else ()
        command = swarmctl("db restore", name, "--from", records.CLUSTER_DESTINATION, "--as", name, *stack)
        context.output.print_to_stderr(f"the cluster's copy of {database.name} is not deleted: {command} restores it")


async def start_first_backup(context: Context, database: Database) -> None:
    """Run the backup job of a Valkey if it has never run, without waiting for it. The server must be ready."""
    job, _ = await find_jobs(context, database)
    if database.engine is not Engine.VALKEY or job is None or job.spec.task.force_update or latest_backup_time(job):
        return
    try:
        if not await _is_rehearsal(context):
            await context.client.services.update(job.id, with_forced_update)
    except SwarmError as error:
        report_warning(context, f"cannot start the first backup ({error}): run `swarmctl db backup {database.name}`")


async def wait_for_backup(context: Context, database: Database) -> None:
    """Wait for a backup of Valkey that is in progress, before its server stops or its snapshots are read.

    Without the server, the job would hold the volume while it retries its ``after`` hook.
    """
    if database.engine is Engine.VALKEY:
        job, _ = await find_jobs(context, database)
        await _wait_for_job(context, database, job)


async def _wait_for_job(context: Context, database: Database, job: Service | None) -> None:
    if job is None:
        return
    has_reported = False
    async for _ in Poll(context.clock, BACKUP_WAIT_S, 5 * lifecycle.POLL_S):
        tasks = await context.list_service_tasks(job)
        is_due = bool(job.spec.task.force_update) and not tasks
        # A retry waits in the state READY.
        is_running = any(not x.status.state.terminal and x.desired_state is not TaskState.READY for x in tasks)
        if not (is_due or is_running) or await _describe_source_outage(context, database):
            return
        if not has_reported:
            has_reported = True
            context.output.print_to_stderr(f"waiting for the backup of {database.name} to finish")


async def back_up_now(context: Context, database: Database) -> bool:
    """Run a database's own job, or else its cluster job, and return False if it has neither.

    Raises FailedPrecondition if an attempt fails.
    """
    own, cluster = await find_jobs(context, database)
    if job := own or cluster:
        await _run_job(context, database, job)
    return job is not None


async def back_up_everywhere(context: Context, database: Database) -> bool:
    """Like ``back_up_now``, but run both jobs, even if the first one fails."""
    found = list(filter(None, await find_jobs(context, database)))
    if database.engine is Engine.VALKEY:
        await _reject_rehearsal(context, database)
    errors = []
    for job in found:
        try:
            await _run_job(context, database, job)
            context.output.print_to_stderr(f"backed up {database.name} to {get_backup(job.spec).to}")
        except FailedPrecondition as error:
            errors.append(error)
    for each in errors[1:]:
        report_warning(context, str(each))
    if errors:
        raise errors[0]
    return bool(found)


async def _is_rehearsal(context: Context) -> bool:
    """Return whether no job may run, because the original cluster still writes to the same repositories."""
    is_admin = await context.is_admin()
    return is_admin and is_paused(await context.client.clusters.get(), Activity.BACKUPS)


async def _reject_rehearsal(context: Context, database: Database) -> None:
    if await _is_rehearsal(context):
        raise FailedPrecondition(
            f"cannot copy {database.name}: backups are paused in this rehearsal",
            hint=f"to resume them, run {format_resume_command(Activity.BACKUPS)}",
        )


async def _run_job(context: Context, database: Database, job: Service) -> None:
    await _reject_rehearsal(context, database)
    to = get_backup(job.spec).to
    if outage := describe_destination_outage(to, await context.list_nodes()):
        raise FailedPrecondition(
            f"cannot back up {database.name} to {to}: {outage}",
            hint=f"to use another destination, run `swarmctl db update {database.name} --backup-to DESTINATION`",
        )
    if outage := await _describe_source_outage(context, database):
        raise FailedPrecondition(f"cannot back up {database.name}: {outage}")
    await wait_for_backup(context, database)
    job = await policies.start_run(context, job)
    status = (await wait_for_run(context, job, fail_at_first_attempt)).status
    if not status.saved:
        raise FailedPrecondition(f"cannot copy the archive of {database.name}: it has no complete base backup yet")
    if status.error:
        report_warning(context, f"{status.error}: see `swarmctl why`")


async def reveal_branch(context: Context, database: Database) -> bool:
    """Run a database's job, and return False if it fails. A rolled-back disk starts a branch with its next snapshot."""
    if await _is_rehearsal(context):
        return True
    own, cluster = await find_jobs(context, database)
    try:
        async with asyncio.timeout(BACKUP_WAIT_S):
            await _wait_for_job(context, database, own or cluster)  # A new run would interrupt a long upload.
            await back_up_now(context, database)
    except (SwarmError, TimeoutError) as error:
        reason = str(error) or "the job did not finish in time"
        report_warning(
            context, f"cannot check whether the disk with the archive of {database.name} was rolled back: {reason}"
        )
        return False
    return True


async def list_job_histories(context: Context, name: str) -> set[str]:
    """Return the ``CopyTags.history`` of a database's jobs, which no operator can have written."""
    services = await context.client.services.list()
    servers = {each.id for each in services if each.name == name}  # The history at the cluster's destination
    return {*_list_histories(await fetch_policies(context, name)), *servers}


async def move_job(context: Context, database: Database, lost_volume: str) -> None:
    """Replace the job of a lost archive with one for the current archive. It keeps its runtime and destination."""
    known = [] if await _is_rehearsal(context) else await fetch_policies(context, database.name)
    for stored in known:
        if stored.policy.copy.name == lost_volume != get_backed_up_volume(database):
            await _apply_job(context, database, _read_destination(stored), known, stored.policy.image)
            await remove_service_if_exists(context.client, stored.job)


async def _describe_source_outage(context: Context, database: Database) -> str:
    node_id = await lifecycle.find_volume_node(context, get_backed_up_volume(database))
    return next((_describe_node_outage(each) for each in await context.list_nodes() if each.id == node_id), "")


def describe_destination_outage(to: str, nodes: Iterable[Node]) -> str:
    """Return the reason that a destination on a node is unavailable, or an empty string."""
    destination = destinations.parse_destination(to)
    if not isinstance(destination, destinations.NodeDestination):
        return ""
    # A node that has joined again can have the name of one that is down.
    return min((_describe_node_outage(x) for x in nodes if destination.node in {x.name, x.id}), default="")


def _describe_node_outage(node: Node) -> str:
    if node.status.state is NodeState.DOWN:
        return f"node {node.name} is down"
    return f"node {node.name} is drained" if node.spec.availability is Availability.DRAIN else ""


async def _apply_job(
    context: Context, database: Database, remote: RemoteBackup, known: Sequence[StoredPolicy], image: str
) -> Service:
    tags = build_copy_tags(
        database,
        read_terms(database),
        since=await fetch_cluster_time(context),
        history=next(iter(_list_histories(known)), ""),
    )
    for stored in known:
        if stored.policy.copy.name == tags.volume and _read_destination(stored) == remote:
            image = image or await ensure_job_image(context, database, stored.job)
            change = partial(_update_policy, database=database, tags=tags, image=image)
            return (await policies.update_policy(context, stored.job, change)).job
    image = image or await upload_job_runtime(context, database)
    policy = replace(build_policy(database, tags), image=image, keep=destinations.parse_retention(RETENTION))
    source = await repositories.open_repository(context, policy.repository, remote.to, remote.secrets, creates_key=True)
    is_on_node = len(source.where) > 1
    is_default = is_on_node and database.engine is Engine.VALKEY
    # The options have no ``keep``, so the job deletes only its own snapshots.
    options = BackupOptions(given=source.name_secrets(remote.secrets), cron=VALKEY_SCHEDULE if is_default else SCHEDULE)
    job = await policies.create_policy(context, database.name, apply_options(policy, options, source.where))
    interval = "hour" if is_default else "five minutes"
    context.output.print_to_stderr(f"{job.name} copies the backups of {database.name} to {remote.to} every {interval}")
    if not is_on_node and remote not in map(_read_destination, known):
        report_warning(context, "a new cluster needs the output of `swarmctl volume key` to read the backups: save it")
    return job


def _update_policy(policy: BackupPolicy, database: Database, tags: CopyTags, image: str) -> BackupPolicy:
    """Return a policy with other hooks and tags. It keeps the time since which its instance has served the name."""
    stored = parse_copy_tags(policy.tags) or tags
    new = build_policy(database, replace(tags, since=stored.since, first_volume=stored.first_volume))
    hooks = BackupOptions(before=new.copy.before, after=new.copy.after)
    return apply_options(replace(policy, tags=new.tags, image=image), hooks)


async def fetch_policies(context: Context, name: str) -> list[StoredPolicy]:
    return select_policies(await policies.fetch_policies(context), name)


def select_policies(stored: Iterable[StoredPolicy], name: str, *, is_cluster: bool = False) -> list[StoredPolicy]:
    """Return the policies of a database's name, oldest first. There are several only while one replaces another."""
    wanted = (name_repository(name), is_cluster)
    found = (each for each in stored if (each.policy.repository, each.policy.is_cluster) == wanted)
    return sorted(found, key=lambda each: each.job.meta.created_at)


async def find_jobs(context: Context, database: Database) -> tuple[Service | None, Service | None]:
    """Return the own job and the cluster job of a database's current instance, if the user may run them."""
    stored = await policies.fetch_policies(context) if await context.is_admin() else ()
    current = [each for each in stored if each.policy.copy.name == get_backed_up_volume(database)]
    own, cluster = (select_policies(current, database.name, is_cluster=each) for each in (False, True))
    return own[-1].job if own else None, cluster[-1].job if cluster else None


def _list_histories(known: Iterable[StoredPolicy]) -> list[str]:
    return [tags.history for stored in known if (tags := parse_copy_tags(stored.policy.tags))]


def _read_destination(stored: StoredPolicy) -> RemoteBackup:
    return RemoteBackup(to=stored.policy.to, secrets=stored.policy.secrets)


async def _choose_valkey_destination(
    context: Context, database: Database, known: Sequence[StoredPolicy]
) -> RemoteBackup:
    """Return the default destination: the one in use, or a volume on a node that doesn't have the data."""
    stores = [each for each in map(_read_destination, known) if each.to.endswith(f":{destinations.STORE_VOLUME}")]
    if stores and known[-1].policy.copy.name == database.instance.data_volume:
        return stores[-1]
    pinned = await lifecycle.find_volume_node(context, database.instance.data_volume)
    own = {pinned} if pinned else {each.node_id for each in await context.client.services.tasks(database.name)}
    usable = [
        each
        for each in await context.client.nodes.list()
        if is_node_ready(each)
        and each.spec.availability is Availability.ACTIVE
        and "process" in each.description.drivers
    ]
    if not usable:
        raise FailedPrecondition(f"cannot back up {database.name}: no node is available")
    node = min(usable, key=lambda each: (each.id in own, name_store(each) not in stores, each.name))
    files = {x.target.name for each in await context.client.services.list() for x in each.spec.task.container.secrets}
    if node.id in own and records.RECOVERY_KEY not in files:  # Tasks have that key while cluster backups are enabled.
        report_warning(
            context, f"the backups of {database.name} are on its own host, so they don't survive the loss of that host"
        )
    return name_store(node)


def name_store(node: Node) -> RemoteBackup:
    return RemoteBackup(to=f"{format_node_name(node)}:{destinations.STORE_VOLUME}")


async def ensure_job_image(context: Context, database: Database, job: Service) -> str:
    """Return an image with restic that the cluster has, because a job can outlive the nodes that stored its own.

    If the upload fails, the job's image is returned, which may still be there.
    """
    try:
        return await upload_job_runtime(context, database)
    except SwarmError as error:
        report_warning(context, f"cannot upload the runtime of {job.name}: {error}")
        return job.spec.task.container.image


async def upload_job_runtime(context: Context, database: Database) -> str:
    versions, major = ENGINE_VERSIONS[database.engine], database.instance.major_version
    return await ensure_restic(context, database.engine, major if major in versions else max(versions))


async def ensure_restic(context: Context, engine: Engine, major_version: int) -> str:
    # The image is in no stack, because an operator can write to the images of their stacks.
    return await ensure_runtime_image(context, {records.RESTIC_RUNTIME: (engine, major_version)}, "")


def name_repository(database: str) -> str:
    return database + records.DATABASE_REPOSITORY_SUFFIX
