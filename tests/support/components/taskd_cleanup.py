"""Stops all of a taskd's tasks and the taskd itself, whether it's running, was killed, or never started."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

from swarmbus.agent.drivers.process.taskd_client import MAIN_FILE
from swarmbus.agent.taskd.launch import PYTHON_OPTIONS
from swarmbus.agent.taskd.records import Json
from swarmbus.agent.taskd.wire import FrameDecoder, encode_frame
from swarmbus.kit import portable
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.waiting import scaled

WITHIN_S = 30.0


def stop_all(worker_dir: Path, path: Path, grace_s: float = 0.0) -> None:
    tasks_dir = worker_dir.absolute() / "tasks"
    if tasks_dir.is_dir():
        try:
            response = _request_stop(_connect(tasks_dir, path), grace_s)
        except ConnectionResetError, BrokenPipeError:
            # The taskd had no tasks and was about to exit. A new one gives the same response.
            response = _request_stop(_connect(tasks_dir, path), grace_s)
        assert "error" not in response, response


def _connect(tasks_dir: Path, path: Path) -> socket.socket:
    """Connect to the directory's taskd. If none is running, start one to clean up after a killed one."""
    end = SystemClock().monotonic() + scaled(WITHIN_S)
    while True:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.connect(str(path))
        except FileNotFoundError, ConnectionRefusedError:
            connection.close()
            assert SystemClock().monotonic() < end, "no taskd listens, and none can be started"
            _start(tasks_dir, path)
        else:
            return connection


def _start(tasks_dir: Path, path: Path) -> None:
    """Start a taskd. Return when it's listening, or when it has exited because another one is still running."""
    ready, ready_in_child = os.pipe()
    os.set_inheritable(ready_in_child, True)
    arguments = (f"--tasks-dir={tasks_dir}", f"--socket={path.absolute()}", f"--ready-fd={ready_in_child}")
    command = (sys.executable, *PYTHON_OPTIONS, str(MAIN_FILE), *arguments)
    pid = portable.spawn_in_new_session(sys.executable, command, os.environ, file_actions=())
    os.close(ready_in_child)
    if not os.read(ready, 1):
        os.waitpid(pid, 0)
    os.close(ready)


def _request_stop(connection: socket.socket, grace_s: float) -> Json:
    connection.settimeout(grace_s + WITHIN_S)
    unpacker = FrameDecoder()
    with connection:
        connection.sendall(encode_frame({"seq": 1, "op": "stop_all", "grace_s": grace_s}))
        while data := connection.recv(1 << 16):
            for message in unpacker.feed(data):
                return message
    raise ConnectionResetError("taskd ended without an answer")
