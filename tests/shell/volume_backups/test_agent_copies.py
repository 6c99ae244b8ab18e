"""The agent's steps before and after a backup task."""

from __future__ import annotations

import asyncio
import os
import time
import tracemalloc
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.agent.drivers.api import DriverError, Exit, Failed, TaskGone, Temporary
from swarmbus.agent.drivers.fake import FakeConversation
from swarmbus.agent.shell.volume_copy_tasks import VolumeCopyContext, VolumeCopyController
from swarmbus.agent.shell.volume_gate import VolumeGate
from swarmbus.kit.model.specs import ContainerSpec, VolumeCopy
from swarmbus.kit.model.states import TaskState
from tests.shell.volumes.test_agent_missing_volumes import DATA, track
from tests.sim.loop import run_virtual
from tests.support.components.process_tasks import bundle_of
from tests.support.oracles.file_trees import scratch_directory, unprivileged
from tests.support.waiting import scaled


def test_offline_backup_reads_volume_in_place_when_parent_directory_is_read_only() -> None:
    with scratch_directory() as scratch, unprivileged():
        volume = Path(scratch, "mnt", "disk")
        volume.mkdir(parents=True)
        volume.parent.chmod(0o555)
        inner, bundle = AsyncMock(**{"inspect.side_effect": TaskGone("not started")}), Mock(id="task")
        copies = Mock(
            volume_path=AsyncMock(return_value=volume), **{"foreign_writers.find": AsyncMock(return_value=None)}
        )
        try:
            asyncio.run(
                VolumeCopyController(
                    inner, bundle, VolumeCopy(name="data", stop=True), copies, is_background=False
                ).start()
            )
        finally:
            volume.parent.chmod(0o755)
    copies.with_copy_environment.assert_called_once_with(bundle, volume)
    inner.start.assert_awaited_once()


