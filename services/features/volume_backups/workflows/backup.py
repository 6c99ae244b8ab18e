"""Backs up a volume, for ``swarmctl volume backup`` and ``swarmbus.back_up_volume``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from secrets import token_hex

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.volume_backups.core.cluster_jobs import override_settings
from swarmbus.features.volume_backups.core.restore_target import choose_backup_job
from swarmbus.features.volume_backups.policies import StoredPolicy
from swarmbus.features.volume_backups.records import CLUSTER_DESTINATION, PAUSE_SUFFIX
from swarmbus.features.volume_backups.spec.destinations import parse_destination, parse_retention
from swarmbus.features.volume_backups.spec.options import (
    NO_TASK_FOR_COMMAND,
    BackupOptions,
    parse_cron_expression,
    parse_restic_variable_name,
    parse_time_zone,
)
from swarmbus.features.volume_backups.system_tasks import (
    get_backup,
    is_cluster_job,
    is_same_repository,
    list_backup_jobs,
)
from swarmbus.features.volume_backups.workflows import policies
from swarmbus.features.volume_backups.workflows.cluster_copies import names_cluster_destination
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.messages.volumes import BACKUP_LOST, VolumeProblem
from swarmbus.kit.model import parsing
from swarmbus.kit.model.objects import SavedVolume, Service, Task, get_job_iteration
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_reference_names
from swarmbus.kit.model.value import Value
from swarmbus.operations.context import CallbackReporter, Context, ProgressCallback, Workflow, fetch_cluster_time
from swarmbus.operations.local_volumes import get_pinned_volume_key
from swarmbus.operations.task_replacements import explain_failed_start, list_serving_tasks, wait_until_replaced
from swarmbus.spec.error_collector import ErrorCollector


class BackupResult(Value):
    """The result of ``back_up_volume``."""

    job: Service
    snapshot: SavedVolume | None = None
    """The new snapshot; None only with ``detach``."""
    warning: str = ""
    """A problem that didn't prevent the snapshot, such as that it may mix files from different moments."""


@Workflow
async def back_up_volume(
    client: Client,
    volume: str,
    *,
    to: str | None = None,
    schedule: str | None = None,
    time_zone: str | None = None,
    keep: str | None = None,
    before: str | None = None,
    after: str | None = None,
    stop: bool | None = None,
    secrets: Mapping[str, str] = {},
    remove_secrets: Iterable[str] = (),
    keep_current: bool = False,
    pause: bool = False,
    detach: bool = False,
    progress: ProgressCallback | None = None,
) -> BackupResult:
    """Create or update a volume's backup job, run it, and return the snapshot, as ``swarmctl volume backup`` does.

    An option that is None keeps the job's setting, and an empty ``schedule``, ``before``, or ``after`` removes it.
    ``secrets`` maps variables to secret names. Raises InvalidArgument, NotFound, or FailedPrecondition if the job fails.
    With ``detach``, or if you cancel the call, the job continues in the cluster. ``keep_current`` resolves a conflict
    between branches of the backups in favor of the volume's current data. ``pause`` lets this backup pause the
    volume's tasks, even if they paused within the last hour.
    """
    reading = ErrorCollector()
    options = BackupOptions(to=to, cron=schedule, time_zone=time_zone, stop=stop, before=before, after=after)
    options = parse_backup_options(reading, options, keep, map("=".join, secrets.items()), remove_secrets)
    reading.raise_if_errors()
    return await run_backup(
        Context(client, CallbackReporter(progress)),
        volume,
        options,
        detach=detach,
        keep_current=keep_current,
        pause=pause,
    )


