"""Tests two real processes of one slot that share a volume.

The second starts only after the first has exited, however long that takes, and even across an agent restart.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType, TaskState
from tests.support.components.taskd_cleanup import stop_all
from tests.support.fakes.scripted_dispatcher import make_spec, make_task, one_world, task_id
from tests.support.running import run_async
from tests.support.waiting import eventually

pytestmark = [pytest.mark.ci, pytest.mark.system]
ONE, TWO = task_id(1), task_id(2)
SLOW_WRITER_SCRIPT = (
    "trap 'touch /data/told' TERM; "
    "while [ ! -e /data/end-{{.Task.ID}} ]; do echo {{.Task.ID}} >>/data/writers; sleep 0.02; done"
)
"""A script that keeps writing after a stop signal, until the test lets it exit."""


@pytest.fixture
def state_dir(tmp_path: Path) -> Iterator[Path]:
    if reason := run_async(sandbox.unavailable_reason()):
        pytest.skip(f"this host doesn't support sandboxes: {reason}")
    (tmp_path / "run").mkdir(mode=0o700)
    yield tmp_path
    stop_all(tmp_path / "worker", tmp_path / "run" / "taskd.sock")


def test_replacement_task_writes_to_volume_only_after_old_task_exits(state_dir: Path) -> None:
    data = state_dir / "worker" / "volumes" / "slow"
    mount = Mount(type=MountType.VOLUME, source="slow", target="/data")
    container = ContainerSpec(
        command=("sh", "-c", SLOW_WRITER_SCRIPT), isolation="sandbox", mounts=(mount,), stop_grace_period_s=1000.0
    )
    spec = make_spec("process", container=container)
    first, second = make_task(1), replace(make_task(2), slot=1)

    def writers() -> list[str]:
        """Return the sequence of tasks that wrote."""
        return [name for name, _ in groupby((data / "writers").read_text().split())]

    async def scenario() -> None:
        async with one_world(state_dir) as world:
            dispatcher = world.dispatcher
            async with world.agent(drivers=("process",)):
                dispatcher.assign(first, specs=(spec,))
                await dispatcher.saw(ONE, TaskState.RUNNING)
                await eventually((data / "writers").exists)
                dispatcher.assign(replace(first, desired_state=TaskState.SHUTDOWN), second)
                await eventually((data / "told").exists)
                await eventually(lambda: ONE in dispatcher.history.get(TWO, [first.status])[-1].error)
                status = dispatcher.status(TWO)
                assert status.error == f"blocked until task {ONE} has exited, because it still writes to volume slow"
                assert status.state is TaskState.STARTING, "the successor must wait in the STARTING state"
            dispatcher.history.clear()
            async with world.agent(drivers=("process",)):
                await eventually(lambda: ONE in dispatcher.history.get(TWO, [first.status])[-1].error)
                assert writers() == [ONE]
                (data / f"end-{ONE}").touch()
                await dispatcher.saw(ONE, TaskState.SHUTDOWN)
                running = await dispatcher.saw(TWO, TaskState.RUNNING)
                assert not running.error
                await eventually(lambda: writers() == [ONE, TWO])

    run_async(scenario())
