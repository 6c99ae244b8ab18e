"""Manages one native process task, from creating its directory and process to recording its exit status.

A task goes through three phases. In the first, its main process runs. After the main process exits, its other processes
are stopped. Finally, its output pipes are drained and its exit record is written, which sets ``Task.ended``.

A task is stopped as a whole. Processes that outlive the main process get the same signal and the rest of the grace
period. A server is therefore not killed early if the startup script that launched it exits immediately on the signal.

The directory ``<tasks>/<id>`` has everything that a new taskd needs to take over: ``spec.json``, ``pid.json`` (written
right after the start), the pipes, the log, and ``exit.json`` once the task has exited. A directory without ``pid.json``
belongs to a start that was never acknowledged to the client.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import time
from collections.abc import Callable
from contextlib import suppress

from swarmbus.agent.taskd import processes, records
from swarmbus.agent.taskd.cgroups import NodeCgroups
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.agent.taskd.launch import TaskLauncher
from swarmbus.agent.taskd.logs import STDERR, STDOUT, LogWriter
from swarmbus.agent.taskd.loop import READ, EpollEventLoop, Timer
from swarmbus.kit import portable

_PIPES = ((STDOUT, "stdout.fifo"), (STDERR, "stderr.fifo"))
_PIPE_BYTES = 256 << 10
_CHUNKS_PER_ROUND = 16
_RECORD_BYTES = 4096
"""Disk space that is reserved for ``pid.json`` before a task starts."""
_SWEEP_FIRST_S = 0.002
_SWEEP_LAST_S = 0.25
_SWEEP_LIMIT_S = 10.0
"""How long to wait for a task's remaining processes to exit after SIGKILL.

