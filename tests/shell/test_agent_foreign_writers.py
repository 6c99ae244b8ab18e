"""Tests that a task with a pinned volume waits for a process on the host that writes to the volume."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType, TaskState
from tests.support.agents import make_spec, make_task, one_world, task_id
from tests.support.running import run_async
from tests.support.waiting import eventually

SPEC = make_spec(container=ContainerSpec(mounts=(Mount(type=MountType.VOLUME, source="data", target="/data"),)))


@pytest.mark.parametrize(("mode", "pinned", "waits"), [("a", "data", True), ("r", "data", False), ("a", "logs", False)])
def test_task_waits_for_host_process_when_it_writes_to_pinned_volume(
    tmp_path: Path, mode: str, pinned: str, *, waits: bool
) -> None:
    path = tmp_path / "worker" / "volumes" / "data" / "wal" / "1"
    path.parent.mkdir(parents=True)
    path.touch()

    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            dispatcher = world.dispatcher
            dispatcher.pinned_volumes = (pinned,)
            dispatcher.assign(make_task(), specs=(SPEC,))

            def is_waiting() -> bool:
                return any(f"process {other.pid} " in each.error for each in dispatcher.history.get(task_id(1), ()))

            for _ in range(2 if waits else 0):  # The second agent resumes the task before it has the assignment.
                dispatcher.history.clear()
                async with world.agent():
                    await eventually(is_waiting)
            async with world.agent():
                if waits:
                    other.kill()
                await dispatcher.saw(task_id(1), TaskState.RUNNING)

    with path.open(mode) as file:
        other = subprocess.Popen(["sleep", "1000"], stdin=file)
    try:
        run_async(scenario())
    finally:
        other.kill()
        other.wait()
