"""Tests GPUs and CDI devices without hardware.

The engine must receive the same requests as from the docker command, and a node must advertise the devices that its
engine discovered.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import ContainerSpec, GenericResource, TaskSpec
from swarmbus.kit.model.states import TaskState
from tests.support.fakes.scripted_dispatcher import make_spec, make_task, one_agent
from tests.support.fakes.scripted_engine import ScriptedEngine, scripted_engine
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

FOUND = [{"Source": "cdi", "ID": f"acme.com/gpu={name}"} for name in ("0", "1", "GPU-5f2a", "all")]


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[ScriptedEngine]:
    with scripted_engine(tmp_path, CDISpecDirs=["/etc/cdi"], DiscoveredDevices=FOUND) as engine:
        yield engine


def requests_of(engine: ScriptedEngine) -> list[dict[str, object]]:
    """Return the device requests of the last container, without empty fields."""
    requests = engine.created[-1]["HostConfig"].get("DeviceRequests") or []
    return [{name: value for name, value in request.items() if value} for request in requests]


async def prepare_task(engine: ScriptedEngine, directory: Path, task: Task, *devices: str) -> tuple[TaskState, str]:
    """Assign a task to an agent on the engine, wait until it is created or rejected, and return its state and error."""
    container = ContainerSpec(image="trainer:3", devices=devices)
    spec = make_spec(task=TaskSpec(driver="docker", driver_options={"network": "none"}, container=container))
    async with one_agent(directory, drivers=("docker",), docker_socket=engine.socket_path) as (_, dispatcher):
        dispatcher.assign(task, specs=(spec,))
        await eventually(lambda: dispatcher.state(task.id) >= TaskState.READY)
        return dispatcher.state(task.id), dispatcher.status(task.id).error


@pytest.mark.docker
@pytest.mark.parametrize(
    ("flags", "devices"),
    [
        (["--gpus", "all"], ["gpus=all"]),
        (["--gpus", "2"], ["gpus=2"]),
        (["--gpus", '"device=0,3"'], ["gpus=device:0", "gpus=device:3"]),
        (["--device", "acme.com/gpu=0", "--device", "acme.com/gpu=1"], ["acme.com/gpu=0", "acme.com/gpu=1"]),
    ],
)
def test_device_requests_match_docker_cli(
    engine: ScriptedEngine, tmp_path: Path, flags: list[str], devices: list[str]
) -> None:
    if shutil.which("docker") is None:
        pytest.skip("no docker command is installed to compare with")
    command = ["docker", f"--host=unix://{engine.socket_path}", "create", *flags, "trainer:3"]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=scaled(20))
    if "is not an absolute path" in done.stderr:
        pytest.skip("the installed docker command is too old to support CDI")
    assert done.returncode == 0, done.stderr
    expected = requests_of(engine)
    run_async(prepare_task(engine, tmp_path, make_task(desired=TaskState.READY), *devices))
    assert len(engine.created) == 2
    assert requests_of(engine) == expected != []


def test_node_advertises_devices_found_by_docker_and_task_gets_its_allocated_devices(
    engine: ScriptedEngine, tmp_path: Path
) -> None:
    async def offered() -> tuple[GenericResource, ...]:
        async with one_agent(tmp_path, drivers=("docker",), docker_socket=engine.socket_path) as (agent, _):
            await eventually(lambda: agent.describe_node().drivers == ("docker",))
            return agent.describe_node().resources.generic

    assert run_async(offered()) == (GenericResource(kind="acme.com/gpu", names=("0", "1")),)
    allocated = (
        GenericResource(kind="acme.com/gpu", names=("1",)),
        GenericResource(kind="acme.com/disk", names=("0",)),
    )
    task = msgspec.structs.replace(make_task(desired=TaskState.READY), generic=allocated)
    assert run_async(prepare_task(engine, tmp_path, task)) == (TaskState.READY, "")
    assert requests_of(engine) == [{"Driver": "cdi", "DeviceIDs": ["acme.com/gpu=1"]}]
    assert "SWARMBUS_RESOURCE_ACME_COM_GPU=1" in engine.created[-1]["Env"]


def test_discovered_devices_stay_advertised_while_engine_is_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        with scripted_engine(
            tmp_path, CDISpecDirs=["/etc/cdi"], DiscoveredDevices=FOUND, Labels=["disk=ssd"]
        ) as engine:
            async with one_agent(tmp_path, drivers=("docker",), docker_socket=engine.socket_path) as (agent, _):
                await eventually(lambda: agent.describe_node().drivers)
                before = agent.describe_node()
                engine.close()
                await eventually(lambda: not agent.describe_node().drivers)
                assert agent.describe_node() == msgspec.structs.replace(before, drivers=())
                assert before.engine.labels == {"disk": "ssd"}
                assert before.resources.generic

    run_async(scenario())


def test_cdi_device_request_is_rejected_with_device_name_when_engine_has_cdi_disabled(tmp_path: Path) -> None:
    with scripted_engine(tmp_path, CDISpecDirs=[]) as engine:
        state, error = run_async(prepare_task(engine, tmp_path, make_task(), "acme.com/gpu=0"))
        assert state is TaskState.REJECTED
        assert "container.devices (acme.com/gpu=0: the engine does not support CDI, or CDI is disabled)" in error
        assert not engine.created
