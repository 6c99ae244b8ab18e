"""``supervisor up --detach``: runs the node in the background, and reports when it is ready or why it exited.

The log is stored next to the state directory (``STATE_DIR.log``) and not inside it, because leaving the cluster empties
that directory.

The node is a fork of the command's process, so Python starts only once. While the node loads its code, the command
reads the settings and sends them through a pipe. The node doesn't inherit the terminal or any other file descriptor of
the command's caller.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

from swarmbus.cli.node.progress import open_cli_message_bus, show_node_progress
from swarmbus.kit.bus import zmq_dialer  # noqa: F401 - imported before the fork, because the parent and the child both need it
from swarmbus.kit.bus.api import LocalAddress
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.messages import supervise
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.processes import close_inherited_descriptors, wait_for_exit
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.settings_subprocess import receive_settings, send_settings

READY_WITHIN_S = 120.0
UNLOCKED_WITHIN_S = 30.0
"""How long to wait for an unlocked node to become ready. It may be waiting for other managers that are still locked."""
CHECK_INTERVAL_S = 0.03
READY, LOCKED, STARTING = "ready", "locked", "starting"
SERVING = frozenset({READY})
REASON = "supervisor: "
"""The prefix of the log line that gives the reason for a node's exit."""
REASON_BYTES_MAX = 65536

GetSettings = Callable[[], NodeSettings]


def run_detached(read_settings: GetSettings, run_node: Callable[[GetSettings], tuple[int, str]]) -> tuple[int, str]:
    """Fork, and call ``run_node`` in the child process. Both processes return an exit code and a reason.

    The child returns the result of ``run_node``. The parent returns 0 when the node is ready, or the node's exit code
    and reason if it exits first.

    Raises FailedPrecondition if the node is locked or its log can't be written, and DeadlineExceeded on timeout.
    """
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        return _run_in_background(reader, run_node)
    os.close(reader)
    try:
        settings = read_settings()
        log = _log_path(settings)
        os.close(_open_log_file(log))
        log_offset = log.stat().st_size
    except BaseException:
        os.close(writer)  # The child exits when the pipe closes without settings.
        os.waitpid(pid, 0)
        raise
    if settings.has_joined_cluster and settings.join_token:
        why = "already contains a node, which keeps its role and needs no token"
        print(f"hint: {settings.state_dir} {why}", file=sys.stderr)
    try:
        # A broken pipe means that the child process was killed, which is reported below.
        with suppress(BrokenPipeError):
            send_settings(writer, settings)
        status = asyncio.run(_wait_until_settled(settings.supervisor_socket, pid))
    except TimeoutError as error:
        raise DeadlineExceeded(
            f"the node is not ready after {READY_WITHIN_S:.0f} s and is still starting{error}: its log is {log}"
        ) from None
    except KeyboardInterrupt:
        os.kill(pid, signal.SIGTERM)
        return _wait_for_exit_code(pid), "interrupted: the node was stopped"
    if status is None:
        return _wait_for_exit_code(pid), _read_exit_reason_from_log(log, log_offset)
    if status.state == LOCKED:
        raise _make_locked_error(settings)
    print(f"node {status.node_id} is ready; its log is {log}")
    return ExitCode.OK, ""


def wait_for_unit_node(settings: NodeSettings, pid: int, unit: str) -> str:
    """Return the ID of a unit's node once it is ready, or an empty string if it exits. Raises as ``run_detached`` does."""
    try:
        status = asyncio.run(_wait_until_settled(settings.supervisor_socket, pid))
    except TimeoutError as error:
        raise DeadlineExceeded(
            f"the node is not ready after {READY_WITHIN_S:.0f} s and is still starting{error}: see `journalctl -u {unit}`"
        ) from None
    if status is not None and status.state == LOCKED:
        raise _make_locked_error(settings)
    return status.node_id if status else ""


def _make_locked_error(settings: NodeSettings) -> FailedPrecondition:
    unlock = f"supervisor unlock --state-dir {settings.state_dir}"
    return FailedPrecondition(f"the node is running but locked: run `{unlock}` to enter its key")


def wait_ready_after_unlock(path: str, pid: int) -> tuple[int, str]:
    """Wait until an unlocked node is ready. On timeout, the message reports what the node is waiting for."""
    try:
        status = asyncio.run(_wait_until_settled(path, pid, UNLOCKED_WITHIN_S))
    except TimeoutError as error:
        return ExitCode.OK, f"the node is unlocked and still starting{error}"
    return (ExitCode.CRASH, "the node exited: see its log for the reason") if status is None else (ExitCode.OK, "")


def _run_in_background(pipe: int, run_node: Callable[[GetSettings], tuple[int, str]]) -> tuple[int, str]:
    os.setsid()
    os.dup2(pipe, 0)
    _redirect_descriptors(os.open(os.devnull, os.O_WRONLY), 1, 2)
    close_inherited_descriptors()

    @cache
    def receive_node_settings() -> NodeSettings:
        settings = receive_settings(os.dup(0))
        _redirect_descriptors(os.open(os.devnull, os.O_RDONLY), 0)
        _redirect_descriptors(_open_log_file(_log_path(settings)), 1, 2)
        return settings

    try:
        return run_node(receive_node_settings)
    finally:
        receive_node_settings()  # Redirect output to the log if that hasn't happened yet, so that an early error is logged too.


def _redirect_descriptors(source: int, *targets: int) -> None:
    for target in targets:
        os.dup2(source, target)
    os.close(source)


def _wait_for_exit_code(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def _log_path(settings: NodeSettings) -> Path:
    return settings.state_dir.with_name(f"{settings.state_dir.name}.log")


def _open_log_file(log: Path) -> int:
    try:
        log.parent.mkdir(parents=True, exist_ok=True)
        return os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        hint = "" if os.geteuid() == 0 else "; use a directory that you own, such as --state-dir ~/swarmbus"
        raise FailedPrecondition(f"cannot write the log {log}: {error.strerror}{hint}") from None


async def _wait_until_settled(path: str, pid: int, within_s: float = READY_WITHIN_S) -> supervise.StatusReply | None:
    """Return the node's status once it is ready or locked, or None if it exits. Raises TimeoutError."""
    clock = SystemClock()
    latest = clock.monotonic() + within_s
    connection = status = None
    async with open_cli_message_bus() as bus:
        with show_node_progress("starting the node") as progress:
            while clock.monotonic() < latest:
                try:
                    connection = connection or await bus.dial(LocalAddress(path=path))
                    status = await connection.call(supervise.STATUS, Empty())
                except SwarmError:
                    connection = status = None
                progress.update(status, SERVING)
                if status is not None and status.pid == pid and _has_finished_starting(status):
                    return status
                if await wait_for_exit(pid, timeout_s=CHECK_INTERVAL_S):
                    return None
    raise TimeoutError(f", waiting for {status.waits_for}" if status else "")


def _has_finished_starting(status: supervise.StatusReply) -> bool:
    """Return whether a node, including its web process, has started as far as it can without user action."""
    return status.state == LOCKED or (
        status.state == READY and all(each.state != STARTING for each in status.processes)
    )


def _read_exit_reason_from_log(log: Path, log_offset: int) -> str:
    with log.open("rb") as file:
        file.seek(max(log_offset, log.stat().st_size - REASON_BYTES_MAX))
        lines = file.read().decode(errors="replace").splitlines()
    reasons = [line.removeprefix(REASON) for line in lines if line.startswith(REASON)]
    return reasons[-1] if reasons else f"the node exited: its log is {log}"
