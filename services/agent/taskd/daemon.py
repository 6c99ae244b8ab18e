"""The main logic of taskd, the daemon that supervises native process tasks.

The daemon handles requests, and takes over the tasks of the previous taskd process.

It never exits on its own while a task is running. It exits on request, or after a period without running tasks or
clients.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from swarmbus.agent.taskd import processes, records
from swarmbus.agent.taskd.build import compute_source_checksum
from swarmbus.agent.taskd.cgroups import NodeCgroups
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.agent.taskd.launch import PYTHON_OPTIONS, TaskLauncher
from swarmbus.agent.taskd.loop import EpollEventLoop, Timer
from swarmbus.agent.taskd.server import Connection, Server
from swarmbus.agent.taskd.stale_daemons import TASKS_DIR, kill_stale_daemons
from swarmbus.agent.taskd.subreaper import (
    find_own_subreaper,
    find_subreaper_pids,
    fork_subreaper_parent,
    kill_processes,
)
from swarmbus.agent.taskd.task import SharedTaskContext, Task
from swarmbus.agent.taskd.wire import FAILED, FULL, FULL_ERRORS, INVALID, LIST_MAX, NOT_FOUND, PROTOCOL
from swarmbus.kit import portable

IDLE_EXIT_S = 60.0
RECORD_RETRY_S = 1.0
"""Delay before retrying to record task exits after the disk was full."""
READERS_MAX = 256
"""Maximum number of pending ``wait_for_output_or_exit`` requests per task.

