"""Tests what the agent ensures before it lets a driver start a task, remove one, or free disk space."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from swarmbus.agent.core.cleanup import Retention
from swarmbus.agent.core.firewall_rules import TaskEndpoint
from swarmbus.agent.drivers.api import Exit, Failed, Temporary
from swarmbus.agent.drivers.fake import FakeController, FakeDriver
from swarmbus.kit.messages.needed_images import ImageInstructions, NeededImageList
from swarmbus.kit.model.specs import ContainerSpec, EndpointSpec, PortConfig
from swarmbus.kit.model.states import Protocol, TaskState
from swarmbus.kit.model.workloads.leases import LEASE_LABEL
from swarmbus.kit.runtime.host.system_commands import can_run_nft
from tests.shell.images.test_image_cleanup import YEAR_S, Node
from tests.shell.images.test_stack_images import age
from tests.shell.networks.test_firewall_failures import NFT
from tests.shell.volumes.test_agent_local_volumes import SPEC, in_virtual_time
from tests.support.fakes.scripted_dispatcher import World, make_spec, make_task, one_world, task_id
from tests.support.running import run_async
from tests.support.waiting import eventually

ONE, TWO = task_id(1), task_id(2)


class Controller(FakeController):
    driver: Driver

    async def wait(self) -> Exit:
        if self.driver.loses_tasks and self._running():
            raise Failed("cannot watch the task")
        return await super().wait()

    async def list_endpoints(self) -> tuple[TaskEndpoint, ...]:
        if not self.driver.responds:
            raise Temporary("the engine is not responding")
        return (TaskEndpoint(protocol=Protocol.TCP, port=20_001),)


class Driver(FakeDriver):
    responds, loses_tasks = True, False

    async def load(self, context) -> None:
        self.context, self.cleanups, self.may_discard = context, list[Retention](), asyncio.Event()
        await super().load(context)

    async def controller(self, bundle, handle=None) -> Controller:
        controller = Controller(self._open(), bundle, self._volumes_dir)
        controller.driver = self
        return controller

    async def discard(self, orphan) -> None:
        await self.may_discard.wait()
        await super().discard(orphan)

    async def measure_storage(self, retention: Retention) -> tuple[()]:
        return ()

    async def free_storage(self, retention: Retention) -> None:
        self.cleanups.append(retention)


def test_driver_receives_images_to_retain_and_registries_to_check(tmp_path: Path) -> None:
    node, driver = Node(tmp_path / "worker"), Driver()
    image, listed = node.add("web"), NeededImageList(rollback=("old",), stacks=("shop",))

    async def scenario() -> None:
        async with one_world(tmp_path) as world, world.agent(driver):
            dispatcher, context = world.dispatcher, driver.context
            dispatcher.needed_images, dispatcher.checks_registry = ImageInstructions(list_id="1", needed=listed), True
            await eventually(lambda: dispatcher.beats)
            dispatcher.assign(make_task(), specs=(make_spec(container=ContainerSpec(image=image)),))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            assert context.checks_task_registry(ONE)
            assert context.checks_task_registry(TWO), "a task without an assignment must be checked too"
            assert not context.is_task_finished(ONE)
            age(node.store, YEAR_S)
            await context.free_space()
            assert (driver.cleanups[-1].unpacked, driver.cleanups[-1].stacks) == ({image, "old"}, {"shop"})
            assert len(node.store.list_digests()) == 3

            dispatcher.needed_images = ImageInstructions(list_id="2", needed=NeededImageList(current=(image,)))
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            await dispatcher.saw(ONE, TaskState.SHUTDOWN)
            driver.cleanups.clear()
            await context.free_space()
            assert {each.current for each in driver.cleanups} == {frozenset({image})}

    run_async(scenario())


def test_task_waits_for_unrecorded_task_that_may_use_its_volume(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        dispatcher = world.dispatcher
        async with world.agent():
            dispatcher.assign(make_task(), specs=(SPEC,))
            await dispatcher.saw(ONE, TaskState.RUNNING)
        for path in tmp_path.glob("worker/tasks.db*"):
            path.unlink()
        dispatcher.assign(make_task(2), removed=(ONE,))
        async with world.agent(driver := Driver()):
            await eventually(lambda: any(ONE in each.error for each in dispatcher.history.get(TWO, ())))
            driver.may_discard.set()
            await dispatcher.saw(TWO, TaskState.RUNNING)

    in_virtual_time(tmp_path, scenario)


@pytest.mark.parametrize("container", [SPEC.task.container, ContainerSpec(labels={LEASE_LABEL: "5s"})])
def test_task_with_volume_or_lease_is_stopped_before_it_is_reported_failed(tmp_path: Path, container) -> None:
    async def scenario(world: World) -> None:
        async with world.agent(driver := Driver()):
            driver.loses_tasks = True
            world.dispatcher.assign(make_task(), specs=(make_spec(container=container),))
            await world.dispatcher.saw(ONE, TaskState.FAILED)
            assert [each.running async for each in driver.recover()] == [False]

    in_virtual_time(tmp_path, scenario)


@pytest.mark.system
def test_task_starts_only_with_firewall_rules_that_outlive_agent(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "nft").write_text(NFT)
    (tmp_path / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    if not can_run_nft():
        pytest.skip("needs root")
    spec, driver = make_spec(endpoint=EndpointSpec(ports=(PortConfig(target_port=80),))), Driver()

    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            async with world.agent(driver, use_firewall=True):
                (tmp_path / "broken").touch()
                world.dispatcher.assign(make_task(), specs=(spec,))
                await eventually(lambda: any("firewall" in x.error for x in world.dispatcher.history.get(ONE, ())))
                (tmp_path / "broken").unlink()
                await world.dispatcher.saw(ONE, TaskState.RUNNING)
            (tmp_path / "scripts").write_text("")
            driver.responds = False
            async with world.agent(driver, use_firewall=True):
                await eventually(lambda: "20001" in (tmp_path / "scripts").read_text())

    run_async(scenario())
