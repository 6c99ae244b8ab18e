"""Tests processes forked from the fork server. Each gets its own environment, and inherits only the loaded code."""

from __future__ import annotations

import asyncio
import json
import os
import random
import resource
import signal
from pathlib import Path

import pytest

from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.supervisor.shell.children import ChildProcesses, Command, build_child_command, child_environment
from swarmbus.supervisor.shell.orphans import ChildProcessFileLock
from tests.support.nodes.swarm import command_of
from tests.support.paths import ROOT
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

PROBE = """
import ctypes, gc, json, os, random, signal, sys, threading

if __name__ == "__main__":
    ctypes.CDLL(None).prctl(1, signal.SIGTERM, 0, 0, 0)  # end with the test, also with one that fails
    found = {
        "pid": os.getpid(),
        "parent": os.getppid(),
        "group": os.getpgid(0),
        "directory": os.getcwd(),
        "input": os.readlink("/proc/self/fd/0"),
        "sockets": sum("socket" in os.readlink(each.path) for each in os.scandir("/proc/self/fd") if os.path.lexists(each.path)),
        "threads": threading.active_count(),
        "random": random.random(),
        "collects": gc.isenabled(),
        "word": os.environ.get("SWARMBUS_WORD"),
        "secret": os.environ.get("SWARMBUS_JOIN_TOKEN"),
        "line": open("/proc/self/cmdline").read().replace("\\0", " ").split()[-3:],
        "is_main": sys.modules["__main__"].__dict__ is globals(),
        "signal": signal.getsignal(signal.SIGTERM) is signal.SIG_DFL,
    }
    with open(f"{found['pid']}.json.new", "w") as file:
        json.dump(found, file)
    os.rename(file.name, file.name.removesuffix(".new"))
    if os.path.exists("exit"):
        sys.exit(int(open("exit").read()))
    signal.pause()
"""


class ProbeChildren:
    """The children of a node with two processes, which only record their environment."""

    def __init__(self, directory: Path, command: Command | None = None) -> None:
        package = directory / "site" / "swarmbus"
        package.mkdir(parents=True)
        for entry in (ROOT / "services").iterdir():
            (package / entry.name).symlink_to(entry)
        for name in ("one", "two"):
            (package / name).mkdir()
            (package / name / "__init__.py").write_text("")
            (package / name / "__main__.py").write_text(PROBE)
        self.run_dir = directory / "run"
        self.run_dir.mkdir()
        self.gave_up: list[str] = []
        self.lock = ChildProcessFileLock(self.run_dir)
        environment = child_environment({"word": "said", "state_dir": str(directory)}) | {
            "PYTHONPATH": str(package.parent)
        }
        self.children = ChildProcesses(
            clock=SystemClock(),
            rng=random.Random(1),
            run_dir=self.run_dir,
            environment=environment,
            lock=self.lock,
            changed=lambda: None,
            on_fatal=lambda code, reason: self.gave_up.append(reason),
            command=command,
            fork_server=None,
        )

    def pids(self) -> dict[str, int]:
        return {each.process: each.pid for each in self.children.statuses() if each.pid}

    async def seen(self, name: str) -> dict[str, object]:
        """Wait for a process's report of its environment, and return it."""
        await eventually(lambda: name in self.pids() and (self.run_dir / f"{self.pids()[name]}.json").exists())
        found: dict[str, object] = json.loads((self.run_dir / f"{self.pids()[name]}.json").read_text())
        return found

    async def start(self) -> None:
        await self.lock.acquire()
        self.children.start(("one", "two"))

    async def end(self) -> None:
        await self.children.stop((("one", "two"),))
        self.children.close()
        self.lock.release()


def memory_contains(pid: int, needle: bytes) -> bool:
    """Return whether a byte string occurs anywhere in a process's memory."""
    with open(f"/proc/{pid}/maps") as maps, open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for area, permissions, *_ in map(str.split, maps):
            start, end = (int(each, 16) for each in area.split("-"))
            if permissions.startswith("rw"):
                memory.seek(start)
                if needle in memory.read(end - start):
                    return True
    return False


def fork_server_pid(family: ProbeChildren) -> int:
    """Return the fork server's PID."""
    children = set(map(int, Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()))
    return next(pid for pid in children - set(family.pids().values()) if "supervisor.fork_server" in command_of(pid))