The count includes requests from readers that have disconnected, because taskd can't detect those. An agent never has
this many active readers at one time.
"""


class Settings(NamedTuple):
    """taskd's command-line options, each written as ``--name=value``.

    They are parsed by hand, because importing argparse would double taskd's memory use.
    """

    tasks_dir: str
    socket: str
    idle_exit_s: float = IDLE_EXIT_S
    """Exit after this long without tasks or clients."""
    ready_fd: int = -1
    """A file descriptor that taskd writes to and closes once its socket is listening, to signal readiness."""
    resume_fd: int = -1
    """A file descriptor from which taskd reads the state that it saved before re-executing itself for an upgrade."""


class NoSuchTask(Exception):
    """A request for a task that taskd does not have."""


def main(argv: list[str]) -> int:
    """Run the daemon and return its exit code."""
    settings = _parse_arguments(argv[1:])
    os.umask(0o022)
    os.chdir("/")
    if settings.resume_fd < 0:
        _close_leaked_descriptors(settings.ready_fd)
    inherited = _read_reexec_state(settings.resume_fd)
    lock = (
        _adopt_inherited_fd(inherited["lock"]) if inherited else _acquire_instance_lock(f"{settings.tasks_dir}/.lock")
    )
    if lock < 0:
        log("info", "taskd is already running", tasks_dir=settings.tasks_dir)
        return 0
    if not inherited:
        kill_stale_daemons(f"{settings.tasks_dir}/.lock")
        fork_subreaper_parent(settings.tasks_dir)
    processes.become_subreaper()
    daemon = Daemon(settings, argv, lock, inherited)
    if settings.ready_fd >= 0:
        # Ignore a broken pipe, because the process that started taskd may have exited.
        with suppress(BrokenPipeError):
            os.write(settings.ready_fd, b"1")
        os.close(settings.ready_fd)
    daemon.run()
    return 0


def log(level: str, event: str, **fields: object) -> None:
    now = time.time()
    moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(now))
    text = "".join(f" {name}={value}" for name, value in fields.items())
    sys.stderr.write(f"{moment}.{int(now % 1 * 1000):03}Z {level.upper():<8} taskd - {event}{text}\n")
    sys.stderr.flush()


class Daemon:
    """The daemon's state and request handlers."""

    def __init__(self, settings: Settings, argv: list[str], lock: int, inherited: records.Json) -> None:
        self._settings = settings
        self._argv = argv
        self._lock = lock
        self._build = compute_source_checksum()
        self._loop = EpollEventLoop()
        self._tasks: dict[str, Task] = {}
        self._quit_when_empty = False
        self._is_terminated = False
        """Whether SIGTERM was received.

        If so, taskd doesn't delay its exit to retry writing task exit records, because the host may be shutting down.
        """
        self._idle: Timer | None = None
        self._last_request_at = self._loop.now()
        self._successor: tuple[str, str] | None = None
        self._cgroups = NodeCgroups.of(settings.tasks_dir)
        self._launcher = TaskLauncher(_get_reexec_state_section(inherited, "launcher"))
        self._host = SharedTaskContext(self._loop, self._cgroups, self._launcher, log)
        listener = (
            socket.socket(fileno=_adopt_inherited_fd(inherited["listener"]))
            if inherited
            else Server.bind(settings.socket)
        )
        self._server = Server(self._loop, listener, self._on_request, self._maybe_exit)
        self._loop.add_signal_handler(signal.SIGTERM, self._on_terminate)
        self._loop.add_signal_handler(signal.SIGCHLD, self._reap_children)
        for number in (signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        self._operations: dict[str, Callable[[Connection, records.Json], records.Json | None]] = {
            "version": self._handle_version,
            "start": self._handle_start_task,
            "inspect": lambda _, request: records.info_to_json(self._get_requested_task(request).info),
            "list": self._handle_list_tasks,
            "wait": self._handle_wait_task,
            "signal": self._handle_signal_task,
            "stop": self._handle_stop_task,
            "kill": self._handle_kill_task,
            "remove": self._handle_remove_task,
            "await_log": self._handle_wait_for_log_output,
            "stats": lambda _, request: self._get_requested_task(request).usage()._asdict(),
            "reexec": self._handle_reexec,
            "quit_when_empty": self._on_quit_when_empty,
            "stop_all": self._handle_stop_all_tasks,
        }
        self._load_tasks(_get_reexec_state_section(inherited, "tasks"))
        self._old_keepers = [pid for pid in find_subreaper_pids(settings.tasks_dir) if pid != os.getppid()]
        self._dismiss_old_keepers()
        self._reap_children()
        log("info", "ready", tasks=len(self._tasks), living=self._count_running_tasks(), resumed=bool(inherited))

    def run(self) -> None:
        """Serve requests until the daemon exits or re-executes."""
        self._maybe_exit()
        self._loop.run()
        self._server.flush()
        if self._successor is not None:
            self._exec_newer_taskd(*self._successor)
        with suppress(FileNotFoundError):
            os.unlink(self._settings.socket)
        self._cgroups.remove()
        log("info", "exiting")
        kill_processes([*find_subreaper_pids(self._settings.tasks_dir), *find_own_subreaper()])

    # -- requests -----------------------------------------------------------------------------------------------------

    def _on_request(self, connection: Connection, request: records.Json) -> None:
        self._last_request_at = self._loop.now()
        seq = request.get("seq")
        operation = self._operations.get(str(request.get("op")))
        if operation is None:
            connection.send_error(seq, INVALID, f"no operation {request.get('op')!r}")
            return
        try:
            result = operation(connection, request)
        except NoSuchTask as error:
            connection.send_error(seq, NOT_FOUND, f"no task {error}")
        except (records.MalformedRecord, KeyError, TypeError, ValueError) as error:
            connection.send_error(seq, INVALID, f"{type(error).__name__}: {error}")
        except OSError as error:
            log("warning", "request failed", op=request.get("op"), error=error)
            connection.send_error(seq, FULL if error.errno in FULL_ERRORS else FAILED, str(error))
        else:
            if result is not None:
                connection.send_result(seq, result)

    def _get_requested_task(self, request: records.Json) -> Task:
        task = self._tasks.get(records.validate_task_id(request.get("id")))
        if task is None:
            raise NoSuchTask(request.get("id"))
        return task

    def _handle_version(self, _: Connection, _request: records.Json) -> records.Json:
        # Cancel any pending request to exit, because a client that requests the version is about to use this daemon.
        self._quit_when_empty = self._is_terminated = False
        return records.TaskdVersionInfo(
            PROTOCOL,
            self._build,
            os.getpid(),
            self._settings.tasks_dir,
            self._cgroups.kill_mechanism,
            self._cgroups.unenforced_limits,
            self._cgroups.v2_directory,
        )._asdict()

    def _handle_start_task(self, _: Connection, request: records.Json) -> records.Json:
        spec = records.spec_from_json(request.get("spec"))
        task = self._tasks.get(spec.id)
        if task is None:
            task = Task(self._host, f"{self._settings.tasks_dir}/{spec.id}", spec)
            task.start()
            task.on_end.append(self._on_task_exited)
            self._tasks[spec.id] = task
        return records.info_to_json(task.info)

    def _handle_list_tasks(self, _: Connection, request: records.Json) -> records.Json:
        after = str(request.get("after", ""))
        chosen = sorted(task_id for task_id in self._tasks if task_id > after)
        tasks = [records.info_to_json(self._tasks[task_id].info) for task_id in chosen[:LIST_MAX]]
        return {"tasks": tasks, "more": len(chosen) > LIST_MAX}

    def _handle_wait_task(self, connection: Connection, request: records.Json) -> records.Json | None:
        return self._respond_when_task_exits(self._get_requested_task(request), connection, request)

    def _handle_signal_task(self, _: Connection, request: records.Json) -> records.Json:
        self._get_requested_task(request).signal(_get_int_field(request, "number"))
        return {}

    def _handle_stop_task(self, connection: Connection, request: records.Json) -> records.Json | None:
        task = self._get_requested_task(request)
        task.stop(_get_int_field(request, "number"), _get_seconds_field(request, "grace_s"))
        return self._respond_when_task_exits(task, connection, request)

    def _handle_kill_task(self, connection: Connection, request: records.Json) -> records.Json | None:
        task = self._get_requested_task(request)
        task.kill()
        return self._respond_when_task_exits(task, connection, request)

    def _handle_remove_task(self, connection: Connection, request: records.Json) -> records.Json | None:
        task_id = records.validate_task_id(request.get("id"))
        if task_id not in self._tasks:
            # Delete the directory anyway, because the task may have been skipped at startup due to a damaged record.
            remove_tree(f"{self._settings.tasks_dir}/{task_id}")
        task = self._get_requested_task(request)

        def delete_and_respond(ended: Task) -> None:
            if self._tasks.get(ended.spec.id) is ended:
                del self._tasks[ended.spec.id]
                ended.delete()
            connection.send_result(request.get("seq"), {})

        if task.ended:
            delete_and_respond(task)
        else:
            task.on_end.append(delete_and_respond)
            task.kill()
        return None

    def _respond_when_task_exits(
        self, task: Task, connection: Connection, request: records.Json
    ) -> records.Json | None:
        if task.ended:
            return records.info_to_json(task.info)
        task.on_end.append(lambda ended: connection.send_result(request.get("seq"), records.info_to_json(ended.info)))
        return None

    def _handle_wait_for_log_output(self, connection: Connection, request: records.Json) -> records.Json | None:
        task = self._get_requested_task(request)
        position = (_get_int_field(request, "segment"), _get_int_field(request, "records"))
        if task.ended or task.log_position() > position:
            return {"ended": task.ended}
        if len(task.on_log) >= READERS_MAX:
            # Too many log requests are waiting, so respond to the oldest one now. If its client is still connected, the
            # client repeats the request.
            task.on_log.pop(0)()
        task.on_log.append(lambda: connection.send_result(request.get("seq"), {"ended": task.ended}))
        return None

    # -- exits

    def _count_running_tasks(self) -> int:
        return sum(not task.ended for task in self._tasks.values())

    def _on_task_exited(self, task: Task) -> None:
        self._dismiss_old_keepers()
        self._maybe_exit()

    def _dismiss_old_keepers(self) -> None:
        """Kill the idle parent processes ("keepers") of earlier taskds, once no running task can be a child of one of
        them.
        """
        if self._old_keepers and all(task.ended or task.is_child for task in self._tasks.values()):
            kill_processes(self._old_keepers)
            self._old_keepers.clear()

    def _maybe_exit(self) -> None:
        """Exit if that was requested and is possible, and otherwise schedule the idle check."""
        if self._idle is not None:
            self._idle.cancel()
            self._idle = None
        if not self._is_terminated and not all(task.write_exit_record() for task in self._tasks.values() if task.ended):
            self._idle = self._loop.call_at(self._loop.now() + RECORD_RETRY_S, self._maybe_exit)
            return
        if self._count_running_tasks():
            return
        if self._quit_when_empty:
            self._loop.stop()
        else:
            self._idle = self._loop.call_at(self._loop.now() + self._settings.idle_exit_s, self._on_idle_timeout)

    def _on_idle_timeout(self) -> None:
        """Exit after the idle timeout, even if clients are connected.

        A client starts a new taskd for its next request.
        """
        if self._loop.now() < self._last_request_at + self._settings.idle_exit_s:
            self._maybe_exit()
        elif not self._count_running_tasks():
            self._loop.stop()

    def _on_terminate(self) -> None:
        log("info", "terminating", living=self._count_running_tasks())
        self._quit_when_empty = self._is_terminated = True
        self._maybe_exit()

    def _on_quit_when_empty(self, connection: Connection, request: records.Json) -> None:
        connection.send_result(request.get("seq"), {})
        self._quit_when_empty = True
        self._maybe_exit()

    def _handle_stop_all_tasks(self, connection: Connection, request: records.Json) -> None:
        grace_s = _get_seconds_field(request, "grace_s")

        def exit_if_all_stopped(_: Task | None = None) -> None:
            if self._count_running_tasks():
                return
            for task in self._tasks.values():
                task.delete()
            self._tasks.clear()
            connection.send_result(request.get("seq"), {})
            self._loop.stop()

        for task in list(self._tasks.values()):
            if not task.ended:
                task.on_end.append(exit_if_all_stopped)
                task.stop(0, grace_s)
        exit_if_all_stopped()

    def _reap_children(self) -> None:
        """Reap exited child processes. For a task's main process, also record the task's exit."""
        by_pid = {task.pid: task for task in self._tasks.values() if not task.ended}
        with suppress(ChildProcessError):
            while True:
                found = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if found is None:
                    return
                task = by_pid.pop(found.si_pid, None)
                if task is not None:
                    task.check()
                else:
                    os.waitpid(found.si_pid, os.WNOHANG)

    # -- adopting the tasks of a previous taskd

    def _load_tasks(self, inherited: records.Json) -> None:
        for name in sorted(os.listdir(self._settings.tasks_dir)):
            directory = f"{self._settings.tasks_dir}/{name}"
            if name.startswith(".") or not os.path.isdir(directory):
                continue
            try:
                task = self._load_task(name, directory, _get_reexec_state_section(inherited, name))
            except records.MalformedRecord as error:
                log("error", "failed to load task", directory=directory, error=error)
                continue
            if task is not None:
                self._tasks[name] = task
                if not task.ended:
                    task.on_end.append(self._on_task_exited)

    def _load_task(self, name: str, directory: str, inherited: records.Json) -> Task | None:
        try:
            with open(f"{directory}/spec.json") as file:
                spec = records.spec_from_json(
                    records.filter_known_fields(records.TaskSpec, records.parse_json_object(file.read()))
                )
        except FileNotFoundError:
            # Delete a directory that has no spec. The spec is written first, so the task's start was interrupted right
            # after the directory was created.
            remove_tree(directory)
            return None
        return Task.load(self._host, directory, spec, inherited)

    def _handle_reexec(self, connection: Connection, request: records.Json) -> None:
        self._successor = (str(request["executable"]), str(request["main"]))
        before = self._settings
        self._settings = before._replace(
            tasks_dir=str(request.get("tasks_dir", before.tasks_dir)), socket=str(request.get("socket", before.socket))
        )
        connection.send_result(request.get("seq"), {})
        self._loop.stop()

    def _exec_newer_taskd(self, executable: str, main_file: str) -> None:
        """Exec a newer taskd in this process, so that the tasks remain its children and their descriptors stay open."""
        state = {
            "lock": self._lock,
            "listener": self._server.listener.fileno(),
            "launcher": self._launcher.export_state_for_reexec(),
            "tasks": {
                task_id: task.export_state_for_reexec() for task_id, task in self._tasks.items() if not task.is_recorded
            },
        }
        os.set_inheritable(self._lock, True)
        os.set_inheritable(self._server.listener.fileno(), True)
        handover = portable.memfd_create("taskd-handover", 0)
        os.write(handover, json.dumps(state).encode())
        path_args = [f"{TASKS_DIR}{self._settings.tasks_dir}", f"--socket={self._settings.socket}"]
        others = (TASKS_DIR, "--socket=", "--ready-fd=", "--resume-fd=")
        other_args = [argument for argument in self._argv[1:] if not argument.startswith(others)]
        log("info", "reexec", main=main_file)
        # Ignore SIGTERM during the exec, so that it can't kill this process, which is the parent of all tasks.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        os.execv(  # noqa: S606 - no shell is used, and the arguments are trusted
            executable,
            [executable, *PYTHON_OPTIONS, main_file, *path_args, *other_args, f"--resume-fd={handover}"],
        )


