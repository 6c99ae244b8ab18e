"""Tasks survive an agent exit, a taskd kill, and an in-place taskd upgrade.

Every exit code and log line is preserved.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.agent.drivers.process.task import keep_output_pipes_open
from swarmbus.agent.drivers.process.taskd_client import MAIN_FILE
from swarmbus.agent.taskd.records import TaskInfo
from swarmbus.agent.taskd.stale_daemons import kill_stale_daemons
from swarmbus.kit import portable
from swarmbus.kit.errors import NotFound
from tests.support.components.taskd_harness import TaskdHarness, is_alive, reaping_orphans, run
from tests.support.waiting import eventually, scaled

pytestmark = pytest.mark.ci
FOREVER = "while :; do sleep 1; done"
TASKS = 20
LINES = 40


@pytest.fixture(autouse=True)
def _init_reaps_immediately() -> Iterator[None]:
    with reaping_orphans():
        yield


def counting(code: int) -> str:
    """Return a script that writes lines for a while and then exits with the given code."""
    return f"n=0; while [ $n -lt {LINES} ]; do echo line $n; n=$((n+1)); sleep 0.03; done; echo bye >&2; exit {code}"


def code_of(info: TaskInfo) -> int | None:
    assert info.exit is not None
    return info.exit.code


async def assert_codes_and_logs_preserved(harness: TaskdHarness) -> None:
    """Wait for the counting tasks, and check each one's exit code and output."""
    for code in range(TASKS):
        assert code_of(await harness.client.wait(f"t{code}")) == code
        assert harness.log(f"t{code}").split("\n") == [*(f"line {n}" for n in range(LINES)), "bye"]


def test_exit_codes_and_logs_are_preserved_when_agent_is_down() -> None:
    async def work(harness: TaskdHarness) -> None:
        for code in range(TASKS):
            await harness.client.start(harness.shell(f"t{code}", counting(code)))
        await harness.client.close()
        harness.client = harness.new_client()
        exits = [harness.root / "tasks" / f"t{code}" / "exit.json" for code in range(TASKS)]
        await eventually(lambda: all(path.exists() for path in exits), 20.0)
        await assert_codes_and_logs_preserved(harness)

    run(work)


def test_tasks_survive_taskd_kill() -> None:
    async def work(harness: TaskdHarness) -> None:
        for code in range(TASKS):
            await harness.client.start(harness.shell(f"t{code}", counting(code)))
        with contextlib.ExitStack() as agent:
            for code in range(TASKS):
                agent.enter_context(keep_output_pipes_open(harness.root / "tasks" / f"t{code}"))
            for _ in range(3):
                version = await harness.client.connect()
                os.kill(version.pid, signal.SIGKILL)
                await eventually(lambda pid=version.pid: not is_alive(pid))  # type: ignore[misc]
                # The client detects the exit and starts a new taskd.
                assert (await harness.client.inspect("t0")).pid > 0
            await assert_codes_and_logs_preserved(harness)

    run(work)


def test_exit_code_is_preserved_when_taskd_is_down() -> None:
    async def work(harness: TaskdHarness) -> None:
        gate = harness.root / "gate"
        os.mkfifo(gate)
        info = await harness.client.start(harness.shell("orphan", f"read word <{gate}; exit 42"))
        version = await harness.client.connect()
        await harness.client.close()
        os.kill(version.pid, signal.SIGKILL)
        await eventually(lambda: not is_alive(version.pid))
        gate.write_text("go\n")
        await eventually(lambda: not is_alive(info.pid))
        harness.client = harness.new_client()
        assert code_of(await harness.client.wait("orphan")) == 42

    run(work)


def test_exit_code_is_unknown_when_task_dies_while_no_process_monitors_it() -> None:
    async def work(harness: TaskdHarness) -> None:
        info = await harness.client.start(harness.shell("unseen", FOREVER))
        version = await harness.client.connect()
        await harness.client.close()
        for pid in (*harness.keepers(), version.pid):
            os.kill(pid, signal.SIGKILL)
            await eventually(lambda pid=pid: not is_alive(pid))  # type: ignore[misc]
        os.kill(info.pid, signal.SIGKILL)
        await eventually(lambda: not is_alive(info.pid))
        harness.client = harness.new_client()
        end = (await harness.client.wait("unseen")).exit
        assert end is not None
        assert (end.code, end.signal) == (None, None)
        assert "not known" in end.message

    run(work)


def test_task_can_still_be_stopped_after_taskd_is_killed() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("stubborn", f"trap '' TERM; echo armed; {FOREVER}"))
        await eventually(lambda: "armed" in harness.log("stubborn"))
        version = await harness.client.connect()
        os.kill(version.pid, signal.SIGKILL)
        end = (await harness.client.stop("stubborn", 0.2)).exit
        assert end is not None
        assert end.signal == signal.SIGKILL

    run(work)


