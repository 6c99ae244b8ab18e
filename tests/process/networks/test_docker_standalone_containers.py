"""Tests how the docker driver manages a standalone container's network attachment, against a real engine."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.agent.drivers.api import Controller
from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.networking.engine_names import NODE_LABEL, STANDALONE_LABEL, to_engine_network_name
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.specs import Annotations, DriverConfig, IpamConfig, NetworkSpec
from swarmbus.kit.model.workloads.standalone_containers import STANDALONE_OPTION
from tests.support.components.docker_node import Node, node_on
from tests.support.fakes.scripted_dispatcher import task_id
from tests.support.running import run_async
from tests.support.third_party.docker_engine import IMAGE, DockerEngine, docker_engine, missing

pytestmark = pytest.mark.docker
ADDRESS = "10.214.7.20"
BACK = Network(
    id=NetworkId("back"),
    spec=NetworkSpec(annotations=Annotations(name="back"), driver=DriverConfig(name="bridge"), attachable=True),
    ipam=(IpamConfig(subnet="10.214.7.0/24", gateway="10.214.7.1"),),
)
ENGINE_NETWORK = to_engine_network_name("back")


@pytest.fixture(scope="module")
def engine() -> Iterator[DockerEngine]:
    if reason := missing():
        pytest.skip(f"no Docker engine: {reason}")
    with docker_engine() as running:
        yield running


def create_container(engine: DockerEngine, node: Node, name: str) -> None:
    """Create the container as the cluster's Docker API socket would."""
    labels = (f"{STANDALONE_LABEL}={task_id(1)}", f"{NODE_LABEL}={node.node_id}")
    args = [arg for label in labels for arg in ("--label", label)]
    engine.cli("create", "--name", name, "--network", ENGINE_NETWORK, "--ip", ADDRESS, *args, IMAGE)


def networks_of(engine: DockerEngine, name: str) -> str:
    return engine.cli("inspect", "-f", "{{range $k, $v := .NetworkSettings.Networks}}{{$k}} {{end}}", name)


async def prepare_placeholder(node: Node) -> Controller:
    """Prepare the placeholder task of a standalone container that doesn't exist yet."""
    controller = await node.task("", options={STANDALONE_OPTION: "box"}, networks=(BACK,), addresses=(ADDRESS,))
    await controller.prepare()
    return controller


def test_network_attachment_task_runs_until_standalone_container_is_removed(
    engine: DockerEngine, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            placeholder = await prepare_placeholder(node)
            start = asyncio.ensure_future(placeholder.start())
            await node.driver._require_engine().remove_unused_networks([ENGINE_NETWORK])
            create_container(engine, node, "box")
            assert not start.done(), "the task must wait until the container is created"
            engine.cli("start", "box")
            await start
            assert (await placeholder.inspect()).address == ADDRESS
            end = asyncio.ensure_future(placeholder.wait())
            engine.cli("kill", "box")
            await node.driver._require_engine().remove_unused_networks([ENGINE_NETWORK])
            engine.cli("start", "box")
            assert not end.done(), "the task must continue whether or not the container is running"
            engine.cli("rm", "-f", "box")
            assert (await end).ok
            await placeholder.remove()
            assert ENGINE_NETWORK not in engine.cli("network", "ls")

    run_async(scenario(), timeout_s=60)


def test_network_attachment_task_completes_when_container_is_already_removed(
    engine: DockerEngine, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            placeholder = await prepare_placeholder(node)
            create_container(engine, node, "brief")
            engine.cli("rm", "-f", "brief")
            await placeholder.start()
            assert (await placeholder.wait()).ok
            await placeholder.remove()

    run_async(scenario(), timeout_s=60)


@pytest.mark.parametrize("is_known", [True, False])
def test_removing_attachment_task_disconnects_standalone_container_but_keeps_it_running(
    engine: DockerEngine, tmp_path: Path, *, is_known: bool
) -> None:
    """The container's address may be allocated to another task next."""

    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            placeholder = await prepare_placeholder(node)
            create_container(engine, node, "box")
            engine.cli("start", "box")
            await placeholder.start()
            if is_known:
                await placeholder.remove()
            else:
                (orphan,) = [each async for each in node.driver.recover()]
                assert (orphan.task_id, orphan.running) == (task_id(1), False)
                node.driver._require_engine().reserved_networks.clear()  # as after an agent restart
                await node.driver.discard(orphan)
            assert ENGINE_NETWORK not in networks_of(engine, "box")
            assert engine.cli("inspect", "-f", "{{.State.Running}}", "box") == "true"
            assert ENGINE_NETWORK not in engine.cli("network", "ls")
            engine.cli("rm", "-f", "box")

    run_async(scenario(), timeout_s=60)
