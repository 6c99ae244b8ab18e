"""Runs the process driver in a test's state directory, builds task bundles for it, and checks that tasks leave nothing
behind.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path

from swarmbus.agent.core.task_bundle import NodeFacts, TaskBundle, build_bundle
from swarmbus.agent.drivers.api import Controller, DriverContext, Line, Retention, SupportsLogs
from swarmbus.agent.drivers.process.driver import ProcessDriver
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import ClusterId, NodeId, ServiceId, SpecVersionId, TaskId
from swarmbus.kit.model.objects import Config, Secret, SpecVersion, Task
from swarmbus.kit.model.specs import Annotations, ContainerSpec, EndpointSpec, Platform, PortConfig, TaskSpec
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.components.taskd_cleanup import stop_all
from tests.support.components.taskd_harness import TaskdHarness, groups_of
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

NODE = NodeFacts(id=NodeId("node1"), hostname="host1", platform=Platform(architecture="x86_64", os="linux"))


class ProcessDriverHarness:
    """A node's state directory with a loaded process driver."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.worker_dir = TaskdHarness(state_dir / "worker")
        self._owner = TaskOwner("agent")
        self.driver = ProcessDriver()
        self.finished: set[str] = set()
        self.images: dict[str, str] = {}

    async def load(self) -> None:
        """Load a new driver, as an agent does at startup."""
        self._owner = TaskOwner("agent")
        self.driver = ProcessDriver()
        await self.driver.load(
            DriverContext(
                node_id=NODE.id,
                cluster_id=ClusterId("cluster1"),
                hostname=NODE.hostname,
                addr="127.0.0.1",
                state_dir=self.state_dir,
                run_dir=self.state_dir / "run",
                is_task_finished=self.finished.__contains__,
                free_space=lambda: self.driver.free_storage(Retention(is_known=True, is_urgent=True)),
                clock=SystemClock(),
                log=Log("test"),
                tasks=self._owner,
            )
        )

    async def unload(self, *, politely: bool = True) -> None:
        """Unload the driver, as an agent does when it exits or, without ``politely``, when it's killed."""
        if politely:
            await self.driver.unload()
        await self._owner.close()

    async def controller(self, bundle: TaskBundle) -> Controller:
        """Return a task's controller."""
        self.images[bundle.id] = bundle.container.image
        return await self.driver.controller(bundle)

    async def running(self, bundle: TaskBundle) -> Controller:
        """Return the controller of a task that was prepared and started."""
        controller = await self.controller(bundle)
        await controller.prepare()
        await controller.start()
        return controller


def bundle_of(
    task_id: str,
    container: ContainerSpec,
    *,
    ports: tuple[PortConfig, ...] = (),
    spec: TaskSpec = TaskSpec(),
    secrets: tuple[Secret, ...] = (),
    configs: tuple[Config, ...] = (),
    node: NodeFacts = NODE,
) -> TaskBundle:
    """Return a task's bundle. ``container`` replaces the container in ``spec``."""
    fields = {name: getattr(spec, name) for name in TaskSpec.__struct_fields__}
    task_spec = TaskSpec(**{**fields, "driver": "process", "container": container})
    service = ServiceId("service1")
    version = SpecVersion(
        id=SpecVersionId("service1.1"),
        service_id=service,
        version=1,
        annotations=Annotations(name="web"),
        task=task_spec,
        endpoint=EndpointSpec(ports=ports),
    )
    task = Task(id=TaskId(task_id), service_id=service, spec_version=1, slot=1)
    return build_bundle(task, version, node, secrets=secrets, configs=configs)


def shell(script: str) -> ContainerSpec:
    """Return a container spec that runs a shell script."""
    return ContainerSpec(command=("sh", "-c", script))


async def lines_of(controller: Controller, options: LogOptions = LogOptions()) -> list[Line]:
    """Return a task's log."""
    assert isinstance(controller, SupportsLogs)
    return [line async for batch in controller.logs(options) for line in batch]


async def text_of(controller: Controller, options: LogOptions = LogOptions()) -> list[str]:
    """Return a task's log lines as strings."""
    return [line.data.decode() for line in await lines_of(controller, options)]


async def logged(controller: Controller, text: str) -> None:
    """Wait until a task has written a line."""
    async with asyncio.timeout(scaled(10)):
        while text not in await text_of(controller):  # noqa: ASYNC110 - the log is a file
            await asyncio.sleep(0.01)


@asynccontextmanager
async def driver_harness(parent: Path | None = None) -> AsyncIterator[ProcessDriverHarness]:
    """Yield a loaded driver. Afterward, stop all tasks and check that nothing is left."""
    with tempfile.TemporaryDirectory(prefix="process-", dir=parent) as name:
        state_dir = Path(name)
        make_directory(state_dir / "run")
        harness = ProcessDriverHarness(state_dir)
        files = TaskFileStore.of(state_dir)
        await harness.load()
        try:
            yield harness
        finally:
            await harness.unload(politely=False)
            stop_all(state_dir / "worker", state_dir / "run" / "taskd.sock")
            await eventually(lambda: not harness.worker_dir.processes())
        assert not groups_of(state_dir / "worker")
        assert not files.base_directory.exists(), "task files were left behind"


def run(work: Callable[[ProcessDriverHarness], Coroutine[None, None, None]], parent: Path | None = None) -> None:
    """Run an async test with its own driver, whose state directory is in ``parent``."""

    async def within() -> None:
        async with driver_harness(parent) as harness:
            await work(harness)

    run_async(within(), timeout_s=50.0)
