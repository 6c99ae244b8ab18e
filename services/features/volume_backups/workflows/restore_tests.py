"""Tests a backup by restoring it and starting the volume's service on the restored copy.

This implements ``swarmctl volume test-restore``. A test creates a restore job, a volume, and possibly a service and a
network, and removes them afterward.

A test is a stored operation. It never removes a user's objects: its volume has a random name that the checkpoint
records, and its service and network have a label with the restore job's ID, which only admins can set.

A test records "good" only if the copy could find the restored data wherever the service finds its own, and "bad" only
if a task that used the backup failed. Any other error leaves the recorded result unchanged. The restore job of a
test fails if the snapshot has the live files of a database, because a server that starts on them can still be corrupt.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import product
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.features.volume_backups.records import RESTORE_TEST_JOB_LABEL
from swarmbus.features.volume_backups.system_tasks import (
    TESTED_VOLUME,
    get_backup,
    list_restore_jobs,
)
from swarmbus.features.volume_backups.workflows import restore
from swarmbus.features.volume_backups.workflows.backup import get_backup_job
from swarmbus.features.volume_backups.workflows.jobs import get_job_repository
from swarmbus.features.volume_backups.workflows.policies import update_policy
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, InvalidArgument, NotFound, Outdated
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import LocalVolumeEntry
from swarmbus.kit.model import specs
from swarmbus.kit.model.data_mounts import get_node_template_fields, list_slot_volume_mounts
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.model.objects import Node, Service, format_node_name
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.states import MountType, RestartCondition, TaskState
from swarmbus.kit.model.status.remedy import suggest, swarmctl
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.storage.app_directories import DIRECTORY_LABEL, NAME_SUFFIX, get_app_directory
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    can_mount_volume,
    get_volume_reference_names,
    is_app_directory,
)
from swarmbus.kit.model.storage.volume_copies import build_shell_command
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.model.syntax.time_format import format_age, format_timestamp
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.validation.secret_variables import select_secret_variables_label
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.driver_fields import NONE, SANDBOX
from swarmbus.kit.model.workloads.isolation import has_unset_isolation
from swarmbus.kit.model.workloads.restore_tests import ORIGINAL_TASK, OriginalTask
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_volume_copies
from swarmbus.operations.stored.kinds import Journal, OperationKind
from swarmbus.operations.stored.submission import run_operation
from swarmbus.operations.system_services import build_service_name, remove_service_if_exists

CONTAINED: Final = frozenset({"docker", "oci"})
"""Drivers whose tasks can run with only a loopback interface."""
STABLE_S = 3.0
"""How long a service without a health check must keep running."""
RESTORE_TIMEOUT_S: Final = 86400.0
"""The time limit of a test, in addition to the wait for the service."""
NAME_PREFIX_MAX = 36
MESSAGE_CHARACTERS_MAX = 500
_STARTED: Final = frozenset({TaskState.STARTING, TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED})


class VolumeUser(NamedTuple):
    """A slot of a service that mounts the tested volume."""

    service: Service
    slot: int | NodeId
    sources: frozenset[str]
    """The mount sources that expand to the volume's name."""


class RestoreTestRequest(Value):
    job_id: ServiceId
    volume: VolumeKey
    backup: restore.BackupSelection
    service_ref: str | None = None
    check: str | None = None
    timeout_s: float
    read_all: bool = False


class RestoreTestCheckpoint(Value):
    volume: VolumeKey
    """The temporary volume."""
    started_at: float
    is_modified: bool = False
    """Whether a task may have written to the volume, so that a resumed test must restore the backup again."""
    summary: str = ""
    """Set when the test has passed, and its result is recorded."""


async def run_restore_test(
    context: Context,
    ref: str,
    *,
    at: str | None,
    service_ref: str | None,
    check: str | None,
    timeout_s: float,
    read_all: bool,
    source: str | None = None,
) -> str:
    """Test a volume's backup, record the result on its backup job, and return a summary; raises if the test fails."""
    job = await get_backup_job(context, ref, source)
    backup = get_backup(job.spec)
    selected = await restore.select_backup(context, job, ref, at)
    request = RestoreTestRequest(
        job_id=job.id,
        volume=backup.volume,
        backup=selected._replace(before="", listed=tuple(filter(None, (selected.selected_snapshot,)))),
        service_ref=service_ref,
        check=check,
        timeout_s=timeout_s,
        read_all=read_all,
    )
    return await run_operation(context, RESTORE_TEST, request)


