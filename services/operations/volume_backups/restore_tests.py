"""Tests a backup by restoring it and starting the volume's service on the restored copy.

This implements ``swarmctl volume test-restore``. A test creates a restore job, a volume, and possibly a service and a
network, and removes them afterward.

A test never removes a user's objects. Its volume has a random name that the job records, and its service and network
have a label with the job's ID, which only admins can set. The job is removed last, so that ``--force`` can use it to
find the objects left by a test that was killed.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, SwarmError
from swarmbus.kit.model.ids import NetworkId, NodeId
from swarmbus.kit.model.languages.time_format import format_age, format_timestamp
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import (
    Annotations,
    DriverConfig,
    EndpointSpec,
    IngressConfig,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    Placement,
    PortConfig,
    Replicated,
    RestartPolicy,
    ServiceSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import MountType, RestartCondition, TaskState
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL, VolumeKey, get_volume_reference_names
from swarmbus.kit.model.storage.volume_backups import RESTORE_TEST_LABEL, build_shell_command
from swarmbus.kit.model.workloads.system_tasks import (
    RESTORE_TEST_JOB_LABEL,
    TESTED_VOLUME,
    Restore,
    classify_system_task,
)
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.operations.context import Context
from swarmbus.operations.volume_backups.backup import get_backup_job
from swarmbus.operations.volume_backups.jobs import (
    SERVICE,
    SLOT,
    VolumeConsumer,
    build_service_name,
    find_volume_consumers,
    list_backup_jobs,
)
from swarmbus.operations.volume_backups.restore import (
    BackupSelection,
    describe_snapshot,
    finish_restore,
    list_reported_volume_copies,
    remove_when_unused,
    select_backup,
    start_restore,
    wait_for_volume,
)

CONTAINED: Final = frozenset({"docker", "oci"})
"""Drivers whose tasks can run with only a loopback interface."""
STABLE_S = 3.0
"""How long a service without a health check must keep running."""
NAME_PREFIX_MAX = 36
MESSAGE_CHARACTERS_MAX = 500


async def run_restore_test(
    context: Context,
    ref: str,
    *,
    at: str | None,
    service_ref: str | None,
    check: str | None,
    timeout_s: float,
    read_all: bool,
    force: bool,
) -> str:
    """Test a volume's backup, record the result on its backup job, and return a summary; raises if the test fails."""
    job = await get_backup_job(context, ref)
    [(_, backup)] = list_backup_jobs((job,))
    key, request = backup.volume, await select_backup(context, job, ref, at)
    services = await context.client.services.list()
    user = _select_service(find_volume_consumers(services, key), key.name, service_ref)
    if user is None and check:
        raise InvalidArgument.at("--check", f"requires a task to run in, but no service mounts {key.name}")
    for service in services:
        kind = classify_system_task(service.spec)
        if isinstance(kind, Restore) and (kind.volume.engine, kind.tested) == (key.engine, key.name):
            if not force:
                raise FailedPrecondition(
                    f"a restore test of {key.name} is in progress or was killed: use --force to remove its leftovers"
                )
            await _RestoreTest(context, kind.volume, service).clean_up()
    name = f"{build_service_name('drill', key.name)[:NAME_PREFIX_MAX]}-{secrets.token_hex(4)}"
    volume = VolumeKey(engine=key.engine, name=name)
    context.output.print_to_stderr(f"restoring {request} as {name}")
    started_at, summary = context.clock.monotonic(), key.name
    args = ["--verify", *(["--read-all"] if read_all else [])]
    constraints = () if user is None else tuple(user.service.spec.task.placement.constraints)
    restore_job = await start_restore(context, volume, request, args, constraints, {TESTED_VOLUME: key.name})
    restore_test = _RestoreTest(context, volume, restore_job)
    try:
        summary += await restore_test.restore_backup(request)
        if user is not None:
            summary += await restore_test.start_service(user, timeout_s)
            summary += await restore_test.run_check_command(check) if check else ""
    except SwarmError as error:
        await _record_result(context, job, f"bad: {error}")
        raise
    finally:
        await restore_test.clean_up()
    await _record_result(context, job, "good")
    return (
        f"{summary}. All test objects were removed; the test took {format_age(context.clock.monotonic() - started_at)}"
    )


def _select_service(users: Sequence[VolumeConsumer], volume: str, name: str | None) -> VolumeConsumer | None:
    """Return the service to start, or None if no service mounts the volume."""
    names = sorted({user.service.name for user in users})
    if name is not None and name not in names:
        hint = f"the volume is mounted by {', '.join(names)}" if names else "no service mounts the volume"
        raise InvalidArgument.at("--service", f"does not mount {volume}", name, hint)
    if name is None and len(names) > 1:
        raise InvalidArgument.at(
            "--service", f"is required because several services mount {volume}", hint=", ".join(names)
        )
    return next((user for user in users if name in {None, user.service.name}), None)


async def _record_result(context: Context, job: Service, result: str) -> None:
    """Record the test result in a label of the backup job."""
    label = f"{format_timestamp(context.clock.wall())}: {result}"[:MESSAGE_CHARACTERS_MAX]

    def with_result(spec: ServiceSpec) -> ServiceSpec:
        labels = {**spec.annotations.labels, RESTORE_TEST_LABEL: label}
        return replace(spec, annotations=replace(spec.annotations, labels=labels))

    with suppress(NotFound):
        await context.client.services.update(job.id, with_result)