Only a hung device can keep them alive. ``remove`` tries again later.
"""


class SharedTaskContext:
    """State that all tasks of a taskd share."""

    def __init__(
        self, loop: EpollEventLoop, cgroups: NodeCgroups, launcher: TaskLauncher, log: Callable[..., None]
    ) -> None:
        self.loop = loop
        self.cgroups = cgroups
        self.launcher = launcher
        self.log = log
        self.boot = processes.boot_id()
        self.is_root = os.geteuid() == 0


class Task:
    """A task that this taskd or a previous one started."""

    def __init__(self, host: SharedTaskContext, directory: str, spec: records.TaskSpec) -> None:
        self.spec = spec
        self.directory = directory
        self.pid = 0
        self.started_at = 0.0
        self.exit: records.Exit | None = None
        self.is_recorded = False
        """Whether ``exit.json`` is on disk.

        If not, the exit status must be passed on in memory when taskd re-executes.
        """
        self.kill_at: float | None = None
        self.on_end: list[Callable[[Task], None]] = []
        self.on_log: list[Callable[[], None]] = []
        self._host = host
        self._group = host.cgroups.get_task_cgroups(spec.id, background=spec.background)
        self._start_time = 0
        self._session = 0
        self._dropped_bytes = 0
        self._pidfd = -1
        self.is_child = True
        """Whether the task's process is a child of this process, and wasn't started by a previous taskd."""
        self._outcome: records.Exit | None = None
        self._log: LogWriter | None = None
        self._pipes: dict[int, int] = {}
        self._kill_timer: Timer | None = None
        self._stop_signal = 0
        self._sweep_delay_s = _SWEEP_FIRST_S
        self._sweep_until = 0.0
        self._signaled: dict[int, int] = {}
        """The processes that outlived the main process during a stop, mapped to their stack address when last signaled.

        A changed stack address shows that the process has called exec since then.
        """

    # -- status

    @property
    def ended(self) -> bool:
        """True once the exit record is written."""
        return self.exit is not None

    @property
    def info(self) -> records.TaskInfo:
        dropped = self._log.dropped_bytes if self._log is not None else self._dropped_bytes
        return records.TaskInfo(self.spec.id, self.pid, self.started_at, self.exit, dropped)

    def log_position(self) -> tuple[int, int]:
        """Return the log's current segment and record count, or (0, 0) if the task has exited."""
        return (self._log.current_segment_number, self._log.records) if self._log is not None else (0, 0)

    def usage(self) -> records.TaskResourceUsage:
        pids = self._list_pids()
        memory = self._group.memory_bytes()
        cpu = self._group.cpu_seconds()
        return records.TaskResourceUsage(
            sum(map(processes.read_cpu_seconds, pids)) if cpu is None else cpu,
            sum(map(processes.read_private_memory_bytes, pids)) if memory is None else memory,
            len(pids),
        )

    # -- start and adoption

    def start(self) -> None:
        """Create the directory and start the process. On OSError or ValueError, nothing is left behind."""
        os.mkdir(self.directory, 0o700)
        try:
            self._write_json_atomically("spec.json", records.spec_to_json(self.spec))
            self._group.make(self.spec)
            for _, name in _PIPES:
                os.mkfifo(f"{self.directory}/{name}", 0o600)
                if self.spec.user is not None and self._host.is_root:
                    # Give the pipe to the task's user, so that the task can open /dev/stdout.
                    os.chown(f"{self.directory}/{name}", self.spec.user.uid, self.spec.user.gid)
            self._open_output({})
            # Reserve disk space for pid.json before starting. If writing it failed after the start, the start would be
            # retried and the command would run twice.
            self._reserve_disk_space("pid.json")
            stdout, stderr = (f"{self.directory}/{name}" for _, name in _PIPES)
            self.pid = self._host.launcher.start(
                self.spec, self._group.paths, stdout, stderr, rlimits="memory" in self._host.cgroups.unenforced_limits
            )
            self._write_start_record()
            self._watch_main_process(portable.pidfd_open(self.pid))
        except OSError, ValueError:
            if self.pid:
                os.kill(self.pid, signal.SIGKILL)
                self._kill_all_processes()
            self._close_output()
            self._undo_start()
            raise

    def _write_start_record(self) -> None:
        stat = processes.read_proc_stat(self.pid)
        assert stat is not None, "a child exists until it is reaped"
        self._start_time = stat.start_time
        self.started_at = time.time()
        self._write_json_atomically(
            "pid.json",
            {
                "pid": self.pid,
                "start_time": stat.start_time,
                "boot": self._host.boot,
                "started_at": self.started_at,
                "groups": self._group.to_json(),
            },
        )

    @classmethod
    def load(
        cls, host: SharedTaskContext, directory: str, spec: records.TaskSpec, inherited: records.Json
    ) -> Task | None:
        """Load a task from its directory. Return None if its start was never acknowledged.

        ``inherited`` is the result of ``export_state_for_reexec`` before a re-exec.
        """
        task = cls(host, directory, spec)
        with suppress(FileNotFoundError):
            task.exit = records.exit_from_json(task._read_json_file("exit.json"))
            task.is_recorded = True
        try:
            start_record = task._read_json_file("pid.json")
        except FileNotFoundError:
            start_record = {}
        if start_record:
            task.pid, task._start_time = int(str(start_record["pid"])), int(str(start_record["start_time"]))
            task.started_at = float(str(start_record["started_at"]))
            task._group = host.cgroups.group_from_json(start_record["groups"], spec.id)
        elif not task.ended:
            task._kill_all_processes()
            task._undo_start()
            return None
        if not task.ended:
            task._restore_state_after_reexec(inherited, same_boot=start_record["boot"] == host.boot)
        return task

    def export_state_for_reexec(self) -> records.Json:
        """Make the task's descriptors survive an exec, and return the state for ``load``."""
        descriptors = {"pidfd": self._pidfd, **{str(stream): pipe for stream, pipe in self._pipes.items()}}
        for descriptor in descriptors.values():
            if descriptor >= 0:
                os.set_inheritable(descriptor, True)
        outcome = None if self._outcome is None else self._outcome._asdict()
        return {**descriptors, "kill_at": self.kill_at, "child": self.is_child, "outcome": outcome}

    def _restore_state_after_reexec(self, inherited: records.Json, *, same_boot: bool) -> None:
        self._open_output(
            {stream: int(str(inherited[str(stream)])) for stream, _ in _PIPES if str(stream) in inherited}
        )
        if inherited.get("outcome") is not None:
            # The main process exited before the re-exec, so continue stopping the remaining processes.
            kill_at = inherited.get("kill_at")
            self.kill_at = kill_at if isinstance(kill_at, float) else None
            self._on_main_exit(records.exit_from_json(inherited["outcome"]))
            return
        self.is_child = bool(inherited.get("child", False))
        kill_at = inherited.get("kill_at")
        if isinstance(kill_at, float):
            self._schedule_kill(kill_at)
        pidfd = int(str(inherited["pidfd"])) if inherited else self._open_main_process_pidfd(same_boot=same_boot)
        if pidfd >= 0:
            os.set_inheritable(pidfd, False)
            self._watch_main_process(pidfd)
            return
        reason = "it exited while taskd was down" if same_boot else "the host was restarted"
        self._on_main_exit(records.Exit(at=time.time(), message=f"task: {reason}, and its exit status is not known"))

    def _open_main_process_pidfd(self, *, same_boot: bool) -> int:
        """Return a pidfd for the task's process, or -1 if it is gone."""
        if not same_boot:
            return -1
        try:
            pidfd = portable.pidfd_open(self.pid)
        except ProcessLookupError:
            return -1
        # Compare the process's start time after opening the pidfd, to verify that the pidfd refers to the task. A
        # process that reused the PID has a different start time.
        stat = processes.read_proc_stat(self.pid)
        if stat is not None and stat.start_time == self._start_time:
            return pidfd
        os.close(pidfd)
        return -1

    # -- commands

    def signal(self, number: int) -> None:
        """Send a signal to the task's main process. Does nothing if it has exited."""
        if self._pidfd < 0:
            return
        inside = processes.find_sandbox_main_pid(self.pid) if self.spec.sandbox else 0
        if inside:
            with suppress(ProcessLookupError):
                os.kill(inside, number)
        else:
            self._signal_main_process(number)

    def stop(self, number: int, grace_s: float) -> None:
        """Send the stop signal, and kill the task after the grace period.

        A second call can only shorten that period.
        """
        if self.ended or (self._outcome is not None and self.kill_at is None):
            return
        when = self._host.loop.now() + grace_s
        if self.kill_at is None:
            self._stop_signal = number or self.spec.stop_signal
            self.signal(self._stop_signal)
        if self.kill_at is None or when < self.kill_at:
            self._schedule_kill(when)

    def kill(self) -> None:
        if not self.ended:
            self._kill_all_processes()
            self._signal_main_process(signal.SIGKILL)

    def check(self) -> None:
        """Check whether the main process has exited, and handle the exit if so."""
        if self._pidfd < 0:
            return
        now = time.time()
        outcome: records.Exit | None
        try:
            outcome = (
                processes.reap(self.pid, now)
                if self.is_child
                else processes.non_child_exit_status(self.pid, self._start_time, self._pidfd, now)
            )
        except ChildProcessError:
            self.is_child = False
            outcome = processes.non_child_exit_status(self.pid, self._start_time, self._pidfd, now)
        if outcome is not None:
            self._on_main_exit(outcome)

    def write_exit_record(self) -> bool:
        """Write the exit record if needed, and return whether it is on disk. A deleted directory counts as success."""
        if not self.is_recorded:
            assert self.exit is not None, "the task must have exited"
            try:
                self._write_json_atomically("exit.json", self.exit._asdict())
            except FileNotFoundError:
                return True
            except OSError:
                return False
            self.is_recorded = True
        return True

    def delete(self) -> None:
        """Remove the task's directory, cgroups, and scratch paths.

        Call this only when none of its processes is left.
        """
        for path in self.spec.scratch:
            remove_tree(path)
        self._undo_start()

    def _undo_start(self) -> None:
        """Remove everything that ``start`` created.

        The driver's prepared files stay, so that the start can be retried.
        """
        self._group.remove()
        remove_tree(self.directory)

    def _signal_main_process(self, number: int) -> None:
        if self._pidfd >= 0:
            with suppress(ProcessLookupError):
                portable.pidfd_send_signal(self._pidfd, number)

    # -- exit

    def _on_main_exit(self, outcome: records.Exit) -> None:
        """Handle the main process's exit: stop the remaining processes, and finish once they are gone."""
        if self._pidfd >= 0:
            self._host.loop.unwatch_fd(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1
        self._outcome = outcome
        if self.kill_at is not None:
            self._signaled = dict.fromkeys(self._list_pids(), -1)
        self._wait_for_remaining_processes()

    def _wait_for_remaining_processes(self) -> None:
        """If the task is being stopped, give the remaining processes the rest of the grace period."""
        now = self._host.loop.now()
        if self.kill_at is not None and now < self.kill_at and (remaining := self._list_pids()):
            self._signal_remaining_processes(remaining)
            self._host.loop.call_at(min(self.kill_at, now + self._sweep_delay_s), self._wait_for_remaining_processes)
            self._sweep_delay_s = min(2 * self._sweep_delay_s, _SWEEP_LAST_S)
            return
        if self.kill_at is not None and now >= self.kill_at:
            # The status of a startup script that exited on the stop signal would hide that its server was killed.
            self._outcome = records.Exit(signal=signal.SIGKILL, at=time.time())
        if self._kill_timer is not None:
            self._kill_timer.cancel()
        self._sweep_delay_s = _SWEEP_FIRST_S
        self._sweep_until = now + _SWEEP_LIMIT_S
        self._kill_remaining_and_finish()

    def _signal_remaining_processes(self, remaining: list[int]) -> None:
        """Send the stop signal to the processes that outlived the main process.

        A process that has called exec since it was signaled is signaled again, because it may have lost the signal.
        Processes that were started later, for example to clean up, aren't signaled.
        """
        for pid in remaining:
            stat = processes.read_proc_stat(pid)
            if stat is not None and self._signaled.get(pid, stat.stack) != stat.stack:
                self._signaled[pid] = stat.stack
                with suppress(ProcessLookupError):
                    os.kill(pid, self._stop_signal or self.spec.stop_signal)

    def _kill_remaining_and_finish(self) -> None:
        remaining = self._kill_all_processes()
        now = self._host.loop.now()
        if not remaining or now >= self._sweep_until:
            if remaining:
                self._host.log(
                    "warning",
                    "failed to kill remaining processes",
                    task=self.spec.id,
                    pids=",".join(map(str, remaining)),
                )
            self._record_exit_and_clean_up()
            return
        self._host.loop.call_at(now + self._sweep_delay_s, self._kill_remaining_and_finish)
        self._sweep_delay_s = min(2 * self._sweep_delay_s, _SWEEP_LAST_S)

    def _record_exit_and_clean_up(self) -> None:
        assert self._outcome is not None, "the exit status must be known"
        for stream in list(self._pipes):
            while self._write_pipe_chunk_to_log(stream):
                pass
        if self._log is not None:
            with suppress(OSError):
                self._log.write_dropped_output_notice(time.time())
        self._close_output()
        self.exit = self._outcome._replace(oom=self._group.count_oom_kills() > 0)
        if not self.write_exit_record():
            # The disk is full. The exit status stays in memory until it can be written, and is lost only if taskd is
            # killed first.
            self._host.log("error", "failed to write exit record", task=self.spec.id)
        for _, name in _PIPES:
            with suppress(FileNotFoundError):
                os.unlink(f"{self.directory}/{name}")
        self._group.remove()
        if self._dropped_bytes:
            self._host.log("warning", "task output dropped", task=self.spec.id, bytes=self._dropped_bytes)
        self._notify_log_readers()
        waiting, self.on_end = self.on_end, []
        for call in waiting:
            call(self)

    def _kill_all_processes(self) -> list[int]:
        """Kill all of the task's processes, and return the PIDs that were still alive."""
        pids = self._list_pids()
        if not pids or self._group.kill():
            return pids
        self._group.set_frozen(True)
        for pid in set(pids) | set(self._list_pids()):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._group.set_frozen(False)
        return pids

    def _list_pids(self) -> list[int]:
        return self._group.list_pids() if self._group.exists else processes.find_task_pids(self.spec.id, self._session)

    def _schedule_kill(self, when: float) -> None:
        if self._kill_timer is not None:
            self._kill_timer.cancel()
        self.kill_at = when
        self._kill_timer = self._host.loop.call_at(when, self.kill)

    # -- output -------------------------------------------------------------------------------------------------------

    def _open_output(self, inherited: dict[int, int]) -> None:
        self._log = LogWriter(self.directory, bytes_max=self.spec.log_bytes_max, files_max=self.spec.log_files_max)
        for stream, name in _PIPES:
            if stream in inherited:
                pipe = inherited[stream]
                os.set_inheritable(pipe, False)
            elif os.path.exists(f"{self.directory}/{name}"):
                pipe = os.open(f"{self.directory}/{name}", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
            else:
                # Skip a missing pipe. The task has exited, and an earlier taskd drained and deleted the pipe but
                # couldn't record the exit.
                continue
            if self._host.is_root:
                # Enlarge the pipe, so that the task can write more without blocking while taskd is down. Do this only
                # as root, because other users have one size limit for all of their pipes together.
                with suppress(OSError):
                    fcntl.fcntl(pipe, portable.F_SETPIPE_SZ, _PIPE_BYTES)
            self._pipes[stream] = pipe
            self._host.loop.watch_fd(pipe, READ, lambda _, stream=stream: self._on_output(stream))  # type: ignore[misc]

    def _on_output(self, stream: int) -> None:
        for _ in range(_CHUNKS_PER_ROUND):
            if not self._write_pipe_chunk_to_log(stream):
                break
        self._notify_log_readers()

    def _write_pipe_chunk_to_log(self, stream: int) -> int:
        assert self._log is not None, "the log must be open while the pipes are"
        return self._log.write_chunk_from_pipe(self._pipes[stream], stream, time.time())

    def _notify_log_readers(self) -> None:
        waiting, self.on_log = self.on_log, []
        for call in waiting:
            call()

    def _close_output(self) -> None:
        for pipe in self._pipes.values():
            self._host.loop.unwatch_fd(pipe)
            os.close(pipe)
        self._pipes.clear()
        if self._log is not None:
            self._dropped_bytes = self._log.dropped_bytes
            self._log.close()
            self._log = None

    # -- files --------------------------------------------------------------------------------------------------------

    def _watch_main_process(self, pidfd: int) -> None:
        self._pidfd = pidfd
        # Every task is a session leader, so its session ID equals its PID. The pidfd guarantees that the PID refers to
        # this task.
        self._session = self.pid
        self._host.loop.watch_fd(pidfd, select.EPOLLIN, lambda _: self.check())

    def _reserve_disk_space(self, name: str) -> None:
        """Reserve disk space for a file that is written later."""
        with open(self._open_temp_file(name), "wb") as file:
            file.write(bytes(_RECORD_BYTES))

    def _write_json_atomically(self, name: str, value: records.Json) -> None:
        with open(self._open_temp_file(name), "w") as file:
            json.dump(value, file)
            file.truncate()
        os.replace(f"{self.directory}/.tmp-{name}", f"{self.directory}/{name}")

    def _open_temp_file(self, name: str) -> int:
        return os.open(f"{self.directory}/.tmp-{name}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def _read_json_file(self, name: str) -> records.Json:
        with open(f"{self.directory}/{name}") as file:
            return records.parse_json_object(file.read())
