"""The process driver, which runs tasks as native processes supervised by taskd, a separate daemon on each node.

A task sees the node's own file system and network. Resource limits are enforced as far as the node's kernel and the
agent's privileges allow, and the driver's ``Fingerprint`` lists those that aren't enforced. The driver uses these paths
in ``<state-dir>/worker``:

- ``tasks/<task id>``: taskd's files, which are the spec, process record, log, and exit record.
- ``programs/``: cached files of deployed applications (``app_cache.py``).
- ``build-caches/``: the file systems of earlier builds (``builds/disks.py``).
- ``runtimes/``: installed runtimes (``runtime_cache.py``).
- ``process/<task id>``: the driver's files, which are ``prepared.json`` and the task's working directory (``work``).
- ``taskd.log``: taskd's own log.

All in-memory state can be reloaded from these files or from taskd, so a restarted agent resumes where it stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import ClassVar, Final

from swarmbus.agent.drivers.api import (
    API_VERSION,
    Capabilities,
    Controller,
    DriverContext,
    Fingerprint,
    Handle,
    Option,
    Recovered,
    Retention,
    StorageUsage,
    TaskBundle,
)
from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.agent.drivers.isolation.confinement import find_missing_requirement
from swarmbus.agent.drivers.local_volumes import restrict_volumes_directory
from swarmbus.agent.drivers.process import task as process_task
from swarmbus.agent.drivers.process.builds.disks import find_missing_disk_requirement
from swarmbus.agent.drivers.process.builds.task import BuildController, ProxiedController
from swarmbus.agent.drivers.process.prepared_record import read_prepared_record
from swarmbus.agent.drivers.process.spec import LEADER_OPTIONS, OPTIONS
from swarmbus.agent.drivers.process.storage import ProcessStorage
from swarmbus.agent.drivers.process.taskd_client import TaskdClient, has_tasks
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.agent.drivers.task_ports import PortRange
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.workloads.build_tasks import PROXY_OPTION, is_build_task
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users

FINGERPRINT_RETRY_S: Final = 5.0
OCI: Final = "oci"
"""The name of the oci driver, whose tasks taskd also supervises."""


class ProcessDriver:
    name: ClassVar[str] = "process"
    api: ClassVar[int] = API_VERSION
    _state: process_task.SharedDriverState
    """Set by ``load``."""

    async def load(self, context: DriverContext) -> None:
        """Initialize the driver, and reserve the ports of existing tasks."""
        worker_dir = context.state_dir / "worker"
        directory = worker_dir / self.name
        make_directory(directory)
        ports = context.ports or PortRange(context.node_id, context.addr)
        for each in sorted(directory.iterdir()):
            prepared = read_prepared_record(each)
            if prepared is not None:
                ports.reserve(prepared.ports)
        if self.name == ProcessDriver.name:
            restrict_volumes_directory(worker_dir / "volumes")
        no_sandbox = await sandbox.unavailable_reason()
        storage = ProcessStorage(context, no_sandbox)
        self._state = process_task.SharedDriverState(
            directory=directory,
            state_dir=context.state_dir,
            run_dir=context.run_dir,
            client=TaskdClient(
                worker_dir=worker_dir,
                socket=context.run_dir / "taskd.sock",
                clock=context.clock,
                log=context.log,
                tasks=context.tasks,
            ),
            ports=ports,
            files=TaskFileStore.of(context.state_dir),
            storage=storage,
            free_space=context.free_space,
            log=context.log,
            no_sandbox=no_sandbox,
            allow_unsandboxed=context.allow_unsandboxed,
        )
        if reason := self._state.no_sandbox:
            hint = "run `supervisor doctor` on this host"
            context.log.warning("native processes have no sandbox", reason=reason, hint=hint)
        if self.name == ProcessDriver.name:  # The oci driver would remove an installation in progress.
            await asyncio.to_thread(storage.apps.clean_up)
            await asyncio.to_thread(storage.runtimes.clean_up)

    async def unload(self) -> None:
        """Shut down the driver. taskd keeps the tasks running, and exits after the last one."""
        await self._state.client.quit_when_empty()
        await self._state.client.close()

    def capabilities(self) -> Capabilities:
        return Capabilities(
            mounts=frozenset({MountType.BIND, MountType.VOLUME, MountType.TMPFS}),
            limits=frozenset({"nano_cpus", "memory_bytes", "pids_limit"}),
            task_socket=True,
        )

    def options(self) -> tuple[Option, ...]:
        return (*OPTIONS, *LEADER_OPTIONS)

    async def fingerprint(self) -> AsyncGenerator[Fingerprint]:
        """Yield the driver's health and the resource limits that taskd can't enforce.

        While taskd is unresponsive, yield an unhealthy fingerprint and retry. Once the driver is healthy, the
        fingerprint doesn't change while the node is up.
        """
        seen = await self._query_health_status()
        yield seen
        while not seen.healthy:
            await asyncio.sleep(FINGERPRINT_RETRY_S)
            seen = await self._query_health_status()
            yield seen
        await asyncio.get_running_loop().create_future()

    async def recover(self) -> AsyncGenerator[Recovered]:
        """Yield this driver's tasks: those that taskd has started, and those that were prepared but never started.

        Prepared tasks are included because they hold files, ports, or a mount.
        """
        client, started = self._state.client, set[str]()
        if has_tasks(client.tasks_dir):
            with process_task.translate_to_temporary_errors():
                tasks = await client.list_tasks()
            for info in tasks:
                if self._owns_task(info.id):
                    started.add(info.id)
                    yield Recovered(
                        task_id=TaskId(info.id), handle=process_task.build_task_handle(info), running=info.exit is None
                    )
        for directory in sorted(self._state.directory.iterdir()):
            if directory.name not in started:
                yield Recovered(task_id=TaskId(directory.name), handle=Handle(b"prepared"), running=False)

    async def controller(self, bundle: TaskBundle, handle: Handle | None = None) -> Controller:
        """Return a task's controller. Everything is looked up by task ID, so the handle isn't needed."""
        return self._create_controller(bundle.id, bundle)

    async def discard(self, orphan: Recovered) -> None:
        await self._create_controller(orphan.task_id, None).remove()

    async def measure_storage(self, retention: Retention) -> tuple[StorageUsage, ...]:
        if self.name != ProcessDriver.name:
            return ()
        return await asyncio.to_thread(self._state.storage.measure, retention)

    async def free_storage(self, retention: Retention) -> None:
        if self.name == ProcessDriver.name:  # Only this driver has the holds of starting tasks.
            await asyncio.to_thread(self._state.storage.free, retention)

    def _create_controller(self, task_id: TaskId, bundle: TaskBundle | None) -> process_task.ProcessController:
        if bundle is not None and is_build_task(bundle.spec.task):
            return BuildController(task_id, bundle, self._state)
        if bundle is not None and PROXY_OPTION in bundle.spec.task.driver_options:
            return ProxiedController(task_id, bundle, self._state)
        return process_task.ProcessController(task_id, bundle, self._state)

    def _owns_task(self, task_id: str) -> bool:
        """Return whether a task in taskd belongs to this driver, which owns all tasks that no other driver claims."""
        return not (self._state.state_dir / "worker" / OCI / task_id).exists()

    async def _query_health_status(self) -> Fingerprint:
        state = self._state
        try:
            version = await state.client.get_version_and_capabilities()
        except Unavailable as error:
            return Fingerprint(healthy=False, reason=error.message)
        no_confinement = find_missing_requirement(state.no_sandbox)
        no_limits = f"there is no {version.unenforced[0]} cgroup controller" if version.unenforced else ""
        return Fingerprint(
            healthy=True,
            version=str(version.protocol),
            attributes={
                "process.kill_by": version.kill_by,
                "process.secrets_in": "memory" if state.files.in_memory else "disk",
                "process.sandbox": state.no_sandbox or "yes",
                "process.confinement": no_confinement or "yes",
                "process.builds": no_confinement or no_limits or find_missing_disk_requirement() or "yes",
                "process.users": "any" if can_switch_users() else "own",
            },
            unenforced=version.unenforced,
        )