def _describe_test(request: RestoreTestRequest) -> OperationScope:
    ref = get_volume_reference_names(request.volume)[1]
    return OperationScope(
        title=f"restore test of volume {request.volume.name}",
        subjects=(f"{request.volume.engine or 'node'}-restore-test:{request.volume.name}",),
        timeout_s=RESTORE_TIMEOUT_S + request.timeout_s,
        remedy=suggest("run ", swarmctl("volume test-restore", ref), " again"),
    )


async def _run_test(context: Context, request: RestoreTestRequest, journal: Journal[RestoreTestCheckpoint]) -> str:
    done = journal.checkpoint
    if done is None or not done.summary:
        done = await _test_backup(context, request, journal)
        await journal.save(f"removing {done.volume.name}", done, forward_only=True)
    await _clean_up(context, request, journal)
    duration = format_age(max(0.0, context.clock.wall() - done.started_at))
    return f"{done.summary}. All test objects were removed; the test took {duration}"


async def _test_backup(
    context: Context, request: RestoreTestRequest, journal: Journal[RestoreTestCheckpoint]
) -> RestoreTestCheckpoint:
    key, backup, job = request.volume, request.backup, await context.client.services.get(request.job_id)
    if get_job_repository(job)._replace(given=()) != backup.source._replace(given=()):
        raise FailedPrecondition(f"the destination of {job.name} changed during the test: run the test again")
    services = await context.client.services.list()
    nodes = await context.client.nodes.list(Filters(archived=True))
    users = _find_volume_users(services, nodes, key, await list_volume_copies(context, key))
    user = _select_service(list(users), key.name, request.service_ref)
    if user is None and request.check:
        raise InvalidArgument.at("--check", f"requires a task to run in, but no service mounts {key.name}")
    if user is not None:
        _check_bind_mounts(user, key.name)
    constraints = () if user is None else _build_test_constraints(user.service, nodes)
    if (checkpoint := journal.checkpoint) is None or checkpoint.is_modified:
        await _clean_up(context, request, journal)
        suffix = f"-{NAME_SUFFIX}" if is_app_directory(key) else ""
        name = (
            f"{build_service_name('drill', key.name)[: NAME_PREFIX_MAX - len(suffix)]}-{secrets.token_hex(4)}{suffix}"
        )
        checkpoint = RestoreTestCheckpoint(
            volume=VolumeKey(engine=key.engine, name=name), started_at=context.clock.wall()
        )
        await journal.save(f"restoring the backup as {name}", checkpoint)
    volume, args = checkpoint.volume, ["--verify", *(["--read-all"] if request.read_all else [])]
    context.output.print_to_stderr(f"restoring {backup} as {volume.name}")
    restore_job = _find_restore_job(services, volume) or await restore.start_restore(
        context, volume, backup, args, constraints, {TESTED_VOLUME: key.name}
    )
    restore_test = _RestoreTest(context, volume, restore_job)
    try:
        summary = key.name + await restore_test.restore_backup(backup)
        if user is None:
            summary += ", but no service mounts the volume, so only its files were verified"
        else:
            await journal.save(f"running {user.service.name} as {volume.name}", replace(checkpoint, is_modified=True))
            summary += await restore_test.start_service(user, request.timeout_s)
            summary += await restore_test.run_check_command(request.check) if request.check else ""
    except (FailedPrecondition, DeadlineExceeded) as error:
        if restore_test.has_backup_failed and not is_transient(error):
            await _record_result(context, job, f"bad: {error}")
        else:
            error.add_note("the backup could not be tested, so no result was recorded")
        raise
    await _record_result(context, job, "good" if user else "good (files only, because no service mounts the volume)")
    return replace(checkpoint, summary=summary)


def _find_restore_job(services: Sequence[Service], volume: VolumeKey) -> Service | None:
    return next((job for job, kind in list_restore_jobs(services) if kind.volume == volume), None)


async def _clean_up(context: Context, request: RestoreTestRequest, journal: Journal[RestoreTestCheckpoint]) -> None:
    """Remove the objects of this test, and those that an incomplete test of the same volume has left."""
    tested, jobs = request.volume, list_restore_jobs(await context.client.services.list())
    found = [kind.volume for _, kind in jobs if (kind.volume.engine, kind.tested) == (tested.engine, tested.name)]
    for key in dict.fromkeys(found if journal.checkpoint is None else (journal.checkpoint.volume, *found)):
        await _remove_test_objects(context, key)