def test_background_processes_are_killed_when_adopted_task_exits() -> None:
    async def work(harness: TaskdHarness) -> None:
        gate = harness.root / "gate"
        os.mkfifo(gate)
        script = f"setsid sleep 1000 & read word <{gate}; setsid sleep 1000 & exit 6"
        await harness.client.start(harness.shell("family", script))
        version = await harness.client.connect()
        os.kill(version.pid, signal.SIGKILL)
        await eventually(lambda: not is_alive(version.pid))
        await harness.client.connect()
        gate.write_text("go\n")
        assert code_of(await harness.client.wait("family")) == 6
        taskd = (await harness.client.connect()).pid
        assert harness.processes() == [taskd]
        await eventually(lambda: len(harness.keepers()) == 1)

    run(work)


def test_taskd_upgrades_in_place_while_tasks_write() -> None:
    async def work(harness: TaskdHarness) -> None:
        for code in range(TASKS):
            await harness.client.start(harness.shell(f"t{code}", counting(code)))
        version = await harness.client.connect()
        for _ in range(5):
            await harness.client._request("reexec", executable=sys.executable, main=str(MAIN_FILE))
            assert (await harness.client.connect()).pid == version.pid
            assert (await harness.client.inspect("t1")).pid > 0
        await assert_codes_and_logs_preserved(harness)
        descriptors = len(os.listdir(f"/proc/{version.pid}/fd"))
        assert descriptors < 15, "descriptors of exited tasks must be closed"

    run(work)


def test_taskd_upgrade_does_not_extend_stop_grace_period() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("stubborn", f"trap '' TERM; echo armed; {FOREVER}"))
        await eventually(lambda: "armed" in harness.log("stubborn"))
        started = time.monotonic()
        stopping = asyncio.ensure_future(harness.client.stop("stubborn", scaled(1.0)))
        await harness.client.inspect("stubborn")
        await harness.client._request("reexec", executable=sys.executable, main=str(MAIN_FILE))
        end = (await stopping).exit
        assert end is not None
        assert end.signal == signal.SIGKILL
        assert scaled(1.0) <= time.monotonic() - started < scaled(1.9)

    run(work)


def test_new_tasks_get_same_descriptors_and_limits_before_and_after_taskd_upgrade() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("before", FOREVER))
        script = "ls /proc/self/fd | wc -l; ulimit -S -n; cat /proc/self/oom_score_adj"
        for name in ("first", "second"):
            await harness.client.start(harness.shell(name, script))
            await harness.client.wait(name)
            await harness.client._request("reexec", executable=sys.executable, main=str(MAIN_FILE))
        assert harness.log("first").split("\n")[0] == "4"
        assert harness.log("first") == harness.log("second")

    run(work)


def test_client_upgrades_taskd_of_different_build(tmp_path: Path) -> None:
    older = tmp_path / "swarmbus" / "agent" / "taskd"
    older.mkdir(parents=True)
    for path in MAIN_FILE.parent.glob("*.py"):
        (older / path.name).write_text(path.read_text())
    (older / "wire.py").write_text(MAIN_FILE.with_name("wire.py").read_text() + "# an older one\n")
    (kit := older.parents[1] / "kit").mkdir()
    (kit / "portable.py").write_text(Path(portable.__file__).read_text())
    for package in (kit, older.parent, older.parent.parent):
        (package / "__init__.py").write_text("")

    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("kept", FOREVER))
        new = await harness.client.connect()
        await harness.client._request("reexec", executable=sys.executable, main=str(older / "__main__.py"))
        await harness.client.inspect("kept")
        assert harness.client.version is not None
        await harness.client.close()
        harness.client = harness.new_client()
        upgraded = await harness.client.connect()
        assert (upgraded.pid, upgraded.build) == (new.pid, new.build)
        log = (harness.root / "taskd.log").read_text()
        assert log.count("- reexec") == 2
        assert (await harness.client.inspect("kept")).exit is None

    run(work)


def test_tasks_are_reported_as_exited_after_reboot() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("old", "exit 0"))
        await harness.client.wait("old")
        await stop_taskd(harness)
        directory = harness.root / "tasks" / "old"
        (directory / "exit.json").unlink()
        for name in ("stdout.fifo", "stderr.fifo"):
            os.mkfifo(directory / name)
        born = json.loads((directory / "pid.json").read_text())
        # This PID now belongs to an unrelated running process.
        born |= {"boot": "another", "pid": os.getpid()}
        (directory / "pid.json").write_text(json.dumps(born))
        harness.client = harness.new_client()
        end = (await harness.client.wait("old")).exit
        assert end is not None
        assert end.code is None
        assert "restarted" in end.message

    run(work)