@pytest.mark.parametrize("command", [None, build_child_command], ids=["fork", "no-fork"])
def test_forked_child_has_its_own_environment_and_inherits_no_state_from_fork_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: Command | None
) -> None:
    monkeypatch.setenv("SWARMBUS_JOIN_TOKEN", "SWMTKN-1-x")

    async def scenario() -> None:
        family = ProbeChildren(tmp_path, command)
        await family.start()
        one, two = await family.seen("one"), await family.seen("two")
        assert one.pop("random") != two.pop("random"), "children must not share random state"
        pid = family.pids()["one"]
        assert one == {
            "pid": pid,
            "parent": os.getpid(),
            "group": pid,
            "directory": str(family.run_dir),
            "input": "/dev/null",
            "sockets": 0,
            "threads": 1,
            "collects": True,
            "word": "said",
            "secret": None,
            "line": ["-P", "-m", "swarmbus.one"],
            "is_main": True,
            "signal": True,
        }
        await family.end()
        assert not Path(f"/proc/{pid}").exists()

    run_async(scenario())


def test_fork_server_is_restarted_without_affecting_children(tmp_path: Path) -> None:
    async def scenario() -> None:
        family = ProbeChildren(tmp_path)
        await family.start()
        await family.seen("one")
        before, first = await family.seen("two"), fork_server_pid(family)
        os.kill(first, signal.SIGKILL)
        os.kill(family.pids()["one"], signal.SIGKILL)
        await eventually(lambda: family.pids().get("one", before["pid"]) != before["pid"])
        again = await family.seen("one")
        assert again["parent"] == os.getpid()
        assert family.pids()["two"] == before["pid"]
        await family.end()

    run_async(scenario())


@pytest.mark.parametrize("command", [None, build_child_command], ids=["fork", "no-fork"])
def test_child_does_not_inherit_raised_open_file_limit(tmp_path: Path, command: Command | None) -> None:
    async def scenario() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard - 1, hard))
        family = ProbeChildren(tmp_path, command)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        await family.start()
        await family.seen("one")
        assert resource.prlimit(family.pids()["one"], resource.RLIMIT_NOFILE) == (hard - 1, hard)
        await family.end()

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        run_async(scenario())
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_supervisor_acts_on_exit_code_of_forked_child(tmp_path: Path) -> None:
    async def scenario() -> None:
        family = ProbeChildren(tmp_path)
        (family.run_dir / "exit").write_text("65")
        await family.start()
        await eventually(lambda: len(family.gave_up) == 2)
        family.children.close()
        family.lock.release()

    run_async(scenario())


def test_child_exits_when_stopped_before_startup(tmp_path: Path) -> None:
    async def scenario() -> None:
        family = ProbeChildren(tmp_path)
        await family.start()
        async with asyncio.timeout(scaled(20)):
            await family.end()
        assert not family.pids()

    run_async(scenario())


def test_stopping_child_that_failed_to_start_does_not_affect_its_next_start(tmp_path: Path) -> None:
    async def scenario() -> None:
        family = ProbeChildren(tmp_path)
        await family.lock.acquire()
        away = family.run_dir.rename(tmp_path / "away")
        family.children.start(("one",))
        await family.children.stop((("one",),))
        away.rename(family.run_dir)
        family.children.start(("one", "two"))
        await family.seen("one")
        assert [each.restarts for each in family.children.statuses()] == [0, 0]
        await family.end()

    run_async(scenario())


def test_child_starts_in_new_interpreter_when_its_code_fails_to_load_after_fork(tmp_path: Path) -> None:
    async def scenario() -> None:
        family = ProbeChildren(tmp_path)
        mismatch = (
            "import sys\nassert 'swarmbus.kit.messages.registry' not in sys.modules, 'loaded from another version'\n"
        )
        (tmp_path / "site" / "swarmbus" / "one" / "__main__.py").write_text(mismatch + PROBE)
        await family.start()
        try:
            seen = await family.seen("one")
            assert (seen["parent"], seen["word"], seen["line"]) == (os.getpid(), "said", ["-P", "-m", "swarmbus.one"])
            assert [each.restarts for each in family.children.statuses()] == [0, 0]
        finally:
            await family.end()

    run_async(scenario())