def _parse_arguments(arguments: list[str]) -> Settings:
    given: dict[str, str] = {}
    for argument in arguments:
        name, _, value = argument.removeprefix("--").partition("=")
        given[name.replace("-", "_")] = value
    return Settings(
        given["tasks_dir"],
        given["socket"],
        float(given.get("idle_exit_s", IDLE_EXIT_S)),
        int(given.get("ready_fd", -1)),
        int(given.get("resume_fd", -1)),
    )


def _close_leaked_descriptors(except_fd: int) -> None:
    """Close descriptors that the parent leaked, which taskd and its tasks would otherwise hold for days."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor > 2 and descriptor != except_fd:
            # Ignore errors, because one listed descriptor belonged to the directory listing itself and is already
            # closed.
            with suppress(OSError):
                os.close(descriptor)
    if except_fd >= 0:
        os.set_inheritable(except_fd, False)


def _acquire_instance_lock(path: str) -> int:
    """Acquire the lock that ensures one taskd per directory. Return its descriptor, or -1 if another taskd holds it."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return -1
    return descriptor


def _read_reexec_state(descriptor: int) -> records.Json:
    if descriptor < 0:
        return {}
    with open(_adopt_inherited_fd(descriptor), "rb") as file:
        file.seek(0)
        return records.parse_json_object(file.read())


def _adopt_inherited_fd(descriptor: object) -> int:
    """Adopt an inherited descriptor, and keep tasks from inheriting it."""
    number = int(str(descriptor))
    os.set_inheritable(number, False)
    return number


def _get_reexec_state_section(inherited: records.Json, name: str) -> records.Json:
    """Return one section of the handed-over state, or an empty one if it is missing."""
    part = inherited.get(name)
    return part if isinstance(part, dict) else {}


def _get_int_field(request: records.Json, name: str) -> int:
    value = request.get(name, 0)
    if not isinstance(value, int):
        raise records.MalformedRecord(f"the request field {name} is not a number")
    return value


def _get_seconds_field(request: records.Json, name: str) -> float:
    value = request.get(name, 0.0)
    if not isinstance(value, int | float) or not 0 <= value < 1e9:
        raise records.MalformedRecord(f"the request field {name} is not a number of seconds")
    return float(value)