async def _remove_test_objects(context: Context, key: VolumeKey) -> None:
    """Remove everything that a test created. A finished restore job is last, because it marks the volume as temporary."""
    client = context.client
    services = await client.services.list()
    if job := _find_restore_job(services, key):
        await _stop_unfinished_restore(context, job)
    for service in services:
        if service.name == key.name and RESTORE_TEST_JOB_LABEL in service.spec.annotations.labels:
            await remove_service_if_exists(client, service)
    for volume in await restore.list_reported_volume_copies(context, key):
        remove = partial(client.volumes.remove_local, get_volume_reference_names(key)[1], volume.node_id)
        await restore.remove_when_unused(context, remove)
    for network in await client.networks.list():
        if network.name == key.name and RESTORE_TEST_JOB_LABEL in network.spec.annotations.labels:
            await restore.remove_when_unused(context, partial(client.networks.remove, network.id))
    if job is not None:
        await remove_service_if_exists(client, job)


async def _stop_unfinished_restore(context: Context, job: Service) -> None:
    """Remove a job that could still create or use the volume, and wait for its task to exit."""

    async def remove_job() -> None:
        tasks = await context.list_service_tasks(job)
        if any(task.status.state <= TaskState.RUNNING for task in tasks):
            await remove_service_if_exists(context.client, job)
            raise FailedPrecondition(f"the task of {job.name} has not stopped")

    await restore.remove_when_unused(context, remove_job)


RESTORE_TEST: Final = OperationKind(
    name="volume.test-restore",
    arguments=RestoreTestRequest,
    checkpoint=RestoreTestCheckpoint,
    result=str,
    describe=_describe_test,
    run=_run_test,
    undo=_clean_up,
    role=UserRole.ADMIN,
)


def _find_volume_users(
    services: Sequence[Service], nodes: Sequence[Node], key: VolumeKey, copies: Sequence[LocalVolumeEntry]
) -> Iterator[VolumeUser]:
    """Yield one slot of each service that mounts a volume, by expanding mount sources as the scheduler does."""
    pinned = next((each.volume for each in copies if each.volume.kept), None)
    # A template can put the slot next to other digits, so try every number that appears in the name.
    numbers = [int(each) for width in range(1, 7) for each in re.findall(rf"(?=([1-9]\d{{{width - 1}}}))", key.name)]
    slots = dict.fromkeys(((pinned and pinned.slot) or 1, *numbers))
    ordered = sorted(nodes, key=lambda node: pinned is None or node.id != pinned.node_id)
    for service in (each for each in services if can_mount_volume(each.spec.task, key)):
        for node, number in product(ordered, slots):
            slot = node.id if specs.is_global(service.spec) else number
            mounts = list_slot_volume_mounts(service.spec, service.id, slot, get_node_template_fields(node))
            if sources := frozenset(each.mount.source for each in mounts if each.key == key):
                yield VolumeUser(service, slot, sources)
                break


def _check_bind_mounts(user: VolumeUser, volume: str) -> None:
    """Raise FailedPrecondition if the copy would read the live data through a bind mount."""
    mounts = user.service.spec.task.container.mounts
    devices = [each.volume_driver_options.get("device", "") for each in mounts if each.source in user.sources]
    for source in (PurePosixPath(each.source) for each in mounts if each.type is MountType.BIND):
        if f"/volumes/{volume}/" in f"{source}/" or any(map(source.is_relative_to, filter(None, devices))):
            raise FailedPrecondition(
                f"cannot test {volume}: {user.service.name} bind-mounts its live data, {source}",
                hint="replace the bind mount with a mount of the volume",
            )


def _build_test_constraints(service: Service, nodes: Sequence[Node]) -> tuple[str, ...]:
    """Return constraints that restore the backup on a node that can run the copy. Raises FailedPrecondition."""
    task = service.spec.task
    rules = parse_constraints(task.placement.constraints)
    allowed = (node for node in nodes if not node.status.archived and satisfies_all_constraints(node, rules))
    reasons = [(node, _find_node_problem(task, node)) for node in allowed]
    if reasons and all(reason for _, reason in reasons):
        node, reason = reasons[0]
        raise FailedPrecondition(f"no node can run a copy of {service.name}: node {node.name} {reason}")
    return (*task.placement.constraints, *(f"node.id!={node.id}" for node, reason in reasons if reason))