class _RestoreTest:
    """Creates and removes the volume, service, and network of one restore test, which all have the same name."""

    def __init__(self, context: Context, key: VolumeKey, job: Service) -> None:
        self._context = context
        self._client = context.client
        self._clock = context.clock
        self._key = key
        self._job = job
        self._annotations = Annotations(name=key.name, labels={RESTORE_TEST_JOB_LABEL: job.id})
        self._node: NodeId | None = None

    async def restore_backup(self, request: BackupSelection) -> str:
        started_at = self._clock.monotonic()
        self._node, snapshot = await finish_restore(self._context, self._key, request, self._job)
        await wait_for_volume(self._context, self._key, self._node)
        node, restored = await self._client.nodes.get(self._node), describe_snapshot(snapshot)
        return (
            f": {restored} was restored on {node.name or node.id} in {format_age(self._clock.monotonic() - started_at)}"
        )

    async def start_service(self, user: VolumeConsumer, timeout_s: float) -> str:
        self._context.output.print_to_stderr(f"starting {user.service.name} on the restored volume as {self._key.name}")
        started_at, network = self._clock.monotonic(), None
        assert self._node is not None, "restore() runs first"
        if user.service.spec.task.networks and user.service.spec.task.driver not in CONTAINED:
            made = NetworkSpec(annotations=self._annotations, driver=DriverConfig(name="overlay"), internal=True)
            network = (await self._client.networks.create(made)).id
        spec = restore_test_spec(user, name=self._key.name, volume=self._key.name, node=self._node, network=network)
        service = await self._client.services.create(replace(spec, annotations=self._annotations))
        await self._client.services.wait(service.id, timeout_s=timeout_s, stable_s=STABLE_S)
        outcome = "became healthy" if spec.task.container.health_check is not None else "ran"
        return f", {user.service.name} {outcome} in {format_age(self._clock.monotonic() - started_at)}"

    async def run_check_command(self, line: str) -> str:
        tasks = await self._client.services.tasks(self._key.name)
        task = next(task for task in tasks if task.status.state is TaskState.RUNNING)
        code, out, err = await self._client.exec.run(task.id, build_shell_command(line))
        if code != 0:
            output = (err or out).decode(errors="replace").strip()[-MESSAGE_CHARACTERS_MAX:]
            raise FailedPrecondition(
                f"the restore test's check command exited with code {code}" + (f": {output}" if output else "")
            )
        return ", the check passed"

    async def clean_up(self) -> None:
        """Remove everything that the test created, the restore job last."""
        client = self._client
        for service in await client.services.list():
            if service.spec.annotations.labels.get(RESTORE_TEST_JOB_LABEL) == self._job.id:
                with suppress(NotFound):
                    await client.services.remove(service.id)
        for volume in await list_reported_volume_copies(self._context, self._key):
            remove = partial(client.volumes.remove_local, get_volume_reference_names(self._key)[1], volume.node_id)
            await remove_when_unused(self._context, remove)
        for network in await client.networks.list():
            if network.spec.annotations.labels.get(RESTORE_TEST_JOB_LABEL) == self._job.id:
                await remove_when_unused(self._context, partial(client.networks.remove, network.id))
        with suppress(NotFound):
            await client.services.remove(self._job.id)


def restore_test_spec(
    user: VolumeConsumer, *, name: str, volume: str, node: NodeId, network: NetworkId | None
) -> ServiceSpec:
    """Return the spec of a one-task copy of a service that mounts the restored volume instead of its own.

    The service's other mounts are empty or read-only. ``network`` is the test's own network, for a native process that
    uses networks. Such a process still gets its ports, but no external traffic is routed to them.
    """
    spec = user.service.spec
    task, container = spec.task, spec.task.container
    is_contained = task.driver in CONTAINED
    options = {**task.driver_options, "network": "none"} if is_contained else task.driver_options
    networks = () if is_contained or network is None else (NetworkAttachmentConfig(target=network),)

    def expand_templates(texts: tuple[str, ...]) -> tuple[str, ...]:
        """Expand the service name and slot templates to the values of the task that uses the original volume."""
        return tuple(SERVICE.sub(lambda _: user.service.name, SLOT.sub(str(user.slot), text)) for text in texts)

    return replace(
        spec,
        annotations=Annotations(name=name),
        mode=Replicated(replicas=1),
        task=replace(
            task,
            driver_options=options,
            container=replace(
                container,
                command=expand_templates(container.command),
                args=expand_templates(container.args),
                env=expand_templates(container.env),
                hostname=expand_templates((container.hostname,))[0],
                mounts=tuple(_adapt_mount_for_test(mount, user.source, volume) for mount in container.mounts),
                labels={},
            ),
            restart=RestartPolicy(condition=RestartCondition.NONE),
            placement=Placement(constraints=(f"node.id=={node}",)),
            networks=networks,
        ),
        endpoint=EndpointSpec(ports=() if is_contained else tuple(map(_to_loopback_port, spec.endpoint.ports))),
        update=UpdateConfig(),
        rollback=UpdateConfig(),
        depends_on=(),
        rebalance=False,
        autoscale=None,
        metrics={},
    )


def _adapt_mount_for_test(mount: Mount, source: str, volume: str) -> Mount:
    match mount.type:
        case MountType.VOLUME if mount.source == source:
            labels = {key: value for key, value in mount.labels.items() if key != PIN_LABEL}
            return replace(mount, source=volume, labels=labels)
        case MountType.VOLUME | MountType.CLUSTER:
            return Mount(type=MountType.VOLUME, target=mount.target)
        case MountType.BIND:
            return replace(mount, read_only=True, create_mountpoint=False)
        case _:
            return mount


def _to_loopback_port(port: PortConfig) -> PortConfig:
    """Return a port that is published only on the node's loopback address. The task can still look up its number."""
    return PortConfig(
        name=port.name,
        protocol=port.protocol,
        target_port=port.target_port,
        ingress=IngressConfig(addresses=(LOOPBACK,)),
    )