def parse_backup_options(
    reading: ErrorCollector, options: BackupOptions, keep: str | None, secrets: Iterable[str], removed: Iterable[str]
) -> BackupOptions:
    """Validate backup options, and return them with their parsed values. Errors are collected in ``reading``."""
    given = parse_secret_options(reading, secrets)
    if options.to != CLUSTER_DESTINATION:
        reading.parse_or_default(parse_destination, options.to, "--to", None)
    retention = reading.parse_or_default(parse_retention, keep, "--keep", None)
    reading.parse_or_default(parse_time_zone, options.time_zone, "--schedule-time-zone", None)
    reading.parse_or_default(parse_cron_expression, options.cron or None, "--schedule", None)
    if options.stop and (options.before or options.after):
        reading.add_error("--stop", NO_TASK_FOR_COMMAND, hint="choose --stop, or --before and --after")
    return replace(options, keep=retention, given=given, removed=tuple(removed))


def parse_secret_options(reading: ErrorCollector, texts: Iterable[str]) -> dict[str, str]:
    """Parse the ``--secret`` values into a map from variable name to secret name.

    Errors are collected in ``reading``.
    """
    pairs = reading.parse_each(parsing.pair, texts, "--secret")
    return {
        reading.parse_or_default(parse_restic_variable_name, variable, "--secret", ""): name for variable, name in pairs
    }


async def run_backup(
    context: Context, volume: str, options: BackupOptions, *, detach: bool, keep_current: bool, pause: bool
) -> BackupResult:
    """Apply a validated request to a volume's backup job, and run the job now regardless of its schedule."""
    key = await get_pinned_volume_key(context, volume)
    known = await _find_policy_to_run(context, key, options)
    stops = known is not None and known.policy.copy.stop if options.stop is None else options.stop
    serving = await list_serving_tasks(context, (), (key,)) if stops and not detach else []
    request = token_hex(8) + (PAUSE_SUFFIX if pause else "")
    if known is not None and known.policy.is_cluster:
        job = (await policies.change_settings(context, known, lambda policy: override_settings(policy, options))).job
    elif known is not None and options == BackupOptions():
        job = known.job
    else:
        job = (await policies.apply_volume_options(context, key, options, request)).job
    if keep_current:
        job = await policies.start_run(
            context, job, request=request, keep_current=str(await fetch_cluster_time(context))
        )
    # Force a run, except for a new job without a schedule, which starts automatically.
    elif known is not None or options.cron:
        job = await policies.start_run(context, job, request=request)
    if detach:
        return BackupResult(job=job)
    reported: set[str] = set()

    def report_failure_reason(progress: Progress) -> None:
        """Report why a backup attempt failed or is pending.

        The user shouldn't wait for the retries, which take minutes.
        """
        if not progress.ended:
            for slot in progress.slots:
                if slot.reason and slot.reason not in reported and slot.state is not TaskState.RUNNING:
                    reported.add(slot.reason)
                    context.output.print_to_stderr(f"{job.name}: {slot.reason}")

    task = await wait_for_run(context, job, report_failure_reason)
    # A later run also started after this request, so its snapshot counts, unless it is in another repository.
    is_later_run = task.job_iteration != get_job_iteration(job)
    if is_later_run and not is_same_repository(job.spec.task, (await context.client.services.get(job.id)).spec.task):
        raise FailedPrecondition(f"another command changed the destination of {job.name} before the backup finished")
    unaffected = {each.id for each in await list_serving_tasks(context, (), (key,))} if serving else set()
    if failed := (await wait_until_replaced(context, [each for each in serving if each.id not in unaffected]))[0]:
        error = FailedPrecondition(f"{key.name} was backed up, but {', '.join(failed)} did not start again")
        await explain_failed_start(context, error, failed[0])
        error.add_note(f"run `swarmctl why {failed[0]}` to see the reason")
        raise error
    if not task.status.saved:
        raise FailedPrecondition(f"{job.name} uploaded nothing: run `swarmctl logs {job.name}` to see the reason")
    return BackupResult(job=job, snapshot=task.status.saved[-1], warning=task.status.error)