def test_taskd_discards_half_started_tasks_after_restart() -> None:
    async def work(harness: TaskdHarness) -> None:
        info = await harness.client.start(harness.shell("half", FOREVER))
        await harness.client.start(harness.shell("damaged", "exit 0"))
        await harness.client.wait("damaged")
        version = await harness.client.connect()
        await harness.client.close()
        os.kill(version.pid, signal.SIGKILL)
        await eventually(lambda: not is_alive(version.pid))
        (harness.root / "tasks" / "half" / "pid.json").unlink()
        (harness.root / "tasks" / "damaged" / "spec.json").unlink()
        (harness.root / "tasks" / "empty").mkdir()
        (harness.root / "tasks" / "torn").mkdir()
        (harness.root / "tasks" / "torn" / "spec.json").touch()  # as after a power failure
        harness.client = harness.new_client()
        assert await harness.client.list_tasks() == []
        await eventually(lambda: not is_alive(info.pid))
        with pytest.raises(NotFound):
            await harness.client.remove("torn")

    run(work)


def test_exit_code_is_unknown_when_exit_record_is_missing() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("lost", "echo said; exit 0"))
        await harness.client.wait("lost")
        await stop_taskd(harness)
        (harness.root / "tasks" / "lost" / "exit.json").unlink()
        harness.client = harness.new_client()
        end = (await harness.client.wait("lost")).exit
        assert end is not None
        assert (end.code, end.signal) == (None, None)
        assert harness.log("lost") == "said"

    run(work)


def test_taskd_keeps_working_when_state_directory_is_renamed() -> None:
    """Otherwise, no task could start on this node until all earlier tasks had exited."""

    async def work(harness: TaskdHarness) -> None:
        before, after = TaskdHarness(harness.root / "before"), TaskdHarness(harness.root / "after")
        before.root.mkdir()
        running = await before.client.start(harness.shell("running", FOREVER))
        await before.client.quit_when_empty()
        await before.close()
        before.root.rename(after.root)
        assert await after.client.inspect("running") == running
        await after.client.start(harness.shell("later", "exit 5"))
        assert code_of(await after.client.wait("later")) == 5
        await after.client._request("stop_all", grace_s=0.0)
        await after.close()
        await eventually(lambda: not harness.processes() + before.keepers())

    run(work)


def test_older_taskd_adopts_tasks_of_newer_release() -> None:
    async def work(harness: TaskdHarness) -> None:
        running = await harness.client.start(harness.shell("running", FOREVER))
        await harness.client.start(harness.shell("over", "exit 4"))
        await harness.client.wait("over")
        version = await harness.client.connect()
        await harness.client.close()
        os.kill(version.pid, signal.SIGKILL)
        await eventually(lambda: not is_alive(version.pid))
        for path in (harness.root / "tasks").glob("*/*.json"):
            path.write_text(json.dumps(json.loads(path.read_text()) | {"news": 1}))
        harness.client = harness.new_client()
        assert await harness.client.inspect("running") == running
        assert code_of(await harness.client.wait("over")) == 4

    run(work)


@pytest.mark.parametrize("was_empty", [True, False])
def test_tasks_are_stopped_when_taskd_directory_is_restored_from_older_copy(was_empty: bool) -> None:
    """The cluster restarts these tasks, so otherwise they would run twice and the originals would never be stopped."""

    async def work(harness: TaskdHarness) -> None:
        tasks, copy = harness.root / "tasks", harness.root / "copy"
        tasks.mkdir()
        known = None if was_empty else await harness.client.start(harness.shell("known", FOREVER))
        shutil.copytree(tasks, copy, ignore=shutil.ignore_patterns("*.fifo"))
        later = await harness.client.start(harness.shell("later", f"env -i setsid sleep 1000 & {FOREVER}"))
        await harness.client.close()
        daemons = [harness.taskd(), *harness.keepers()]
        task_processes = {*harness.processes(), later.pid} - set(daemons)
        shutil.rmtree(tasks)
        copy.rename(tasks)
        harness.socket.unlink()
        harness.client = harness.new_client()
        await harness.client.get_version_and_capabilities()
        assert not [pid for pid in task_processes if is_alive(pid)]
        # The new taskd waits only for the tasks. A daemon that received SIGKILL exits when it is next scheduled.
        await eventually(lambda: not any(map(is_alive, daemons)))
        if known is not None:
            end = (await harness.client.wait("known")).exit
            assert end is not None
            assert end.code is None
        assert [info.id for info in await harness.client.list_tasks()] == ([] if was_empty else ["known"])

    run(work)


def test_stale_taskd_is_found_when_it_closes_descriptor_during_search(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TaskdHarness) -> None:
        task = await harness.client.start(harness.shell("running", FOREVER))
        await harness.client.close()
        lock, descriptors, listdir = harness.root / "tasks" / ".lock", f"/proc/{harness.taskd()}/fd", os.listdir
        lock.unlink()
        lock.touch()
        with monkeypatch.context() as patch:
            patch.setattr(os, "listdir", lambda path: [*listdir(path), *(["999"] if path == descriptors else [])])
            kill_stale_daemons(str(lock))
        assert not is_alive(task.pid)

    run(work)


async def stop_taskd(harness: TaskdHarness) -> None:
    """Stop taskd gracefully and close the client."""
    version = await harness.client.connect()
    await harness.client.quit_when_empty()
    await harness.client.close()
    await eventually(lambda: not is_alive(version.pid))
