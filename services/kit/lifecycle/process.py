"""Runs a child process of the supervisor, from startup to exit.

This includes loading settings, setting up logging and the bus, receiving the supervisor's commands, and starting,
serving, and stopping the app. Every ``__main__.py`` except the supervisor's calls this module.

Invariant: regardless of why the process exits, ``App.stop`` runs once (within its time limit) if ``App.start`` was
called, the bus is closed, and the exit code gives the supervisor the reason.
"""

from __future__ import annotations

import asyncio
import ctypes
import faulthandler
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from swarmbus.kit.bus.api import LocalAddress
from swarmbus.kit.bus.identity import load_identity
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import Cancelled, DeadlineExceeded, Unavailable
from swarmbus.kit.lifecycle.app import App, AppDependencies, DeferredReadinessMixin
from swarmbus.kit.lifecycle.exit_codes import ExitCode, exit_code_from_error
from swarmbus.kit.lifecycle.memory_trim import trim_memory_periodically
from swarmbus.kit.lifecycle.settings import ProcessSettings, load_settings
from swarmbus.kit.lifecycle.supervisor_client import SupervisorClient
from swarmbus.kit.messages.supervise import Facts
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.processes import raise_descriptor_limit
from swarmbus.kit.runtime.ids import SystemIds, create_system_rng
from swarmbus.kit.runtime.log import Log, set_node, set_up
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.runtime.telemetry import debug_dump, tracing

STOP_BUDGET_S = 8.0
"""The time limit for ``App.stop``. SwarmKit uses the same limit for its managers."""
_PR_SET_PDEATHSIG = 1
_PARENT_DIED = signal.SIGUSR2
"""The signal that the kernel sends when the supervisor exits.

It isn't SIGTERM, because the kernel sends the signal once for each of the parent's threads, and a second SIGTERM forces
an immediate exit.
"""

type Build[SettingsT] = Callable[[SettingsT, AppDependencies], App]


def run_process[SettingsT: ProcessSettings](
    name: str, settings_class: type[SettingsT], build: Build[SettingsT], *, is_public: bool = False
) -> NoReturn:
    """Run the process ``name`` and exit with its exit code.

    Set ``is_public`` for a process that listens on the network. Its open file limit is then raised, so that unknown
    peers can't easily exhaust it.
    """
    settings = load_settings(settings_class)
    set_up(name, settings.log_level, settings.log_format)
    tracing.configure_tracing(name, settings.trace_endpoint)
    faulthandler.enable()
    if is_public:
        raise_descriptor_limit()
    _signal_on_parent_exit()
    sys.exit(asyncio.run(_ProcessLifecycle(name, settings, build).run()))