def test_failed_clone_does_not_keep_its_errors_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a file system without clones, cp prints an error for each file of the volume."""
    (volume := tmp_path / "data").mkdir()
    (tmp_path / "cp").write_text("#!/bin/sh\nhead -c 16000000 /dev/zero >&2\nexit 1\n")
    (tmp_path / "cp").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    copy = VolumeCopy(name="data", stop=True)
    controller = VolumeCopyController(AsyncMock(), Mock(id="task"), copy, Mock(), is_background=False)
    tracemalloc.start()
    try:
        assert asyncio.run(controller._clone_directory(volume)) == volume
        assert tracemalloc.get_traced_memory()[1] < 8_000_000
    finally:
        tracemalloc.stop()


HOOKS = VolumeCopy(name="data", before="dump", after="tidy")


def build_background_copy(directory: Path) -> tuple[VolumeCopyController, AsyncMock]:
    """Return the controller of a copy with hooks, on a volume without a running task, and that of its process."""
    inner = AsyncMock(**{"inspect.side_effect": TaskGone("not started")})
    copies = Mock(
        volume_path=AsyncMock(),
        find_user=AsyncMock(return_value=None),
        get_task_file_path=lambda _, name: directory / name,
    )
    return VolumeCopyController(inner, Mock(id="task"), HOOKS, copies, is_background=True), inner


def test_background_copy_skips_hooks_when_no_task_uses_volume(tmp_path: Path) -> None:
    controller, inner = build_background_copy(tmp_path)
    asyncio.run(controller.start())
    inner.start.assert_awaited_once()
    assert not list(tmp_path.iterdir())


def test_stopped_background_copy_does_not_wait_for_task_to_run_after_hook(tmp_path: Path) -> None:
    (tmp_path / "after").touch()
    asyncio.run(asyncio.wait_for(build_background_copy(tmp_path)[0].shutdown(1.0), scaled(5)))
    assert not (tmp_path / "after").exists()


def test_canceled_background_copy_is_killed_and_does_not_start(tmp_path: Path) -> None:
    controller, inner = build_background_copy(tmp_path)
    asyncio.run(controller.cancel())
    inner.terminate.assert_awaited_once()
    with pytest.raises(Failed, match="is being removed"):
        asyncio.run(controller.start())


def test_background_copy_of_unchanged_volume_starts_no_process(tmp_path: Path) -> None:
    (volume := tmp_path / "data").mkdir()
    volumes = Mock(find=AsyncMock(return_value=volume), is_absent=AsyncMock(return_value=False))
    copies, task_ids = VolumeCopyContext(tmp_path, volumes, AsyncMock(), Mock(), Mock(), Mock()), count()
    copies.with_copy_environment = Mock()

    async def starts_process(spec: int = 1, code: int = 0, warning: str = "", hook: str = "") -> bool:
        bundle = SimpleNamespace(id=str(next(task_ids)), spec=spec, task=Mock(service_id="job"))
        inner = AsyncMock(**{"inspect.side_effect": TaskGone("not started"), "wait.return_value": Exit(code=code)})
        controller = VolumeCopyController(
            inner, bundle, VolumeCopy(name="data", after=hook), copies, is_background=True
        )
        copies.find_user.return_value = None
        await controller.prepare()
        await controller.start()
        if inner.start.called:
            copies.get_task_file_path(bundle.id, "saved.json").write_text('[{"id": "a", "at": 1}]')
            copies.get_task_file_path(bundle.id, "message").write_text(warning)
        end = await controller.wait()
        assert ([each.id for each in end.saved], end.warning) == (["a"], warning)
        return inner.start.called

    async def run() -> None:
        assert [await starts_process(), await starts_process(), await starts_process(hook="x")] == [True, False, True]
        (volume / "new").touch()
        assert await starts_process(code=1)
        assert [await starts_process(warning="inconsistent") for _ in range(2)] == [True, False]
        copies.finished["job"] = copies.finished["job"]._replace(started_at=time.time() - 300)
        assert [await starts_process(), await starts_process(), await starts_process(spec=2)] == [True, False, True]
        copies.finished["job"] = copies.finished["job"]._replace(started_at=0.0)
        assert await starts_process(spec=2)

    asyncio.run(run())


def test_backups_with_hooks_take_turns_on_volume() -> None:
    first, second, unrelated = entries = [
        Mock(
            was_running=False,
            was_released=False,
            write_targets=(),
            **{"spec.task.copies": copy, "machine.status.state": TaskState.STARTING},
        )
        for copy in (HOOKS, HOOKS, VolumeCopy(name="other", before="dump"))
    ]
    gate = VolumeGate(dict(enumerate(entries)), lambda: Mock(get_required_volumes=lambda _: ()), Mock(), Mock(), Mock())
    for entry in (first, unrelated, first):
        asyncio.run(gate.check(entry, Mock()))
    with pytest.raises(Temporary, match="another backup of volume data"):
        asyncio.run(gate.check(second, Mock()))
    first.machine.status.state = TaskState.COMPLETE
    asyncio.run(gate.check(second, Mock()))
    assert second.was_released


MOVE = VolumeCopy(name="data", engine="docker", stop=True, moves_to="n2")
BACKUP = VolumeCopy(name="data", engine="docker", before="dump", after="tidy")


@pytest.mark.parametrize(
    ("copy", "fault", "error", "steps"),
    [
        (BACKUP, "", "", "dump copy tidy"),
        (BACKUP, "dump", "exited with code 1", "dump tidy"),
        (BACKUP, "tidy", "exited with code 1", "dump copy tidy tidy tidy"),
        (BACKUP, "copy", "non-zero exit", "dump copy tidy"),
        (BACKUP, "emptied", "is missing", ""),
        (MOVE, "on demand", "mounted from another location", ""),
        (MOVE, "prepare", "foreign writer", ""),
        (MOVE, "start", "foreign writer", ""),
        (MOVE, "wait", "foreign writer", "copy"),
    ],
)
def test_copy_fails_unless_volume_and_hooks_give_it_complete_data(tmp_path: Path, copy, fault, error, steps) -> None:
    (volume := tmp_path / "data").joinpath("rows").mkdir(parents=True)
    seen: list[str] = []

    async def run_hook(command) -> FakeConversation:
        seen.append("dump" if "dump" in command.argv[-1] else "tidy")
        return FakeConversation(command, code=int(seen[-1] == fault))

    async def scenario(_) -> str:
        inner = AsyncMock(**{"inspect.side_effect": TaskGone(""), "start.side_effect": lambda: seen.append("copy")})
        inner.wait.return_value = Exit(code=int(fault == "copy"))
        find_user, writers = AsyncMock(return_value=("db", SimpleNamespace(open_exec=run_hook))), AsyncMock()
        location = {"path": str(volume), "device": str(volume), "is_mounted_on_demand": fault == "on demand"}
        async with track(tmp_path, **location) as tracker:
            await tracker.is_absent(DATA)
            if fault == "emptied":
                volume.rename(tmp_path / "disk")
                volume.mkdir()
            context = VolumeCopyContext(tmp_path, tracker, find_user, Mock(), writers, Mock())
            controller = VolumeCopyController(
                inner, bundle_of("t1", ContainerSpec()), copy, context, is_background=False
            )
            for step in ("prepare", "start", "wait"):
                writers.find.return_value = Mock(copy_error="foreign writer") if step == fault else None
                try:
                    end = await getattr(controller, step)()
                except DriverError as failure:
                    return str(failure)
            return "" if end.ok else end.message

    found = run_virtual(scenario)
    assert (error in found, bool(found), " ".join(seen)) == (True, bool(error), steps), found