async def _find_policy_to_run(context: Context, key: VolumeKey, options: BackupOptions) -> StoredPolicy | None:
    """Return the policy that a request refers to, or None if it needs a new one."""
    stored = await policies.fetch_policies(context)
    own, cluster = policies.find_policy(stored, key), policies.find_policy(stored, key, is_cluster=True)
    if cluster is None:
        if options.to == CLUSTER_DESTINATION:
            raise FailedPrecondition(f"the cluster's backups don't include {key.name}: see `swarmctl backup status`")
        return own
    if options.to is not None:
        to, job = cluster.policy.to, own.job if own else None
        return cluster if names_cluster_destination(options.to, to, job, has_secrets=bool(options.given)) else own
    problem = None if own is None else await find_backup_problem(context, own.job)
    return cluster if own is None or (problem is not None and problem.backup_state == BACKUP_LOST) else own


def fail_at_first_attempt(progress: Progress) -> None:
    """A callback for ``wait_for_run``, which otherwise waits for a job's retries."""
    for slot in progress.slots:
        if slot.has_failed and slot.reason:
            raise FailedPrecondition(f"{progress.name} failed: {slot.reason}")


async def wait_for_run(
    context: Context, service: Service, on_progress: Callable[[Progress], None] | None = None
) -> Task:
    """Wait for a job's current run, or for a later run that replaces it, and return its task.

    Raises FailedPrecondition with the task's error.
    """
    client, name, on_interrupt = context.client, service.name, context.output.on_interrupt
    context.output.on_interrupt = on_interrupt or (
        f"stopped waiting; the job continues in the cluster. Run `swarmctl logs {name}` to follow its progress."
    )
    await client.services.wait(service.id, timeout_s=None, on_progress=on_progress)
    context.output.on_interrupt = on_interrupt
    iteration = get_job_iteration(service)
    tasks = [task for task in await client.services.tasks(service.id) if task.job_iteration >= iteration]
    tasks.sort(key=lambda task: task.job_iteration)
    done = next((task for task in tasks if task.status.state is TaskState.COMPLETE), None)
    if done is not None:
        return done
    why = next((task.status.error for task in reversed(tasks) if task.status.error), "the job did not run")
    raise FailedPrecondition(f"{name} failed: {why}", hint=f"run `swarmctl logs {name}` to see its output")


async def find_backup_problem(context: Context, job: Service) -> VolumeProblem | None:
    return next((each for each in await context.client.volumes.problems() if each.backup_job == job.id), None)


def list_volume_jobs(services: Iterable[Service], name: str) -> list[Service]:
    """Return the jobs of a volume, even if no node has it anymore. Raises FailedPrecondition for an ambiguous name."""
    found = [each for each in list_backup_jobs(services) if name in get_volume_reference_names(each[1].volume)]
    # A name that identifies one user's job keeps doing so when a volume of the other engine gets a cluster job.
    keys = {x.volume for job, x in found if not is_cluster_job(job.spec)} or {x.volume for _, x in found}
    if len(keys) > 1:
        raise FailedPrecondition(f"two volumes named {name!r} have backups: specify docker/{name} or node/{name}")
    return [job for job, backup in found if backup.volume in keys]


async def choose_job(context: Context, jobs: Sequence[Service]) -> Service:
    """Return the job of a volume that commands use by default."""
    problems = await context.client.volumes.problems() if len(jobs) > 1 else ()
    return choose_backup_job(jobs, lambda job: next((x.backup_state for x in problems if x.backup_job == job.id), ""))


async def get_backup_job(context: Context, name: str, source: str | None = None) -> Service:
    """Return a volume's default job, or the one that writes to ``source``. Raises NotFound."""
    found = list_volume_jobs(await context.client.services.list(), name)
    if not found:
        raise NotFound(
            f"volume {name} has no backup job: run `swarmctl volume backup {name} --to PLACE`",
            hint=f"the backups of a removed job remain: see `swarmctl volume restore {name} --from PLACE --as NAME`",
        )
    if source is None:
        return await choose_job(context, found)
    for job in sorted(found, key=lambda each: is_cluster_job(each.spec)):
        to = get_backup(job.spec).to
        if source == to or (
            is_cluster_job(job.spec) and names_cluster_destination(source, to, None, has_secrets=False)
        ):
            return job
    raise NotFound(f"no job backs up volume {name} to {source!r}: omit --from")
