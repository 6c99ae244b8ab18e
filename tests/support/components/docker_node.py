"""The Docker driver on a standalone node, with tasks that run a shell script."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Container
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec

from swarmbus.agent.core.task_bundle import NodeFacts, TaskBundle, build_bundle
from swarmbus.agent.drivers.api import Controller, DriverContext
from swarmbus.agent.drivers.docker.driver import DockerDriver
from swarmbus.agent.drivers.docker.task import DockerController
from swarmbus.agent.drivers.task_ports import PortRange
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Config, Network, NetworkAddresses, Secret
from swarmbus.kit.model.specs import (
    ContainerSpec,
    EndpointSpec,
    NetworkAttachmentConfig,
    Platform,
    PortConfig,
    ResourceRequirements,
    Resources,
    TaskSpec,
)
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.fakes.scripted_dispatcher import CLUSTER, make_spec, make_task
from tests.support.third_party.docker_engine import IMAGE, DockerEngine

OFFLINE = {"network": "none"}


class Node:
    """A standalone node with a driver and its tasks."""

    def __init__(self, driver: DockerDriver, node_id: NodeId) -> None:
        self.driver = driver
        self.node_id = node_id
        self._count = 0

    async def task(
        self,
        script: str,
        container: ContainerSpec = ContainerSpec(),
        *,
        options: dict[str, str] | None = None,
        limits: Resources = Resources(),
        ports: tuple[PortConfig, ...] = (),
        secrets: tuple[Secret, ...] = (),
        configs: tuple[Config, ...] = (),
        networks: tuple[Network, ...] = (),
        addresses: tuple[str, ...] = (),
    ) -> DockerController:
        """Return the controller of a task that runs a shell script."""
        self._count += 1
        filled = msgspec.structs.replace(
            container, image=container.image or IMAGE, command=container.command or ("/bin/sh", "-c", script)
        )
        task = TaskSpec(
            driver="docker",
            driver_options=options if options is not None else {} if networks else OFFLINE,
            networks=tuple(NetworkAttachmentConfig(target=each.id, aliases=("other",)) for each in networks),
            container=filled,
            resources=ResourceRequirements(limits=limits),
        )
        attachments = tuple(
            NetworkAddresses(network_id=network.id, addresses=(address,))
            for network, address in zip(networks, addresses, strict=True)
        )
        bundle: TaskBundle = build_bundle(
            msgspec.structs.replace(make_task(self._count), networks=attachments),
            make_spec(task=task, endpoint=EndpointSpec(ports=ports), name=f"s{self.node_id[:6]}"),
            NodeFacts(id=self.node_id, hostname="node", platform=Platform()),
            secrets=secrets,
            configs=configs,
            networks=networks,
        )
        return await self.driver.controller(bundle)

    async def output(self, controller: DockerController) -> list[str]:
        """Run a task to completion and return its output."""
        await controller.prepare()
        await controller.start()
        end = await controller.wait()
        lines = await lines_of(controller)
        assert end.ok, (end, lines)
        return lines


async def lines_of(controller: DockerController) -> list[str]:
    return [line.data.decode() async for batch in controller.logs(LogOptions()) for line in batch]


@asynccontextmanager
async def node_on(
    engine: DockerEngine,
    state_dir: Path,
    ports: PortRange | None = None,
    *,
    finished: Container[str] = (),
    **context: Any,
) -> AsyncGenerator[Node]:
    async with TaskOwner("docker test") as owner:
        node_id = NodeId(SystemIds().new("node"))
        driver = DockerDriver()
        await driver.load(
            DriverContext(
                node_id=node_id,
                cluster_id=CLUSTER,
                hostname="node",
                addr="127.0.0.1",
                state_dir=state_dir,
                run_dir=state_dir,
                ports=ports,
                is_task_finished=lambda task: task in finished,
                docker_socket=engine.socket,
                clock=SystemClock(),
                log=Log("test"),
                tasks=owner,
                **context,
            )
        )
        async with aclosing(driver.fingerprint()) as fingerprints:
            first = await anext(fingerprints)
        assert first.healthy, first.reason
        try:
            yield Node(driver, node_id)
        finally:
            async for found in driver.recover():
                await driver.discard(found)
            await driver.unload()


async def prepare_and_start(controller: Controller) -> None:
    await controller.prepare()
    await controller.start()