def _find_node_problem(task: specs.TaskSpec, node: Node) -> str:
    description = node.description
    architectures = {normalize_architecture(each.architecture) for each in task.placement.platforms} or {""}
    if task.driver not in description.drivers:
        return f"has no {task.driver} driver"
    if architectures.isdisjoint(("", description.platform.architecture)):
        return "has another architecture"
    if is_confined(task) and not has_capability(node, NodeCapability.CONFINEMENT):
        return "cannot confine native processes"
    return ""


def _select_service(users: Sequence[VolumeUser], volume: str, name: str | None) -> VolumeUser | None:
    """Return the service to start, or None if no service mounts the volume."""
    names = sorted({user.service.name for user in users})
    if name is not None and name not in names:
        hint = f"the volume is mounted by {', '.join(names)}" if names else "no service mounts the volume"
        raise InvalidArgument.at("--service", f"does not mount {volume}", name, hint)
    if name is None and len(servers := [each for each in users if not specs.is_job(each.service.spec)]) == 1:
        return servers[0]
    if name is None and len(names) > 1:
        raise InvalidArgument.at(
            "--service", f"is required because several services mount {volume}", hint=", ".join(names)
        )
    return next((user for user in users if name in {None, user.service.name}), None)


async def _record_result(context: Context, job: Service, result: str) -> None:
    """Record the test result in a label of the backup job, unless the job has a new repository."""
    label = f"{format_timestamp(context.clock.wall())}: {result}"[:MESSAGE_CHARACTERS_MAX]
    tested = get_backup(job.spec)

    def check_repository(policy: BackupPolicy) -> BackupPolicy:
        if (policy.repository, policy.destination) != (tested.repository, tested.destination):
            raise Outdated(f"the result was not recorded, because the destination of {job.name} changed")
        return policy

    try:
        await update_policy(context, job, check_repository, restore_test=label)
    except (NotFound, Outdated) as error:
        context.output.print_to_stderr(f"warning: {error}")


class _RestoreTest:
    """Creates the volume, service, and network of one restore test, which all have the same name."""

    def __init__(self, context: Context, key: VolumeKey, job: Service) -> None:
        self._context = context
        self._client = context.client
        self._clock = context.clock
        self._key = key
        self._job = job
        self._annotations = specs.Annotations(name=key.name, labels={RESTORE_TEST_JOB_LABEL: job.id})
        self._node: NodeId | None = None
        self.has_backup_failed = False
        """Whether a step failed on the backup's data, as opposed to a step that could not run."""

    async def restore_backup(self, request: restore.BackupSelection) -> str:
        started_at = self._clock.monotonic()
        try:
            self._node, snapshot, _ = await restore.finish_restore(self._context, request, self._job)
        except restore.AmbiguousSelection:
            raise
        except FailedPrecondition:
            self.has_backup_failed = TaskState.FAILED in await self._list_task_states(self._job)
            raise
        await restore.wait_for_volume(self._context, self._key, self._node)
        node, restored = await self._client.nodes.get(self._node), restore.describe_snapshot(snapshot)
        return f": {restored} was restored on {format_node_name(node)} in {format_age(self._clock.monotonic() - started_at)}"

    async def start_service(self, user: VolumeUser, timeout_s: float) -> str:
        self._context.output.print_to_stderr(f"starting {user.service.name} on the restored volume as {self._key.name}")
        started_at, network = self._clock.monotonic(), None
        assert self._node is not None, "restore() runs first"
        if user.service.spec.task.networks and user.service.spec.task.driver not in CONTAINED:
            made = specs.NetworkSpec(
                annotations=self._annotations, driver=specs.DriverConfig(name="overlay"), internal=True
            )
            network = (await self._client.networks.create(made)).id
        spec = restore_test_spec(user, name=self._key.name, volume=self._key.name, node=self._node, network=network)
        service = await self._client.services.create(add_labels(spec, self._annotations.labels))
        try:
            await self._client.services.wait(service.id, timeout_s=timeout_s, stable_s=STABLE_S)
        except (FailedPrecondition, DeadlineExceeded) as error:
            if _is_unisolated(user.service.spec):
                error.add_note(f"unlike {user.service.name}, the copy runs in a sandbox, which can be the cause")
            else:
                self.has_backup_failed = not _STARTED.isdisjoint(await self._list_task_states(service))
            raise
        if not specs.is_job(user.service.spec) and TaskState.COMPLETE in await self._list_task_states(service):
            self.has_backup_failed = True
            raise FailedPrecondition(f"{user.service.name} exited with code 0 on the restored volume")
        outcome = "became healthy" if spec.task.container.health_check is not None else "ran"
        return f", {user.service.name} {outcome} in {format_age(self._clock.monotonic() - started_at)}"

    async def _list_task_states(self, service: Service) -> set[TaskState]:
        return {task.status.state for task in await self._context.list_service_tasks(service)}

    async def run_check_command(self, line: str) -> str:
        tasks = await self._client.services.tasks(self._key.name)
        task = next((task for task in tasks if task.status.state is TaskState.RUNNING), None)
        if task is None:
            raise FailedPrecondition("cannot run the restore test's check command: the task has exited")
        code, out, err = await self._client.exec.run(task.id, build_shell_command(line))
        if code != 0:
            self.has_backup_failed = True
            output = (err or out).decode(errors="replace").strip()[-MESSAGE_CHARACTERS_MAX:]
            raise FailedPrecondition(
                f"the restore test's check command exited with code {code}" + (f": {output}" if output else "")
            )
        return ", the check passed"


