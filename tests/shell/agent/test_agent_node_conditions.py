"""Tests how the agent reports a full disk, an engine that is down at startup, and tasks that a reboot stopped."""

from __future__ import annotations

import shutil
from pathlib import Path

from swarmbus.agent.shell.disk_usage import DiskUsageMonitor
from swarmbus.agent.shell.host_records import HostRecords
from swarmbus.kit.messages.session import DiskUsage
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import EngineDescription, Node
from swarmbus.kit.model.specs import ContainerSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.node_conditions import NodeCondition, get_node_conditions
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_status_reason
from tests.support.fakes.scripted_dispatcher import make_spec, make_task, one_agent, one_world, task_id
from tests.support.running import run_async
from tests.support.waiting import eventually


def test_full_disk_clears_only_well_above_threshold() -> None:
    monitor, seen = DiskUsageMonitor(tuple), []
    for free_bytes in 25, 19, 21, 29, 31, 25:
        monitor.record((DiskUsage(path="/", size_bytes=1000, free_bytes=free_bytes),))
        seen.append(bool(monitor.full_paths))
    assert seen == [False, True, True, True, False, False]


def test_missing_engine_is_condition_only_if_used_before_and_not_blocked(tmp_path: Path) -> None:
    async def is_engine_down(*drivers: str) -> bool:
        async with one_agent(tmp_path, drivers=drivers, docker_socket=str(tmp_path / "none.sock")) as (app, _):
            node = Node(id=NodeId("n1"), description=app.describe_node())
            return NodeCondition.ENGINE_DOWN in get_node_conditions(node)

    async def scenario() -> None:
        assert not await is_engine_down("docker", "fake")
        HostRecords(tmp_path / "worker").record_engine(EngineDescription(name="docker"))
        assert await is_engine_down("docker", "fake")
        assert not await is_engine_down("fake")
        assert not await is_engine_down("docker", "fake")

    run_async(scenario())


def test_unstarted_container_shuts_down_while_engine_is_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        socket = str(tmp_path / "none.sock")
        async with one_agent(tmp_path, drivers=("docker",), docker_socket=socket) as (_, dispatcher):
            spec = make_spec(task=TaskSpec(driver="docker", container=ContainerSpec(image="web")))
            await eventually(lambda: dispatcher.registrations)
            dispatcher.assign(make_task(), specs=(spec,))
            await dispatcher.saw(task_id(1), TaskState.PREPARING)
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            await dispatcher.saw(task_id(1), TaskState.SHUTDOWN)

    run_async(scenario())


def test_task_is_reported_as_stopped_by_reboot_when_boot_id_changed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            async with world.agent():
                await eventually(lambda: world.dispatcher.registrations)
                world.dispatcher.assign(make_task(), specs=(make_spec(),))
                await world.dispatcher.saw(task_id(1), TaskState.RUNNING)
            shutil.rmtree(tmp_path / "worker" / "fake")
            (tmp_path / "worker" / "boot-id").write_text('"another boot"')
            async with world.agent():
                failed = await world.dispatcher.saw(task_id(1), TaskState.FAILED)
                assert get_status_reason(failed).code is ReasonCode.HOST_RESTARTED

    run_async(scenario())