def _signal_on_parent_exit() -> None:
    """Request a signal from the kernel when the supervisor exits for any reason."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, _PARENT_DIED, 0, 0, 0)


class _ProcessLifecycle:
    def __init__[SettingsT: ProcessSettings](self, name: str, settings: SettingsT, build: Build[SettingsT]) -> None:
        self._name = name
        self._socket = settings.socket("supervisor")
        self._metrics_interval_s = settings.metrics_interval_s
        self._debug_socket = debug_dump.get_debug_socket_path(settings.run_dir, name) if settings.diagnosis else None
        self._build: Callable[[AppDependencies], App] = lambda runtime: build(settings, runtime)
        self._log = Log("lifecycle")
        self._stop_requested = asyncio.Event()
        self._app: App | None = None
        self._is_serving = False
        """Whether startup has completed. Later errors aren't caused by invalid settings."""
        self._bus: ZmqBus | None = None

    async def run(self) -> ExitCode:
        self._install_signal_handlers()
        if self._debug_socket:
            debug_dump.serve_debug_dumps(self._debug_socket, asyncio.get_running_loop())
        code = ExitCode.OK
        self._bus = ZmqBus(process=self._name, clock=SystemClock())
        try:
            await self._run_until_stopped(self._bus)
        except Exception as error:  # noqa: BLE001 - the top-level handler converts every error to an exit code
            code = exit_code_from_error(error, is_serving=self._is_serving)
            self._log_exit_error(error, code)
        finally:
            code = await self._stop_app(code)
            await self._bus.close()
            tracing.shut_down_tracing()
        self._log.info("process exiting", code=code.name)
        return code

    async def _run_until_stopped(self, bus: ZmqBus) -> None:
        """Run the app until a stop is requested or the supervisor is gone.

        If an error stops the process instead, raise that error.
        """
        async with TaskOwner(self._name) as owner:
            signals = owner.spawn("signals", self._stop_requested.wait())
            broken = owner.spawn("broken", bus.failed())
            try:
                connection = await bus.dial(LocalAddress(path=self._socket))
            except Unavailable:
                self._log.warning("cannot connect to the supervisor")
                return
            supervisor = SupervisorClient(connection, self._name, os.getpid(), self._load_node_identity)
            commands = owner.spawn("orders", supervisor.receive_commands())
            work = owner.spawn("work", self._start_and_serve_app(bus, supervisor))
            owner.spawn("memory", trim_memory_periodically())
            if self._metrics_interval_s:
                owner.spawn("metrics", self._send_metrics(supervisor))
            await asyncio.wait((signals, broken, commands, work), return_when=asyncio.FIRST_COMPLETED)
            if broken.done():
                raise broken.result()
            if work.done():
                work.result()
            elif commands.done() and commands.exception() is not None:
                self._on_commands_closed(commands.exception())

    async def _start_and_serve_app(self, bus: ZmqBus, supervisor: SupervisorClient) -> None:
        await supervisor.started()
        runtime = AppDependencies(
            process=self._name, clock=SystemClock(), ids=SystemIds(), rng=create_system_rng(), bus=bus, node=supervisor
        )
        self._app = self._build(runtime)
        await self._app.start()
        self._is_serving = True
        if not isinstance(self._app, DeferredReadinessMixin):
            await supervisor.report_ready()
        await self._app.serve()

    async def _send_metrics(self, supervisor: SupervisorClient) -> None:
        """Send metrics while the supervisor is connected. If it is busy, the report is skipped."""
        with suppress(Unavailable):
            while True:
                with suppress(DeadlineExceeded):
                    await supervisor.report_metrics()
                await asyncio.sleep(self._metrics_interval_s)

    def _on_commands_closed(self, error: BaseException | None) -> None:
        """Handle the end of the supervisor's command stream.

        If the supervisor is gone, the process stops cleanly. Any other failure is raised.
        """
        if not isinstance(error, Unavailable | Cancelled):
            assert error is not None
            raise error
        self._log.warning("lost connection to the supervisor")

    def _load_node_identity(self, facts: Facts) -> None:
        assert self._bus is not None
        if facts.node_id:
            set_node(facts.node_id)
        if facts.identity_serial:
            self._bus.set_identity(load_identity(facts.certificates_dir, secret=facts.node_secret))

    async def _stop_app(self, code: ExitCode) -> ExitCode:
        if self._app is None:
            return code
        try:
            async with asyncio.timeout(STOP_BUDGET_S):
                await self._app.stop()
        except TimeoutError:
            self._log.warning("process did not stop within its shutdown timeout", budget_s=STOP_BUDGET_S)
        except Exception as error:  # noqa: BLE001 - a failure in stop must not hide the original exit reason
            self._log.crash("stop failed", error)
            return code if code is not ExitCode.OK else exit_code_from_error(error, is_serving=True)
        return code

    def _log_exit_error(self, error: Exception, code: ExitCode) -> None:
        if isinstance(error, AssertionError):
            self._log.crash("broken invariant", error)
        elif code is ExitCode.CRASH:
            self._log.crash("unexpected error", error)
        else:
            self._log.error("process failed", code=code.name, reason=str(error))

    def _install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_signal, number)
        loop.add_signal_handler(_PARENT_DIED, self._stop_requested.set)

    def _on_signal(self, number: signal.Signals) -> None:
        """Handle a signal. The first requests a graceful stop, and the second exits immediately."""
        if self._stop_requested.is_set():
            os._exit(128 + number)
        self._stop_requested.set()
