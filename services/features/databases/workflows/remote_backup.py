"""Maintains and runs the job that copies a database's archive to S3 or SFTP, or that backs up Valkey's volume.

These are ordinary volume backups. A database can also have a cluster job, which only the leader creates and removes
(``cluster_backups.py``).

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

from swarmbus.client.build import service_spec
from swarmbus.features.databases.core.history import get_backed_up_volume, read_terms
from swarmbus.features.databases.core.remote_copies import CopyTags, build_copy_tags, parse_copy_tags
from swarmbus.features.databases.records import Database, Engine, RemoteBackup
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.features.databases.task_contract import PROGRAM, Program
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.features.databases.workflows.expiry import is_expiring
from swarmbus.features.databases.workflows.runtimes import ensure_runtime_image
from swarmbus.features.volume_backups import records
from swarmbus.features.volume_backups.core.listings import PROBE
from swarmbus.features.volume_backups.spec import destinations
from swarmbus.features.volume_backups.spec.options import BackupOptions, parse_restic_variable_name
from swarmbus.features.volume_backups.system_tasks import Backup, is_cluster_job
from swarmbus.features.volume_backups.workflows import jobs, repositories
from swarmbus.features.volume_backups.workflows.backup import wait_for_run
from swarmbus.features.volume_backups.workflows.repositories import open_reader
from swarmbus.features.volume_backups.workflows.settings import get_job_settings
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node, Service, format_node_name
from swarmbus.kit.model.paused_activities import Activity, format_resume_command, is_paused
from swarmbus.kit.model.spec_edits import replace_container, replace_task
from swarmbus.kit.model.specs import ReplicatedJob, ServiceSpec, VolumeCopy
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.status.remedy import swarmctl
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.task_declarations import declare_system_task, update_declaration
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations import system_services
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.local_volumes import find_pinned_copy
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
_VALKEY_HOOKS: Final = BackupOptions(
    before=" ".join((*PROGRAM, Program.WRITE_COPY)), after=" ".join((*PROGRAM, Program.REMOVE_COPY))
)


async def check_remote_backup(context: Context, remote: RemoteBackup, path: str = "--backup-to") -> None:
    """Raise a SwarmError if the user can't use a destination. Call this before anything is created."""
    if not await context.is_admin():
        raise PermissionDenied("only admins can use a remote backup destination: ask an admin")
    try:
        destinations.parse_destination(remote.to, path)
    except InvalidArgument:
        raise InvalidArgument.at(path, "is not a valid backup destination", remote.to, _DESTINATION_HINT) from None
    for variable, secret in remote.secrets.items():
        parse_restic_variable_name(variable, "--backup-secret")
        try:
            await context.client.secrets.get(secret)
        except NotFound:
            hint = f"`swarmctl secret create {secret} FILE`"
            raise InvalidArgument.at(
                "--backup-secret", "refers to a secret that does not exist", secret, hint
            ) from None


async def probe_destination(context: Context, database: Database, existing: Database | None) -> None:
    """Write to a database's destination if it is new. Raises a SwarmError if the job couldn't."""
    if (remote := database.remote_backup) is None or remote == (existing and existing.remote_backup):
        return
    if await _is_rehearsal(context):  # ``apply_backups`` warns that the database gets no job.
        return
    if outage := describe_destination_outage(remote.to, await context.list_nodes()):
        raise FailedPrecondition(f"cannot back up to {remote.to}: {outage}")
    image = await ensure_restic(context, database.engine, database.instance.major_version)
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


async def apply_backups(context: Context, database: Database, lost: Sequence[Service] = ()) -> None:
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
    known = list_jobs(await context.client.services.list(), database.name)
    remote = database.remote_backup
    if (remote is not None or database.engine is Engine.VALKEY) and await _is_rehearsal(context):
        if remote is not None and remote not in map(_read_destination, known):
            report_warning(
                context, f"{database.name} gets no remote copy, because backups are paused in this rehearsal"
            )
        return
    if remote is None and database.engine is Engine.VALKEY:
        remote = await _choose_valkey_destination(context, database, known)
    image = lost[-1].spec.task.container.image if lost else ""
    current = None if remote is None else await _apply_job(context, database, remote, (*known, *lost), image)
    for job in known:
        if current is None or job.id != current.id:
            await remove_service_if_exists(context.client, job)


async def remove_backups(context: Context, name: str) -> None:
    """Remove the backup job of a database. Its snapshots remain."""
    if not await context.is_admin():  # The leader removes the job.
        return
    for job in list_jobs(await context.client.services.list(), name):
        await remove_service_if_exists(context.client, job)
        context.output.print_to_stderr(f"the backups of {name} in {get_job_settings(job.spec).to} are not deleted")


