"""Disturbs a release while the leader watches its tasks. A version that crashes must still be rolled back."""

from __future__ import annotations

import asyncio
import random

import pytest
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import (
    PlanAction,
    ReleasePlan,
    ReleaseState,
    ReleaseStatus,
    ReleaseStep,
    decode_releases,
)
from swarmbus.kit.model.specs import Annotations, Replicated
from swarmbus.kit.model.stacks import STACK_LABEL
from tests.sim.run import play
from tests.sim.scaling_workload import draw_http_service
from tests.sim.stack_releases import StackReleaser
from tests.sim.workload import Workload
from tests.sim.world import World

RUN_S, WATCH_S = 5, 6.0
CRASHING = {"run_for": str(RUN_S), "exit_code": "1"}


async def start_release(client: Client, releaser: StackReleaser, options: dict) -> Service:
    """Run a service on the worker, and start a release that gives it these driver options."""
    old = draw_http_service(random.Random(1), "shop_web", 8001)
    old = replace(
        old,
        annotations=Annotations(name="shop_web", labels={STACK_LABEL: "shop"}),
        mode=Replicated(replicas=1),
        task=replace(
            old.task, driver_options={}, placement=replace(old.task.placement, constraints=("node.role==worker",))
        ),
    )
    new = replace(old, task=replace(old.task, driver_options=options))
    service = await client.services.create(old)
    await releaser.create_users(client)
    await client.services.wait(service.id)
    step = ReleaseStep(verb=PlanAction.UPDATE, name="shop_web", service_id=service.id, old=old, spec=new)
    with releaser.as_new_user():
        await client.releases.start(
            ReleasePlan(stack="shop", steps=(step,), rolls_back=True, watch_s=WATCH_S, check_path="")
        )
    return service


async def wait_for_release(world: World, releaser: StackReleaser) -> ReleaseStatus:
    async with asyncio.timeout(60):
        while releaser.list_active():  # noqa: ASYNC110 - polling is free in virtual time
            await asyncio.sleep(0.5)
    return decode_releases(world.reference.state.resources.values())[-1].status


@pytest.mark.parametrize("disturbance", ["restart tasks", "scale", "restart leader", "kill gateway"])
def test_crashing_release_is_rolled_back_when_watch_is_disturbed(disturbance: str) -> None:
    async def story(world: World) -> None:
        await world.boot()
        leader, releaser = world.managers[0], StackReleaser(world, "shop")
        async with Workload(world, users=0).client(leader) as client:
            service = await start_release(client, releaser, CRASHING)
            await asyncio.sleep(RUN_S - 1.5)
            if disturbance == "restart tasks":
                await client.services.update(
                    service.id, lambda spec: replace(spec, task=replace(spec.task, force_update=1))
                )
            elif disturbance == "scale":
                await client.services.scale(service.id, 2)
        if disturbance == "kill gateway":
            leader.kill("gateway")
        elif disturbance == "restart leader":  # The worker reconnects only after the watch period.
            world.workers[0].halt()
            leader.kill("dispatcher")
            await asyncio.sleep(WATCH_S)
            world.workers[0].resume()
        status = await wait_for_release(world, releaser)
        assert status.state is ReleaseState.ROLLED_BACK, status
        assert not world.reference.state.services[service.id].spec.task.driver_options

    result = play(1, story=story, make_world=lambda *arguments: World(*arguments, (), managers=1, workers=1))
    assert result.failure is None, result.why


@pytest.mark.parametrize("clock_step_s", [300.0, -300.0])
@pytest.mark.parametrize("crashes", [True, False])
def test_watch_keeps_its_length_after_host_clock_is_set(clock_step_s: float, crashes: bool) -> None:
    async def story(world: World) -> None:
        await world.boot()
        leader, releaser = world.managers[0], StackReleaser(world, "shop")
        leader.clock.wall_offset += clock_step_s
        async with Workload(world, users=0).client(leader) as client:
            await start_release(client, releaser, CRASHING if crashes else {"run_for": "1000"})
        status = await wait_for_release(world, releaser)
        assert status.state is (ReleaseState.ROLLED_BACK if crashes else ReleaseState.SUCCEEDED), status

    result = play(1, story=story, make_world=lambda *arguments: World(*arguments, (), managers=1, workers=1))
    assert result.failure is None, result.why
