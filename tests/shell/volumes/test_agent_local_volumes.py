"""Tests how an agent reports its node's local volumes, and removes those that the leader discards."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path

import pytest

from swarmbus.agent.shell.directory_jobs import DirectoryUsage, measure_disk_usage, remove_tree_incrementally
from swarmbus.kit.messages.session import ReportVolumes, SessionMessage
from swarmbus.kit.model.ids import SessionId
from swarmbus.kit.model.specs import ContainerSpec, Mount, TaskSpec, VolumeCopy
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.storage.local_volumes import BACKGROUND_COPY_LABEL, HeldVolume
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL
from tests.sim.loop import VirtualClock, VirtualLoop, run_virtual
from tests.support.fakes.scripted_dispatcher import (
    ScriptedDispatcher,
    World,
    describe_tasks,
    make_spec,
    make_task,
    one_world,
    task_id,
)
from tests.support.oracles.file_trees import scratch_directory, unprivileged
from tests.support.waiting import eventually

SPEC = make_spec(container=ContainerSpec(mounts=(Mount(type=MountType.VOLUME, source="data", target="/data"),)))


def names(volumes: tuple[HeldVolume, ...]) -> list[str]:
    return [held.name for held in volumes]


def newest(dispatcher: ScriptedDispatcher) -> ReportVolumes:
    return dispatcher.held[-1]


async def wait_for_report(dispatcher: ScriptedDispatcher, *volumes: str, removed: tuple[str, ...] = ()) -> None:
    """Wait until the leader has received a report with these present and removed volumes."""
    await eventually(
        lambda: any(
            names(report.volumes) == [*volumes] and names(report.removed) == [*removed] for report in dispatcher.held
        )
    )


def in_virtual_time(state_dir: Path, scenario: Callable[[World], Coroutine[None, None, None]]) -> None:
    async def run(loop: VirtualLoop) -> None:
        async with one_world(state_dir) as world:
            world.clock = VirtualClock(loop)
            await scenario(world)

    run_virtual(run)


def test_volumes_are_reported_before_task_statuses(tmp_path: Path) -> None:
    (tmp_path / "worker" / "volumes" / "old").mkdir(parents=True)

    async def scenario(world: World) -> None:
        dispatcher = world.dispatcher
        dispatcher.assign(make_task(), specs=(SPEC,))
        dispatcher.hold_volumes.clear()
        async with world.agent() as app:
            await eventually(lambda: describe_tasks(app) and describe_tasks(app)[0]["state"] == "RUNNING")
            await asyncio.sleep(1)
            assert not dispatcher.batches
            dispatcher.hold_volumes.set()
            await eventually(lambda: dispatcher.held)
            first = newest(dispatcher)
            assert (names(first.volumes), first.engines, first.removed) == (["old"], ("",), ())
            assert first.volumes[0].made_at > 0
            await wait_for_report(dispatcher, "data", "old")
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            report_count = len(dispatcher.held)
            await asyncio.sleep(100)
            assert len(dispatcher.held) == report_count, "nothing may have changed"

    in_virtual_time(tmp_path, scenario)


def test_agent_reports_deleted_volume_as_removed_but_not_temporarily_missing_volume(tmp_path: Path) -> None:
    volumes = tmp_path / "worker" / "volumes"
    for name in ("one", "two", "three"):
        (volumes / name).mkdir(parents=True)

    async def scenario(world: World) -> None:
        async with world.agent():
            await wait_for_report(world.dispatcher, "one", "three", "two")
            (volumes / "one").rmdir()
            await wait_for_report(world.dispatcher, "three", "two", removed=("one",))
        before = newest(world.dispatcher).volumes
        (volumes / "two").rename(tmp_path / "two")
        world.dispatcher.held.clear()
        async with world.agent():
            await wait_for_report(world.dispatcher, "three")
            (tmp_path / "two").rename(volumes / "two")
            await wait_for_report(world.dispatcher, "three", "two")
            assert newest(world.dispatcher).volumes == before, "the volume's creation time must be unchanged"

    in_virtual_time(tmp_path, scenario)


def discard(dispatcher: ScriptedDispatcher, *volumes: HeldVolume) -> None:
    dispatcher.send_session_message(SessionMessage(session_id=SessionId(""), doomed_volumes=volumes))


def test_agent_removes_volume_on_request_unless_task_uses_it(tmp_path: Path) -> None:
    volumes = tmp_path / "worker" / "volumes"

    async def scenario(world: World) -> None:
        dispatcher = world.dispatcher
        async with world.agent():
            dispatcher.assign(make_task(), specs=(SPEC,))
            await wait_for_report(dispatcher, "data")
            (volumes / "data" / "file").write_text("content")
            held = newest(dispatcher).volumes[0]
            for others in (held, HeldVolume(name="../../worker", made_at=1.0), HeldVolume(name="data", made_at=1.0)):
                report_count = len(dispatcher.held)
                discard(dispatcher, others)
                await eventually(lambda report_count=report_count: len(dispatcher.held) > report_count)  # type: ignore[misc]
                assert names(newest(dispatcher).volumes) == ["data"], "the volume must still be reported to the leader"
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            await dispatcher.saw(task_id(1), TaskState.SHUTDOWN)
            discard(dispatcher, held)
            await wait_for_report(dispatcher, removed=("data",))
            assert not (volumes / "data").exists()
            await eventually(lambda: not list((volumes / ".removed").iterdir()))
            discard(dispatcher, held)
            await eventually(lambda: sum(names(each.removed) == ["data"] for each in dispatcher.held) == 2)

    in_virtual_time(tmp_path, scenario)


@pytest.mark.parametrize("labels", [{}, {BACKGROUND_COPY_LABEL: "yes"}])
def test_backup_blocks_removal_of_its_volume_or_stops_before_it(tmp_path: Path, labels: dict[str, str]) -> None:
    (volume := tmp_path / "worker/volumes/data").mkdir(parents=True)
    backup = TaskSpec(driver="fake", container=ContainerSpec(labels=labels), copies=VolumeCopy(name="data"))

    async def scenario(world: World) -> None:
        async with world.agent():
            world.dispatcher.assign(make_task(), specs=(make_spec(task=backup),))
            await world.dispatcher.saw(task_id(1), TaskState.RUNNING)
            discard(world.dispatcher, *newest(world.dispatcher).volumes)
            await asyncio.sleep(10)
            assert world.dispatcher.state(task_id(1)).terminal == bool(labels) != volume.exists()

    in_virtual_time(tmp_path, scenario)


def test_removing_symlinked_volume_keeps_its_target(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere" / "file").write_text("content")
    (tmp_path / "worker" / "volumes").mkdir(parents=True)
    (tmp_path / "worker" / "volumes" / "data").symlink_to(tmp_path / "elsewhere")

    async def scenario(world: World) -> None:
        async with world.agent():
            await wait_for_report(world.dispatcher, "data")
            discard(world.dispatcher, newest(world.dispatcher).volumes[0])
            await wait_for_report(world.dispatcher, removed=("data",))
            assert (tmp_path / "elsewhere" / "file").exists()

    in_virtual_time(tmp_path, scenario)


def test_agent_reports_new_volume_immediately_and_adds_its_size_once_measured(tmp_path: Path) -> None:
    volume = tmp_path / "worker" / "volumes" / "data"
    volume.mkdir(parents=True)
    (volume / "file").write_bytes(random.Random(1).randbytes(3 << 20))

    async def scenario(world: World) -> None:
        async with world.agent():
            await wait_for_report(world.dispatcher, "data")
            assert newest(world.dispatcher).volumes[0].size_bytes == 0
            await eventually(lambda: newest(world.dispatcher).volumes[0].size_bytes >= 3 << 20, 1000.0)
            assert newest(world.dispatcher).volumes[0].written_at == pytest.approx((volume / "file").stat().st_mtime)

    in_virtual_time(tmp_path, scenario)


@pytest.fixture
def deep(tmp_path: Path) -> Iterator[Path]:
    """Provide a directory for trees that Python itself can't remove."""
    yield tmp_path
    subprocess.run(["rm", "-rf", str(tmp_path / "top")], check=True)


