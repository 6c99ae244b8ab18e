"""Tests taskd as an unprivileged user.

The same guarantees apply except for resource limits, which it reports as unenforced.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from pathlib import Path

import pytest

from swarmbus.agent.drivers.api import Command
from swarmbus.agent.drivers.process.exec import exec_in_running_task
from swarmbus.agent.taskd.records import User
from tests.support.components.taskd_harness import TaskdHarness, ended, interpreter_for, run
from tests.support.waiting import eventually, scaled

UNPRIVILEGED_UID = 65534
FOREVER = "while :; do sleep 1; done"
INTERPRETER = interpreter_for(UNPRIVILEGED_UID) if os.geteuid() == 0 else ""
readable_by_all = all(parent.stat().st_mode & 0o005 == 0o005 for parent in Path(__file__).resolve().parents)
pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root"),
    pytest.mark.skipif(not readable_by_all, reason="another user cannot read the sources here"),
    pytest.mark.skipif(not INTERPRETER, reason="other users cannot run Python on this host"),
]


def test_unenforced_limits_are_reported() -> None:
    async def work(harness: TaskdHarness) -> None:
        version = await harness.client.connect()
        assert version.kill_by == "process-group"
        assert version.unenforced == ("cpu", "memory", "pids")

    run(work, user=UNPRIVILEGED_UID)


def test_exit_codes_signals_and_logs_are_preserved() -> None:
    async def work(harness: TaskdHarness) -> None:
        info = await ended(harness, harness.shell("code", "id -u; echo oops >&2; exit 9"))
        assert info.exit is not None
        assert info.exit.code == 9
        assert harness.log("code").split("\n") == [str(UNPRIVILEGED_UID), "oops"]
        info = await ended(harness, harness.shell("signal", "kill -SEGV $$"))
        assert info.exit is not None
        assert info.exit.signal == signal.SIGSEGV

    run(work, user=UNPRIVILEGED_UID)


def test_task_exit_kills_only_its_own_background_processes() -> None:
    async def work(harness: TaskdHarness) -> None:
        other = await harness.client.start(harness.shell("other", FOREVER))
        # One process has left the session, and another has cleared its environment.
        script = (
            "setsid sleep 1717 & env -i sleep 1717 & setsid sh -c 'setsid sleep 1717 & sleep 1717' & echo grown; exit 3"
        )
        info = await ended(harness, harness.shell("family", script))
        assert info.exit is not None
        assert info.exit.code == 3
        assert sleepers() == []
        assert (await harness.client.inspect("other")).pid == other.pid
        assert (await harness.client.inspect("other")).exit is None

    run(work, user=UNPRIVILEGED_UID)


def test_task_ignoring_stop_signal_is_killed_with_all_children() -> None:
    async def work(harness: TaskdHarness) -> None:
        script = f"trap '' TERM; setsid sleep 1717 & sleep 1717 & echo armed; {FOREVER}"
        await harness.client.start(harness.shell("stubborn", script))
        await eventually(lambda: "armed" in harness.log("stubborn"))
        info = await harness.client.stop("stubborn", 0.1)
        assert info.exit is not None
        assert info.exit.signal == signal.SIGKILL
        assert sleepers() == []

    run(work, user=UNPRIVILEGED_UID)


@pytest.mark.skipif(not shutil.which("bwrap"), reason="bubblewrap is not installed")
def test_sandboxed_task_receives_signals_and_leaves_no_processes() -> None:
    sandbox = ("bwrap", "--unshare-pid", "--ro-bind", "/", "/", "--proc", "/proc", "--dev", "/dev", "--")

    async def work(harness: TaskdHarness) -> None:
        script = f"trap 'exit 7' TERM; setsid sleep 1717 & sleep 1717 & echo armed; {FOREVER}"
        await harness.client.start(harness.shell("boxed", script)._replace(sandbox=sandbox))
        await eventually(lambda: "armed" in harness.log("boxed"))
        info = await harness.client.stop("boxed", 20.0)
        assert info.exit is not None
        assert info.exit.code == 7
        assert sleepers() == []

    run(work, user=UNPRIVILEGED_UID)


@pytest.mark.skipif(not shutil.which("bwrap"), reason="bubblewrap is not installed")
@pytest.mark.skipif(not shutil.which("redis-server"), reason="Redis is not installed")
@pytest.mark.parametrize("options", [(), ("--new-session",)])
def test_exec_and_stop_signal_reach_sandboxed_program_that_overwrites_its_environment(options: tuple[str, ...]) -> None:
    sandbox = ("bwrap", *options, "--unshare-pid", "--ro-bind", "/", "/", "--proc", "/proc", "--dev", "/dev")

    async def work(harness: TaskdHarness) -> None:
        server = ("redis-server", "--port", "0", "--unixsocket", "/dev/shm/redis.sock", "--save", "")
        spec = harness.spec("titled", *server)._replace(sandbox=(*sandbox, "--"))
        await harness.client.start(spec)
        await eventually(lambda: "ready to accept connections" in harness.log("titled").lower())
        async with asyncio.timeout(scaled(10)):
            check = Command(argv=("test", "-S", "/dev/shm/redis.sock"))
            session = await exec_in_running_task(spec, harness.root / "tasks" / "titled", check)
        assert await session.wait() == 0
        await session.close()
        await harness.client.stop("titled", 20.0)
        assert "ready to exit" in harness.log("titled")

    run(work, user=UNPRIVILEGED_UID)


def test_killed_task_leaves_no_child_that_left_its_session_and_cleared_its_environment() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("parent", f"env -i setsid sleep 1717 & {FOREVER}"))
        await eventually(lambda: len(sleepers()) == 1)
        await harness.client.kill("parent")
        await eventually(lambda: not sleepers())

    run(work, user=UNPRIVILEGED_UID)


def test_memory_is_limited_per_process() -> None:
    async def work(harness: TaskdHarness) -> None:
        script = "try:\n  x = b'x' * (256 << 20)\nexcept MemoryError: print('refused')"
        await ended(harness, harness.spec("greedy", INTERPRETER, "-S", "-c", script)._replace(memory_bytes=64 << 20))
        assert harness.log("greedy") == "refused"

    run(work, user=UNPRIVILEGED_UID)


def test_rootless_taskd_cannot_run_task_as_another_user() -> None:
    async def work(harness: TaskdHarness) -> None:
        info = await ended(harness, harness.shell("root", "id -u")._replace(user=User(0, 0)))
        assert info.exit is not None
        assert info.exit.code != 0
        assert "0" not in harness.log("root").split("\n")

    run(work, user=UNPRIVILEGED_UID)


def sleepers() -> list[int]:
    """Return the PIDs of the long-sleeping processes that this file's tasks started."""
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                command = Path(f"/proc/{entry}/cmdline").read_bytes()
            except OSError:
                continue
            # Other test files run `sleep` as the same user at the same time, so this duration must be unique.
            if command == b"sleep\x001717\0" and Path(f"/proc/{entry}").stat().st_uid == UNPRIVILEGED_UID:
                found.append(int(entry))
    return found
