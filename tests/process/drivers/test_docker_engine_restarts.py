"""Tests what an agent reports when a real Docker engine without live restore is stopped and started."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import ContainerSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.node_conditions import NodeCondition, get_node_conditions
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_status_reason
from tests.support.components.docker_node import OFFLINE
from tests.support.fakes.scripted_dispatcher import (
    NODE,
    ScriptedDispatcher,
    last_description,
    make_spec,
    make_task,
    one_world,
    task_id,
)
from tests.support.running import run_async
from tests.support.third_party.docker_engine import IMAGE, DockerEngine, SwarmEngine, docker_engine, missing
from tests.support.waiting import eventually

pytestmark = pytest.mark.docker
EXITS_CLEANLY = "trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done"
WAIT_S = 30.0


@pytest.fixture
def engine() -> Iterator[DockerEngine]:
    if reason := missing():
        pytest.skip(reason)
    with docker_engine(SwarmEngine) as started:
        yield started


async def start_task(dispatcher: ScriptedDispatcher, engine: DockerEngine, number: int) -> str:
    """Run a task that exits with 0 on SIGTERM, and return its container's ID."""
    container = ContainerSpec(image=IMAGE, command=("/bin/sh", "-c", EXITS_CLEANLY))
    spec = make_spec(task=TaskSpec(driver="docker", driver_options=OFFLINE, container=container))
    await eventually(lambda: dispatcher.registrations)
    dispatcher.assign(make_task(number), specs=(spec,))
    container_id = (await dispatcher.saw(task_id(number), TaskState.RUNNING)).container_id
    await eventually(lambda: engine.cli("logs", container_id), WAIT_S)
    return container_id


async def wait_for_exit(dispatcher: ScriptedDispatcher, number: int) -> tuple[TaskState, ReasonCode]:
    await eventually(lambda: dispatcher.status(task_id(number)).state.terminal, WAIT_S)
    status = dispatcher.status(task_id(number))
    return status.state, get_status_reason(status).code


def is_engine_down(dispatcher: ScriptedDispatcher) -> bool:
    return NodeCondition.ENGINE_DOWN in get_node_conditions(Node(id=NODE, description=last_description(dispatcher)))


def test_stopped_engine_is_node_condition_and_fails_its_containers(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            dispatcher = world.dispatcher
            async with world.agent(drivers=("docker",), docker_socket=engine.socket):
                await start_task(dispatcher, engine, 1)
                await asyncio.to_thread(engine.shut_down)
                await eventually(lambda: is_engine_down(dispatcher), WAIT_S)
                assert await wait_for_exit(dispatcher, 1) == (TaskState.FAILED, ReasonCode.ENGINE_STOPPED)
            dispatcher.registrations.clear()
            async with world.agent(drivers=("docker",), docker_socket=engine.socket):
                await eventually(lambda: dispatcher.registrations)
                assert is_engine_down(dispatcher), "the condition must survive a restart of the agent"
                await asyncio.to_thread(engine.start)
                await eventually(lambda: not is_engine_down(dispatcher), WAIT_S)

    run_async(scenario(), timeout_s=120.0)


def test_engine_restart_differs_from_own_exit_when_agent_was_down(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            dispatcher = world.dispatcher
            async with world.agent(drivers=("docker",), docker_socket=engine.socket):
                await start_task(dispatcher, engine, 1)
            await asyncio.to_thread(engine.shut_down)
            await asyncio.to_thread(engine.start)
            async with world.agent(drivers=("docker",), docker_socket=engine.socket):
                assert await wait_for_exit(dispatcher, 1) == (TaskState.FAILED, ReasonCode.ENGINE_STOPPED)
                container_id = await start_task(dispatcher, engine, 2)
            await asyncio.to_thread(engine.cli, "stop", container_id)
            async with world.agent(drivers=("docker",), docker_socket=engine.socket):
                assert await wait_for_exit(dispatcher, 2) == (TaskState.COMPLETE, ReasonCode.NONE)

    run_async(scenario(), timeout_s=120.0)