async def report_cluster_copy(context: Context, database: Database) -> None:
    """Print how to restore a database that is about to be removed, if the cluster's destination has it."""
    job = await find_job(context, database, is_cluster=True)
    if job is not None and job.job_status is not None and job.job_status.saved:
        name, stack = database.name, ("--stack", database.stack) if database.stack else ()
        command = swarmctl("db restore", name, "--from", records.CLUSTER_DESTINATION, "--as", name, *stack)
        context.output.print_to_stderr(f"the cluster's copy of {database.name} is not deleted: {command} restores it")


async def start_first_backup(context: Context, database: Database) -> None:
    """Run the backup job of a Valkey if it has never run, without waiting for it. The server must be ready."""
    job = await find_job(context, database) if database.engine is Engine.VALKEY else None
    if job is None or job.spec.task.force_update or (job.job_status is not None and job.job_status.saved):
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
        await _wait_for_job(context, database, await find_job(context, database))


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
    if job := await find_job(context, database) or await find_job(context, database, is_cluster=True):
        await _run_job(context, database, job)
    return job is not None


async def back_up_everywhere(context: Context, database: Database) -> bool:
    """Like ``back_up_now``, but run both jobs, even if the first one fails."""
    found = [job for each in (False, True) if (job := await find_job(context, database, is_cluster=each))]
    if database.engine is Engine.VALKEY:
        await _reject_rehearsal(context, database)
    errors = []
    for job in found:
        try:
            await _run_job(context, database, job)
            context.output.print_to_stderr(f"backed up {database.name} to {get_job_settings(job.spec).to}")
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
    to = get_job_settings(job.spec).to
    if outage := describe_destination_outage(to, await context.list_nodes()):
        raise FailedPrecondition(
            f"cannot back up {database.name} to {to}: {outage}",
            hint=f"to use another destination, run `swarmctl db update {database.name} --backup-to DESTINATION`",
        )
    if outage := await _describe_source_outage(context, database):
        raise FailedPrecondition(f"cannot back up {database.name}: {outage}")
    await wait_for_backup(context, database)
    job = await context.client.services.update(job.id, jobs.with_forced_upload)
    name = job.name

    def fail_at_first_attempt(progress: Progress) -> None:
        for slot in progress.slots:
            if slot.reason and slot.state in {TaskState.FAILED, TaskState.REJECTED}:
                raise FailedPrecondition(f"{name} failed: {slot.reason}")

    status = (await wait_for_run(context, job, fail_at_first_attempt)).status
    if not status.saved:
        raise FailedPrecondition(f"cannot copy the archive of {database.name}: it has no complete base backup yet")
    if status.error:
        report_warning(context, f"{status.error}: see `swarmctl why`")


async def reveal_branch(context: Context, database: Database) -> bool:
    """Run a database's job, and return False if it fails. A rolled-back disk starts a branch with its next snapshot."""
    if await _is_rehearsal(context):
        return True
    job = await find_job(context, database) or await find_job(context, database, is_cluster=True)
    try:
        async with asyncio.timeout(BACKUP_WAIT_S):
            await _wait_for_job(context, database, job)  # A new run would interrupt a long upload.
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
    return {tags.history for each in list_jobs(services, name) if (tags := _read_tags(each.spec))} | servers


async def move_job(context: Context, database: Database, lost_volume: str) -> None:
    """Replace the job of a lost archive with one for the current archive. It keeps its runtime and destination."""
    known = list_jobs(await context.client.services.list(), database.name)
    for job in () if await _is_rehearsal(context) else known:
        if get_copied_volume(job) == lost_volume != get_backed_up_volume(database):
            await _apply_job(context, database, _read_destination(job), known, job.spec.task.container.image)
            await remove_service_if_exists(context.client, job)


