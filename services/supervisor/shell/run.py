"""Runs the supervisor process for ``supervisor up`` and ``python -m swarmbus.supervisor``: logging, signals, and exit
code.
"""

from __future__ import annotations

import asyncio
import faulthandler
import signal
import sys
from typing import NoReturn

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.lifecycle.exit_codes import ExitCode, exit_code_from_error
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.processes import hide_from_oom_killer
from swarmbus.kit.runtime.ids import SystemIds, create_system_rng
from swarmbus.kit.runtime.log import Log, set_up
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.settings_subprocess import SettingsSubprocess
from swarmbus.supervisor.shell.children import Command, build_child_command
from swarmbus.supervisor.shell.fork_server_client import ForkServerProcess
from swarmbus.supervisor.shell.layout import DiskUnavailable
from swarmbus.supervisor.shell.log_writer import LogWriter
from swarmbus.supervisor.shell.node import FatalChildError, Node


def run_node(
    settings: NodeSettings, command: Command | None = None, fork_server: ForkServerProcess | None = None
) -> tuple[ExitCode, str]:
    """Run a node until a signal, a stop request, or a failure. Return the exit code and a human-readable reason."""
    try:
        writer = LogWriter(settings) if settings.log_file else None
    except FailedPrecondition as error:
        return exit_code_from_error(error), str(error)
    set_up("supervisor", settings.log_level, settings.effective_log_format)
    faulthandler.enable()
    if settings.no_fork:
        command = command or build_child_command
    if command and fork_server:
        fork_server.stop()
        fork_server = None
    try:
        return asyncio.run(_run_node_until_stopped(settings, command, fork_server, writer))
    finally:
        if writer is not None:
            writer.close()


def run_from_environment() -> NoReturn:
    hide_from_oom_killer()
    try:
        settings = SettingsSubprocess(_load_settings_from_environment).wait_for_settings()
    except InvalidArgument as error:
        sys.stderr.write(f"supervisor: {error}\n")
        sys.exit(ExitCode.USAGE)
    code, reason = run_node(settings)
    if reason:
        sys.stderr.write(f"supervisor: {reason}\n")
    sys.exit(code)


def _load_settings_from_environment() -> NodeSettings:
    from swarmbus.supervisor.settings_reader import load_secret_files, load_startup_settings  # noqa: PLC0415 - the module is large

    return load_secret_files(load_startup_settings({}, None), ())


async def _run_node_until_stopped(
    settings: NodeSettings, command: Command | None, fork_server: ForkServerProcess | None, writer: LogWriter | None
) -> tuple[ExitCode, str]:
    if writer is not None:
        writer.start()
    node = Node(
        settings,
        clock=SystemClock(),
        ids=SystemIds(),
        rng=create_system_rng(),
        command=command,
        fork_server=fork_server,
    )
    log = Log("supervisor")
    signals = 0

    def on_stop_signal(number: signal.Signals) -> None:
        nonlocal signals
        signals += 1
        log.info("signal received", name=number.name, force=signals > 1)
        if signals > 1:
            node.force()
        else:
            node.request_stop()

    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, on_stop_signal, number)
    node.start()
    error = await node.wait_until_closed()
    if error is None:
        return ExitCode.OK, ""
    if not isinstance(error, SwarmError):
        log.crash("broken invariant" if isinstance(error, AssertionError) else "unexpected error", error)
    return _error_to_exit_code(error), describe_exception(error)


def _error_to_exit_code(error: BaseException) -> ExitCode:
    if isinstance(error, FatalChildError):
        return error.exit_code
    if isinstance(error, DiskUnavailable):
        return ExitCode.DISK_FULL
    return ExitCode.UNREACHABLE if isinstance(error, Unavailable) else exit_code_from_error(error)
