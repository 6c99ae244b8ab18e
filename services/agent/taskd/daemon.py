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

from swarmbus.agent.taskd.build import build_number
from swarmbus.agent.taskd.cgroups import Cgroups
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.agent.taskd.launch import PYTHON_OPTIONS, Launcher
from swarmbus.agent.taskd.loop import Loop, Timer
from swarmbus.agent.taskd.processes import become_subreaper
from swarmbus.agent.taskd.records import (
    BadRecord,
    Json,
    TaskSpec,
    Version,
    check_id,
    info_to_json,
    known_fields,
    read_object,
    spec_from_json,
)
from swarmbus.agent.taskd.server import Connection, Server
from swarmbus.agent.taskd.stale_daemons import TASKS_DIR, kill_displaced
from swarmbus.agent.taskd.subreaper import dismiss, find_keepers, fork_keeper, own_keeper
from swarmbus.agent.taskd.task import Host, Task
from swarmbus.agent.taskd.wire import FAILED, FULL, FULL_ERRORS, INVALID, LIST_MAX, NOT_FOUND, PROTOCOL

IDLE_EXIT_S = 60.0
RECORD_RETRY_S = 1.0
"""Delay before retrying to record task exits after the disk was full."""
READERS_MAX = 256
"""Maximum number of pending ``await_log`` requests per task.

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
    settings = _parse(argv[1:])
    os.umask(0o022)
    os.chdir("/")
    if settings.resume_fd < 0:
        _close_leaked_descriptors(settings.ready_fd)
    inherited = _read_inheritance(settings.resume_fd)
    lock = _inherit(inherited["lock"]) if inherited else _lock(f"{settings.tasks_dir}/.lock")
    if lock < 0:
        log("info", "taskd is already running", tasks_dir=settings.tasks_dir)
        return 0
    if not inherited:
        kill_displaced(f"{settings.tasks_dir}/.lock")
        fork_keeper(settings.tasks_dir)
    become_subreaper()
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

    def __init__(self, settings: Settings, argv: list[str], lock: int, inherited: Json) -> None:
        self._settings = settings
        self._argv = argv
        self._lock = lock
        self._build = build_number()
        self._loop = Loop()
        self._tasks: dict[str, Task] = {}
        self._quit_when_empty = False
        self._is_terminated = False
        """Whether SIGTERM was received.

        If so, taskd doesn't delay its exit to retry writing task exit records, because the host may be shutting down.
        """
        self._idle: Timer | None = None
        self._last_request_at = self._loop.now()
        self._successor: tuple[str, str] | None = None
        self._cgroups = Cgroups.of(settings.tasks_dir)
        self._launcher = Launcher(_part(inherited, "launcher"))
        self._host = Host(self._loop, self._cgroups, self._launcher, log)
        listener = socket.socket(fileno=_inherit(inherited["listener"])) if inherited else Server.bind(settings.socket)
        self._server = Server(self._loop, listener, self._on_request, self._maybe_exit)
        self._loop.on_signal(signal.SIGTERM, self._on_terminate)
        self._loop.on_signal(signal.SIGCHLD, self._on_children)
        for number in (signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        self._operations: dict[str, Callable[[Connection, Json], Json | None]] = {
            "version": self._version,
            "start": self._start,
            "inspect": lambda _, request: info_to_json(self._task(request).info),
            "list": self._list,
            "wait": self._wait,
            "signal": self._signal,
            "stop": self._stop,
            "kill": self._kill,
            "remove": self._remove,
            "await_log": self._await_log,
            "stats": lambda _, request: self._task(request).usage()._asdict(),
            "reexec": self._reexec,
            "quit_when_empty": self._on_quit_when_empty,
            "stop_all": self._stop_all,
        }
        self._load(_part(inherited, "tasks"))
        self._old_keepers = [pid for pid in find_keepers(settings.tasks_dir) if pid != os.getppid()]
        self._dismiss_old_keepers()
        self._on_children()
        log("info", "ready", tasks=len(self._tasks), living=self._running_count(), resumed=bool(inherited))

    def run(self) -> None:
        """Serve requests until the daemon exits or re-executes."""
        self._maybe_exit()
        self._loop.run()
        self._server.flush()
        if self._successor is not None:
            self._exec_successor(*self._successor)
        with suppress(FileNotFoundError):
            os.unlink(self._settings.socket)
        self._cgroups.remove()
        log("info", "exiting")
        dismiss([*find_keepers(self._settings.tasks_dir), *own_keeper()])

    # -- requests -----------------------------------------------------------------------------------------------------

    def _on_request(self, connection: Connection, request: Json) -> None:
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
        except (BadRecord, KeyError, TypeError, ValueError) as error:
            connection.send_error(seq, INVALID, f"{type(error).__name__}: {error}")
        except OSError as error:
            log("warning", "request failed", op=request.get("op"), error=error)
            connection.send_error(seq, FULL if error.errno in FULL_ERRORS else FAILED, str(error))
        else:
            if result is not None:
                connection.send_result(seq, result)

    def _task(self, request: Json) -> Task:
        task = self._tasks.get(check_id(request.get("id")))
        if task is None:
            raise NoSuchTask(request.get("id"))
        return task

    def _version(self, _: Connection, _request: Json) -> Json:
        # Cancel any pending request to exit, because a client that requests the version is about to use this daemon.
        self._quit_when_empty = self._is_terminated = False
        return Version(
            PROTOCOL,
            self._build,
            os.getpid(),
            self._settings.tasks_dir,
            self._cgroups.kill_by,
            self._cgroups.unenforced,
        )._asdict()

    def _start(self, _: Connection, request: Json) -> Json:
        spec = spec_from_json(request.get("spec"))
        task = self._tasks.get(spec.id)
        if task is None:
            task = Task(self._host, f"{self._settings.tasks_dir}/{spec.id}", spec)
            task.start()
            task.on_end.append(self._ended)
            self._tasks[spec.id] = task
        return info_to_json(task.info)

    def _list(self, _: Connection, request: Json) -> Json:
        after = str(request.get("after", ""))
        chosen = sorted(task_id for task_id in self._tasks if task_id > after)
        tasks = [info_to_json(self._tasks[task_id].info) for task_id in chosen[:LIST_MAX]]
        return {"tasks": tasks, "more": len(chosen) > LIST_MAX}

    def _wait(self, connection: Connection, request: Json) -> Json | None:
        return self._respond_on_exit(self._task(request), connection, request)

    def _signal(self, _: Connection, request: Json) -> Json:
        self._task(request).signal(_number(request, "number"))
        return {}

    def _stop(self, connection: Connection, request: Json) -> Json | None:
        task = self._task(request)
        task.stop(_number(request, "number"), _seconds(request, "grace_s"))
        return self._respond_on_exit(task, connection, request)

    def _kill(self, connection: Connection, request: Json) -> Json | None:
        task = self._task(request)
        task.kill()
        return self._respond_on_exit(task, connection, request)

    def _remove(self, connection: Connection, request: Json) -> Json | None:
        task_id = check_id(request.get("id"))
        if task_id not in self._tasks:
            # Delete the directory anyway, because the task may have been skipped at startup due to a damaged record.
            remove_tree(f"{self._settings.tasks_dir}/{task_id}")
        task = self._task(request)

        def remove(ended: Task) -> None:
            if self._tasks.get(ended.spec.id) is ended:
                del self._tasks[ended.spec.id]
                ended.delete()
            connection.send_result(request.get("seq"), {})

        if task.ended:
            remove(task)
        else:
            task.on_end.append(remove)
            task.kill()
        return None

    def _respond_on_exit(self, task: Task, connection: Connection, request: Json) -> Json | None:
        if task.ended:
            return info_to_json(task.info)
        task.on_end.append(lambda ended: connection.send_result(request.get("seq"), info_to_json(ended.info)))
        return None

    def _await_log(self, connection: Connection, request: Json) -> Json | None:
        task = self._task(request)
        position = (_number(request, "segment"), _number(request, "records"))
        if task.ended or task.log_position() > position:
            return {"ended": task.ended}
        if len(task.on_log) >= READERS_MAX:
            # Make space by responding early to the oldest request. If that reader is still connected, it repeats its
            # request.
            task.on_log.pop(0)()
        task.on_log.append(lambda: connection.send_result(request.get("seq"), {"ended": task.ended}))
        return None

    # -- exits

    def _running_count(self) -> int:
        return sum(not task.ended for task in self._tasks.values())

    def _ended(self, task: Task) -> None:
        self._dismiss_old_keepers()
        self._maybe_exit()

    def _dismiss_old_keepers(self) -> None:
        """Kill the idle parent processes ("keepers") of earlier taskds, once no running task can be a child of one of
        them.
        """
        if self._old_keepers and all(task.ended or task.is_child for task in self._tasks.values()):
            dismiss(self._old_keepers)
            self._old_keepers.clear()

    def _maybe_exit(self) -> None:
        """Exit if that was requested and is possible, and otherwise schedule the idle check."""
        if self._idle is not None:
            self._idle.cancel()
            self._idle = None
        if not self._is_terminated and not all(task.record() for task in self._tasks.values() if task.ended):
            self._idle = self._loop.call_at(self._loop.now() + RECORD_RETRY_S, self._maybe_exit)
            return
        if self._running_count():
            return
        if self._quit_when_empty:
            self._loop.stop()
        else:
            self._idle = self._loop.call_at(self._loop.now() + self._settings.idle_exit_s, self._on_idle)

    def _on_idle(self) -> None:
        """Exit after the idle timeout, even if clients are connected.

        A client starts a new taskd for its next request.
        """
        if self._loop.now() < self._last_request_at + self._settings.idle_exit_s:
            self._maybe_exit()
        elif not self._running_count():
            self._loop.stop()

    def _on_terminate(self) -> None:
        log("info", "terminating", living=self._running_count())
        self._quit_when_empty = self._is_terminated = True
        self._maybe_exit()

    def _on_quit_when_empty(self, connection: Connection, request: Json) -> None:
        connection.send_result(request.get("seq"), {})
        self._quit_when_empty = True
        self._maybe_exit()

    def _stop_all(self, connection: Connection, request: Json) -> None:
        grace_s = _seconds(request, "grace_s")

        def finish(_: Task | None = None) -> None:
            if self._running_count():
                return
            for task in self._tasks.values():
                task.delete()
            self._tasks.clear()
            connection.send_result(request.get("seq"), {})
            self._loop.stop()

        for task in list(self._tasks.values()):
            if not task.ended:
                task.on_end.append(finish)
                task.stop(0, grace_s)
        finish()

    def _on_children(self) -> None:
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

    def _load(self, inherited: Json) -> None:
        for name in sorted(os.listdir(self._settings.tasks_dir)):
            directory = f"{self._settings.tasks_dir}/{name}"
            if name.startswith(".") or not os.path.isdir(directory):
                continue
            try:
                task = self._load_one(name, directory, _part(inherited, name))
            except BadRecord as error:
                log("error", "failed to load task", directory=directory, error=error)
                continue
            if task is not None:
                self._tasks[name] = task
                if not task.ended:
                    task.on_end.append(self._ended)

    def _load_one(self, name: str, directory: str, inherited: Json) -> Task | None:
        try:
            with open(f"{directory}/spec.json") as file:
                spec = spec_from_json(known_fields(TaskSpec, read_object(file.read())))
        except FileNotFoundError:
            # Delete a directory that has no spec. The spec is written first, so the task's start was interrupted right
            # after the directory was created.
            remove_tree(directory)
            return None
        return Task.load(self._host, directory, spec, inherited)

    def _reexec(self, connection: Connection, request: Json) -> None:
        self._successor = (str(request["executable"]), str(request["main"]))
        before = self._settings
        self._settings = before._replace(
            tasks_dir=str(request.get("tasks_dir", before.tasks_dir)), socket=str(request.get("socket", before.socket))
        )
        connection.send_result(request.get("seq"), {})
        self._loop.stop()

    def _exec_successor(self, executable: str, main_file: str) -> None:
        """Exec a newer taskd in this process, so that the tasks remain its children and their descriptors stay open."""
        state = {
            "lock": self._lock,
            "listener": self._server.listener.fileno(),
            "launcher": self._launcher.hand_over(),
            "tasks": {task_id: task.hand_over() for task_id, task in self._tasks.items() if not task.is_recorded},
        }
        os.set_inheritable(self._lock, True)
        os.set_inheritable(self._server.listener.fileno(), True)
        handover = os.memfd_create("taskd-handover", 0)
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


def _parse(arguments: list[str]) -> Settings:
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


def _lock(path: str) -> int:
    """Acquire the lock that ensures one taskd per directory. Return its descriptor, or -1 if another taskd holds it."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return -1
    return descriptor


def _read_inheritance(descriptor: int) -> Json:
    if descriptor < 0:
        return {}
    with open(_inherit(descriptor), "rb") as file:
        file.seek(0)
        return read_object(file.read())


def _inherit(descriptor: object) -> int:
    """Adopt an inherited descriptor, and keep tasks from inheriting it."""
    number = int(str(descriptor))
    os.set_inheritable(number, False)
    return number


def _part(inherited: Json, name: str) -> Json:
    """Return one section of the handed-over state, or an empty one if it is missing."""
    part = inherited.get(name)
    return part if isinstance(part, dict) else {}


def _number(request: Json, name: str) -> int:
    value = request.get(name, 0)
    if not isinstance(value, int):
        raise BadRecord(f"the request field {name} is not a number")
    return value


def _seconds(request: Json, name: str) -> float:
    value = request.get(name, 0.0)
    if not isinstance(value, int | float) or not 0 <= value < 1e9:
        raise BadRecord(f"the request field {name} is not a number of seconds")
    return float(value)