async def find_job(context: Context, database: Database, *, is_cluster: bool = False) -> Service | None:
    """Return the own job or the cluster job of a database's current instance, if the user may run it."""
    if not await context.is_admin():
        return None
    known = list_jobs(await context.client.services.list(), database.name, is_cluster=is_cluster)
    return next((each for each in reversed(known) if get_copied_volume(each) == get_backed_up_volume(database)), None)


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
    context: Context, database: Database, remote: RemoteBackup, known: Sequence[Service], image: str
) -> Service:
    client, volume = context.client, get_backed_up_volume(database)
    # A hook needs a running server. The files of a stopped one are consistent.
    has_hook = database.engine is Engine.VALKEY and not database.is_stopped
    hooks = _VALKEY_HOOKS if has_hook else BackupOptions(before="", after="")
    tags = build_copy_tags(
        database,
        read_terms(database),
        since=await fetch_cluster_time(context),
        history=next((found.history for each in known if (found := _read_tags(each.spec))), ""),
    )
    for job in known:
        if get_copied_volume(job) == volume and _read_destination(job) == remote:
            image = image or await ensure_job_image(context, database, job)
            update = partial(_update_job, hooks=hooks, tags=tags, image=image)
            return job if update(job.spec) == job.spec else await client.services.update(job.id, update)
    destination = destinations.parse_destination(remote.to, "--backup-to")
    image = image or await ensure_restic(context, database.engine, database.instance.major_version)
    source = await repositories.open_repository(
        context, name_repository(database.name), remote.to, remote.secrets, creates_key=True
    )
    wanted = system_services.build_service_name("backup", database.name)
    name = system_services.choose_unused_service_name(await client.services.list(), wanted)
    is_default = isinstance(destination, destinations.NodeDestination) and database.engine is Engine.VALKEY
    options = replace(hooks, to=remote.to, given=remote.secrets, cron=VALKEY_SCHEDULE if is_default else SCHEDULE)
    spec = jobs.apply_backup_options(
        replace_container(_build_job(name, database.name, tags), image=image), options, source.where, source.given
    )
    job = await client.services.create(spec)
    interval = "hour" if is_default else "five minutes"
    context.output.print_to_stderr(f"{job.name} copies the backups of {database.name} to {remote.to} every {interval}")
    if not isinstance(destination, destinations.NodeDestination) and remote not in map(_read_destination, known):
        report_warning(context, "a new cluster needs the output of `swarmctl volume key` to read the backups: save it")
    return job


def _build_job(name: str, database: str, tags: CopyTags) -> ServiceSpec:
    """Return a job without a destination. Adding one limits its retention policy to its own snapshots."""
    key, repository = VolumeKey(engine="", name=tags.volume), name_repository(database)
    keep = destinations.parse_retention(RETENTION)
    env = {records.EXTRA_TAGS: ",".join(tags.format())}
    if tags.engine is Engine.POSTGRES:
        env[records.IS_ARCHIVE] = "yes"
    spec = service_spec(name, command=(*records.SAVE, *keep, repository), restart=jobs.RETRY, env=env)
    spec = system_services.with_secrets(spec, ())
    spec = replace(spec, mode=ReplicatedJob(), task=replace(spec.task, copies=VolumeCopy(name=key.name)))
    return declare_system_task(spec, Backup(volume=key, repository=repository, keep=keep))


def _update_job(spec: ServiceSpec, hooks: BackupOptions, tags: CopyTags, image: str) -> ServiceSpec:
    """Return a job with other hooks and tags. It keeps the time since which its instance has served the name."""
    kind, variables = classify_system_task(spec), parse_assignments(spec.task.container.env)
    assert kind is not None, "the caller found the job by its kind"
    stored = _read_tags(spec) or tags
    variables[records.EXTRA_TAGS] = ",".join(
        replace(tags, since=stored.since, first_volume=stored.first_volume).format()
    )
    container = replace(spec.task.container, image=image, env=tuple(map("=".join, variables.items())))
    tagged = update_declaration(spec, replace_task(spec, container=container), kind)
    return jobs.apply_backup_options(tagged, hooks, None, ())


def _read_tags(job: ServiceSpec) -> CopyTags | None:
    variables = parse_assignments(job.task.container.env)
    return parse_copy_tags(variables.get(records.EXTRA_TAGS, "").split(","))


async def _choose_valkey_destination(context: Context, database: Database, known: Sequence[Service]) -> RemoteBackup:
    """Return the default destination: the one in use, or a volume on a node that doesn't have the data."""
    stores = [each for each in map(_read_destination, known) if each.to.endswith(f":{destinations.STORE_VOLUME}")]
    if stores and get_copied_volume(known[-1]) == database.instance.data_volume:
        return stores[-1]
    pinned = await find_pinned_copy(context, VolumeKey(engine="", name=database.instance.data_volume))
    own = (
        {each.node_id for each in await context.client.services.tasks(database.name)}
        if pinned is None
        else {pinned.node_id}
    )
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


def list_jobs(services: Iterable[Service], database: str, *, is_cluster: bool = False) -> list[Service]:
    """Return a database's jobs, oldest first. There are several only while one replaces another."""
    found = (job for job, backup in jobs.list_backup_jobs(services) if backup.repository == name_repository(database))
    return sorted((job for job in found if is_cluster_job(job.spec) == is_cluster), key=lambda job: job.meta.created_at)


def _read_destination(job: Service) -> RemoteBackup:
    settings = get_job_settings(job.spec)
    return RemoteBackup(to=settings.to, secrets=dict(settings.secrets))


def get_copied_volume(job: Service) -> str:
    assert job.spec.task.copies is not None, "a backup job copies a volume"
    return job.spec.task.copies.name