def test_non_root_volume_cleanup_removes_directory_without_execute_permission() -> None:
    with scratch_directory() as scratch, unprivileged():
        (scratch / "top" / "listed" / "inner").mkdir(parents=True)
        (scratch / "top" / "listed").chmod(0o600)
        list(remove_tree_incrementally(scratch / "top"))
        assert not (scratch / "top").exists()


def test_directory_of_any_depth_and_permissions_is_measured_and_removed(deep: Path) -> None:
    top, outside = deep / "top", deep / "outside"
    for folder in (top, outside):
        folder.mkdir()
        (folder / "file").write_bytes(bytes(1 << 20))
    (top / "link").symlink_to(outside)
    (top / "1").mkdir()
    (top / "closed" / "inner" / "most").mkdir(parents=True)
    for closed in (top / "closed" / "inner", top / "closed"):
        closed.chmod(0)
    folder = os.open(top, os.O_RDONLY)
    for _ in range(1500):
        os.mkdir("deep", dir_fd=folder)
        deeper = os.open("deep", os.O_RDONLY, dir_fd=folder)
        os.close(folder)
        folder = deeper
    os.close(folder)
    extent = DirectoryUsage()
    steps = sum(1 for _ in measure_disk_usage(top, extent))
    assert steps > 100
    assert 1 << 20 <= extent.size_bytes < 2 << 20, "symbolic links must not be followed"
    assert sum(1 for _ in remove_tree_incrementally(top)) > 1500
    assert not top.exists()
    assert (outside / "file").exists()


@pytest.mark.parametrize("labels", [{}, {ONE_OFF_LABEL: "web"}])
def test_backup_hook_runs_in_task_that_mounts_volume_but_never_in_one_off_task(
    tmp_path: Path, labels: dict[str, str]
) -> None:
    async def scenario(world: World) -> None:
        world.dispatcher.assign(make_task(), specs=(make_spec(container=SPEC.task.container, labels=labels),))
        async with world.agent() as app:
            await world.dispatcher.saw(task_id(1), TaskState.RUNNING)
            assert (await app.tasks.find_volume_user(VolumeCopy(name="data")) is None) == bool(labels)

    in_virtual_time(tmp_path, scenario)
