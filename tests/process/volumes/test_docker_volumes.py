"""Tests which named volumes of a real Docker engine are reported to the leader, and their removal at its request."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.messages.session import SessionMessage
from swarmbus.kit.model.ids import SessionId
from swarmbus.kit.model.specs import ContainerSpec, Mount, TaskSpec
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from tests.support.fakes.scripted_dispatcher import ScriptedDispatcher, make_spec, make_task, one_agent, task_id
from tests.support.running import run_async
from tests.support.third_party.docker_engine import IMAGE, DockerEngine, docker_engine, missing
from tests.support.waiting import eventually

pytestmark = [pytest.mark.ci, pytest.mark.docker]


@pytest.fixture(scope="module")
def engine() -> Iterator[DockerEngine]:
    if reason := missing():
        pytest.skip(f"no Docker engine: {reason}")
    with docker_engine() as running:
        yield running


def engine_volume_names(volumes: tuple[HeldVolume, ...]) -> list[str]:
    return [held.name for held in volumes if held.engine == "docker"]


def test_agent_reports_named_docker_volumes_and_can_remove_one_used_by_exited_container(
    engine: DockerEngine, tmp_path: Path
) -> None:
    engine.cli("volume", "create", "--opt", "type=tmpfs", "--opt", "device=tmpfs", "in-memory")
    engine.cli("volume", "create", "by-hand")
    mounts = (
        Mount(type=MountType.VOLUME, source="data", target="/data"),
        Mount(type=MountType.VOLUME, target="/unnamed"),
    )
    container = ContainerSpec(image=IMAGE, command=("sleep", "1000000"), stop_signal="SIGKILL", mounts=mounts)
    spec = make_spec(task=TaskSpec(driver="docker", driver_options={"network": "none"}, container=container))

    async def wait_for_report(dispatcher: ScriptedDispatcher, *names: str) -> HeldVolume:
        await eventually(lambda: dispatcher.held and engine_volume_names(dispatcher.held[-1].volumes) == [*names])
        return next(held for held in dispatcher.held[-1].volumes if held.engine == "docker" and held.name == names[-1])

    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=("docker",), docker_socket=engine.socket) as (_, dispatcher):
            await wait_for_report(dispatcher, "by-hand")
            assert dispatcher.held[-1].engines == ("", "docker")
            dispatcher.assign(make_task(), specs=(spec,))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            data = await wait_for_report(dispatcher, "by-hand", "data")
            assert data.made_at > 1e9
            assert len(engine.cli("volume", "ls", "--quiet").split()) == 4
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            await dispatcher.saw(task_id(1), TaskState.SHUTDOWN)
            dispatcher.send_session_message(SessionMessage(session_id=SessionId(""), doomed_volumes=(data,)))
            await eventually(lambda: any(engine_volume_names(report.removed) == ["data"] for report in dispatcher.held))
            assert "data" not in engine.cli("volume", "ls", "--quiet").split()
            dispatcher.assign(removed=(task_id(1),))
            engine.cli("volume", "rm", "by-hand", "in-memory")
            await eventually(
                lambda: any(engine_volume_names(report.removed) == ["by-hand"] for report in dispatcher.held)
            )

    run_async(scenario())
