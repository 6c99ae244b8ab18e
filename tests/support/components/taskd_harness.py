"""Runs a taskd for one test in a temporary directory, accessed through the real client, and cleans up afterward."""

from __future__ import annotations

import asyncio
import binascii
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

from swarmbus.agent.drivers.api import Line
from swarmbus.agent.drivers.process.task_logs import LogReader
from swarmbus.agent.drivers.process.taskd_client import MAIN_FILE, TaskdClient
from swarmbus.agent.taskd.records import TaskInfo, TaskSpec
from swarmbus.agent.taskd.subreaper import find_subreaper_pids
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

LIMIT_S = 20.0
TEST_LIMIT_S = 50.0
_PR_SET_CHILD_SUBREAPER = 36
PATH = "PATH=/usr/local/bin:/usr/bin:/bin"


class TaskdHarness:
    """A worker directory with its taskd."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.socket = root / "taskd.sock"
        self._owners: list[TaskOwner] = []
        self._by_hand: subprocess.Popen[bytes] | None = None
        self.client = self.new_client()

    def new_client(self, *, idle_exit_s: float = 60.0) -> TaskdClient:
        """Return an additional client, like that of a restarted agent."""
        owner = TaskOwner("test")
        self._owners.append(owner)
        return TaskdClient(
            worker_dir=self.root,
            socket=self.socket,
            clock=SystemClock(),
            log=Log("test"),
            tasks=owner,
            idle_exit_s=idle_exit_s,
        )

    def spec(self, task_id: str, *command: str) -> TaskSpec:
        """Return a task whose processes can be distinguished from all others on the host."""
        return TaskSpec(task_id, command, env=(PATH, f"TEST_HOME={self.root}"))

    def shell(self, task_id: str, script: str) -> TaskSpec:
        """Return a task that runs a shell script."""
        return self.spec(task_id, "sh", "-c", script)

    def log(self, task_id: str) -> str:
        """Return a task's output so far."""
        reader = LogReader(self.root / "tasks" / task_id)
        lines: list[Line] = []
        while batch := reader.read():
            lines += batch
        lines += reader.flush_partial_lines()
        return "\n".join(line.data.decode() for line in lines)

    def processes(self) -> list[int]:
        """Return the live processes of the tasks and of taskd, except its keepers."""
        marker, others = str(self.root).encode(), {os.getpid(), *self.keepers()}
        return [pid for pid in living() if pid not in others and marker in _command_and_environment(pid)]

    def taskd(self) -> int:
        """Return the PID of the running taskd.

        A newly forked child still looks like taskd, so children are excluded.
        """
        alike = [pid for pid in self.processes() if b"taskd/__main__.py" in _read(pid, "cmdline")]
        (pid,) = (pid for pid in alike if _parent_of(pid) not in {0, *alike})
        return pid

    def keepers(self) -> list[int]:
        """Return the processes that keep exit statuses for the next taskd."""
        return find_subreaper_pids(str(self.root / "tasks"))

    def start_as(self, user: int) -> None:
        """Start taskd manually as another user. The clients then find it running."""
        tasks_dir = self.root / "tasks"
        tasks_dir.mkdir(mode=0o700)
        for path in (self.root, tasks_dir):
            os.chown(path, user, user)
        ready, ready_in_child = os.pipe()
        arguments = (f"--tasks-dir={tasks_dir}", f"--socket={self.socket}", f"--ready-fd={ready_in_child}")
        command = (interpreter_for(user), "-I", "-S", "-E", str(MAIN_FILE), *arguments)
        with (self.root / "taskd.log").open("ab") as log:
            self._by_hand = subprocess.Popen(
                command, user=user, group=user, extra_groups=(), pass_fds=(ready_in_child,), stderr=log, env={}
            )
        os.close(ready_in_child)
        assert os.read(ready, 1), "taskd failed to start"
        os.close(ready)

    async def close(self) -> None:
        """Close all clients."""
        for owner in self._owners:
            await owner.close()
        if self._by_hand is not None:
            self._by_hand.wait(scaled(LIMIT_S))


