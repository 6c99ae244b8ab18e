"""When an agent's disk fills up and recovers, nothing is lost, no unsaved status is reported, and no task fails."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.kit.model.states import TaskState
from tests.support.components.taskd_cleanup import stop_all
from tests.support.fakes.scripted_dispatcher import describe_tasks, make_spec, make_task, one_world, task_id
from tests.support.hosts.small_disk import SmallDisk, is_possible
from tests.support.running import run_async
from tests.support.waiting import eventually

pytestmark = [pytest.mark.ci, pytest.mark.skipif(not is_possible(), reason="mounting a small disk needs root")]
DISK_BYTES = 4 << 20


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    """Provide a state directory on a 4 MiB disk."""
    state_dir = tmp_path / "small"
    with SmallDisk(state_dir, DISK_BYTES) as disk:
        (state_dir / "run").mkdir(mode=0o700)
        try:
            yield disk
        finally:
            stop_all(state_dir / "worker", state_dir / "run" / "taskd.sock")


def test_full_agent_disk_delays_task_status_reports_but_loses_none(disk: SmallDisk) -> None:
    directory = disk.directory

    async def scenario() -> None:
        spec = make_spec("process", container=ContainerSpec(command=("/bin/sh", "-c", "sleep 1000000")))
        async with one_world(directory) as world, world.agent(drivers=("process",)) as app:
            dispatcher = world.dispatcher
            dispatcher.assign(make_task(1), make_task(2), specs=(spec,))
            for number in (1, 2):
                await dispatcher.saw(task_id(number), TaskState.RUNNING)
            disk.fill()
            dispatcher.assign(make_task(3))
            # Stopping a task frees a few blocks, so the new task must meet the full disk before that.
            await eventually(lambda: any(each["error"] for each in describe_tasks(app)))
            assert describe_tasks(app)[2]["state"] == "PREPARING"
            dispatcher.assign(make_task(1, desired=TaskState.SHUTDOWN))
            dispatcher.assign(removed=(task_id(2),))
            reports = len(dispatcher.batches)
            beats = dispatcher.beats
            dispatcher.drop_session()
            await eventually(lambda: dispatcher.beats > beats and len(dispatcher.registrations) == 2)
            reported = {update.task_id for batch in dispatcher.batches[reports:] for update in batch.updates}
            assert dispatcher.state(task_id(1)) is TaskState.RUNNING, (
                f"a status was reported before it was stored: {reported}"
            )
            disk.spare()
            await dispatcher.saw(task_id(1), TaskState.SHUTDOWN)
            await dispatcher.saw(task_id(3), TaskState.RUNNING)
            await eventually(lambda: not (directory / "worker" / "tasks" / task_id(2)).exists())
        async with world.agent(drivers=("process",)) as app:
            await eventually(lambda: [each["task"] for each in describe_tasks(app)] == [task_id(1), task_id(3)])
            assert [each["state"] for each in describe_tasks(app)] == ["SHUTDOWN", "RUNNING"]

    run_async(scenario(), timeout_s=50.0)