def restore_test_spec(
    user: VolumeUser, *, name: str, volume: str, node: NodeId, network: NetworkId | None
) -> specs.ServiceSpec:
    """Return the spec of a one-task copy of a service that mounts the restored volume instead of its own.

    The service's other mounts are empty or read-only. ``network`` is the test's own network, for a native process that
    uses networks. Such a process still gets its ports, but no external traffic is routed to them.
    """
    spec = user.service.spec
    task, container = spec.task, spec.task.container
    is_contained = task.driver in CONTAINED
    options = {**task.driver_options, "network": "none"} if is_contained else task.driver_options
    networks = () if is_contained or network is None else (specs.NetworkAttachmentConfig(target=network),)
    # Only a sandbox hides the live volume. An unset mode would become the default, which runs the copy as another user.
    isolation = SANDBOX if _is_unisolated(spec) or has_unset_isolation(spec) else container.isolation
    mounts = tuple(_adapt_mount_for_test(mount, user.sources, volume) for mount in container.mounts)
    if is_contained and container.health_check and container.health_check.test[:1] in {("HTTP",), ("TCP",)}:
        container = replace(container, health_check=None)  # The node can't connect to a container without a network.
    labels = select_secret_variables_label(container.labels)
    if get_app_directory(task) in user.sources:
        labels[DIRECTORY_LABEL] = volume
    original = OriginalTask(
        service_id=user.service.id,
        service_name=user.service.name,
        service_labels=spec.annotations.labels,
        slot=str(user.slot),
        sources={each.target: each.source for each in container.mounts if each.type is not MountType.BIND},
    )
    return replace(
        spec,
        annotations=specs.Annotations(name=name, labels=ORIGINAL_TASK.encode(original)),
        mode=specs.Replicated(replicas=1),
        task=replace(
            task,
            driver_options=options,
            container=replace(container, mounts=mounts, labels=labels, isolation=isolation),
            restart=specs.RestartPolicy(condition=RestartCondition.NONE),
            placement=specs.Placement(constraints=(f"node.id=={node}",)),
            networks=networks,
        ),
        endpoint=specs.EndpointSpec(ports=() if is_contained else tuple(map(_to_loopback_port, spec.endpoint.ports))),
        update=specs.UpdateConfig(),
        rollback=specs.UpdateConfig(),
        depends_on=(),
        rebalance=False,
        autoscale=None,
        metrics={},
    )


def _is_unisolated(spec: specs.ServiceSpec) -> bool:
    return spec.task.driver == "process" and spec.task.container.isolation == NONE


def _adapt_mount_for_test(mount: specs.Mount, sources: frozenset[str], volume: str) -> specs.Mount:
    match mount.type:
        case MountType.VOLUME if mount.source in sources:
            # Drop the driver options, because `device` would create the test's volume on the live data.
            return replace(mount, source=volume, labels={}, volume_driver="", volume_driver_options={})
        case MountType.VOLUME | MountType.CLUSTER:
            return specs.Mount(type=MountType.VOLUME, target=mount.target)
        case MountType.BIND:
            return replace(mount, read_only=True, read_only_non_recursive=False, create_mountpoint=False)
        case _:
            return mount


def _to_loopback_port(port: specs.PortConfig) -> specs.PortConfig:
    """Return a port that is published only on the node's loopback address. The task can still look up its number."""
    return specs.PortConfig(
        name=port.name,
        protocol=port.protocol,
        target_port=port.target_port,
        ingress=specs.IngressConfig(addresses=(LOOPBACK,)),
    )