@asynccontextmanager
async def taskd_harness(user: int | None = None) -> AsyncIterator[TaskdHarness]:
    """Yield a harness. Afterward, stop all of its processes and check that nothing is left.

    With ``user``, which requires root, taskd runs as that user.
    """
    root = Path(tempfile.mkdtemp(prefix="taskd-"))
    harness = TaskdHarness(root)
    try:
        if user is not None:
            harness.start_as(user)
        yield harness
        await harness.new_client()._request("stop_all", grace_s=0.0)
        await eventually(lambda: not harness.processes() + harness.keepers())
        assert [entry.name for entry in (root / "tasks").iterdir()] == [".lock"]
        assert not harness.socket.exists()
        assert not groups_of(root), "cgroups were left behind"
    finally:
        for pid in harness.processes() + harness.keepers():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        await harness.close()
        for group in groups_of(root):
            remove_groups(group)
        shutil.rmtree(root)


async def ended(harness: TaskdHarness, spec: TaskSpec) -> TaskInfo:
    """Run a task to completion."""
    await harness.client.start(spec)
    async with asyncio.timeout(scaled(LIMIT_S)):
        return await harness.client.wait(spec.id)


@contextmanager
def reaping_orphans() -> Iterator[None]:
    """Act as init for child processes: adopt orphans, and reap exited processes immediately."""
    kernel = ctypes.CDLL(None)
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    kernel.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        kernel.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        signal.signal(signal.SIGCHLD, before)


def living() -> list[int]:
    """Return the pids of all processes that are not zombies."""
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                state = Path(f"/proc/{entry}/stat").read_text().rpartition(")")[2].split()[0]
            except FileNotFoundError, ProcessLookupError:
                continue
            if state not in "ZX":
                found.append(int(entry))
    return found


def groups_of(root: Path) -> list[Path]:
    """Return the control groups of a taskd."""
    name = f"swarmbus-{binascii.crc32(os.path.realpath(root / 'tasks').encode()):08x}"
    # os.walk tolerates groups that are removed concurrently by other processes on this host.
    return [Path(folder) for folder, _, _ in os.walk("/sys/fs/cgroup") if Path(folder).name == name]


def remove_groups(top: Path) -> None:
    """Remove the control groups that a failed test left."""
    for folder, _, _ in os.walk(top, topdown=False):
        with suppress(OSError):
            os.rmdir(folder)


def run(work: Callable[[TaskdHarness], Coroutine[None, None, None]], *, user: int | None = None) -> None:
    """Run an async test with its own taskd."""

    async def within() -> None:
        async with taskd_harness(user) as harness:
            await work(harness)

    run_async(within(), timeout_s=TEST_LIMIT_S)


def interpreter_for(user: int) -> str:
    """Return a Python 3.15 or later that a user can run, or an empty string.

    Interpreters in a home directory are often inaccessible.
    """
    for path in (os.path.realpath(sys.executable), "/usr/bin/python3"):
        check = (path, "-I", "-S", "-c", "import sys; sys.exit(sys.version_info < (3, 15))")
        with suppress(OSError):
            if (
                subprocess.run(
                    check, user=user, group=user, extra_groups=(), check=False, capture_output=True
                ).returncode
                == 0
            ):
                return path
    return ""


def is_alive(pid: int) -> bool:
    """Return whether a process exists and isn't a zombie."""
    return pid in living()


def _command_and_environment(pid: int) -> bytes:
    return _read(pid, "cmdline") + _read(pid, "environ")


def _parent_of(pid: int) -> int:
    """Return the pid of a process's parent, 0 when the process is gone."""
    after_name = _read(pid, "stat").rpartition(b")")[2].split()
    return int(after_name[1]) if after_name else 0


def _read(pid: int, name: str) -> bytes:
    """Return a file of a process in /proc, empty when the process is gone."""
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except OSError:
        return b""
