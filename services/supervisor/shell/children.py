"""Runs the child processes: feeds events to their state machines, performs the resulting actions, and manages their
timers.

Each child runs ``python -P -m <package>`` in its own process group, with the run directory as its working
directory and a restricted environment. A child is either forked from the fork server, which has preloaded its code, or
started as a new interpreter.
"""

from __future__ import annotations

import asyncio
import os
import random
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.lifecycle.settings import ENVIRONMENT_PREFIX
from swarmbus.kit.messages.supervise import ProcessStatus
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.host.processes import set_descriptor_limits, watch_exit
from swarmbus.kit.runtime.host.registry_settings import export_registry_settings
from swarmbus.kit.runtime.log import Log
from swarmbus.supervisor.core.child import (
    ChildDisconnected,
    ChildEvent,
    ChildExited,
    ChildReady,
    ChildState,
    ChildStateMachine,
    FailNodeAction,
    KillAction,
    LogExitAction,
    SpawnAction,
    StartRequested,
    StopRequested,
    TerminateAction,
    TimerExpired,
)
from swarmbus.supervisor.core.plan import get_process_package, list_on_demand_processes
from swarmbus.supervisor.release_snapshot import INSTALLED
from swarmbus.supervisor.shell.fork_server_client import ForkedProcess, ForkServerClient, ForkServerProcess
from swarmbus.supervisor.shell.orphans import ChildProcessFileLock

Command = Callable[[str], list[str]]


def build_child_command(name: str) -> list[str]:
    """Return the command line of a child."""
    return [sys.executable, "-P", "-m", get_process_package(name)]


class ChildProcesses:
    """The children of one node. ``changed`` is called after each event, and ``on_fatal`` when a restart can't help."""

    def __init__(
        self,
        *,
        clock: Clock,
        rng: random.Random,
        run_dir: Path,
        environment: Mapping[str, str],
        lock: ChildProcessFileLock,
        changed: Callable[[], None],
        on_fatal: Callable[[ExitCode, str], None],
        command: Command | None,
        fork_server: ForkServerProcess | None,
    ) -> None:
        """If ``command`` is given, it returns the command line that starts a child.

        Otherwise, children are forked from a fork server. ``fork_server`` is that fork server, if one is already running.
        """
        self._clock = clock
        self._wall_offset_s = clock.wall() - clock.monotonic()
        self._rng = rng
        self._run_dir = run_dir
        self._environment = dict(environment)
        self._lock = lock
        self._changed = changed
        self._on_fatal = on_fatal
        self._command = command or build_child_command
        self._file_limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        """The limits from before the supervisor raised its own. Children get these, because tasks inherit the agent's."""
        self._fork_server = (
            None
            if command
            else ForkServerClient(run_dir, self._environment, self._file_limits, self._on_forked, fork_server)
        )
        self._log = Log("children")
        self._children: dict[str, ChildStateMachine] = {}
        self._processes: dict[str, subprocess.Popen[bytes] | ForkedProcess] = {}
        self._signalled_early: dict[str, signal.Signals] = {}
        """Signals that were requested before a child's process existed.

        Each is sent as soon as the process is forked.
        """
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._exited: dict[str, asyncio.Event] = {}

    def start(self, names: tuple[str, ...], *, node_runs: bool = False) -> None:
        """Start the named children that are new, stopped, or failed.

        Set ``node_runs`` if the node is already running. Its settings are then known to be valid, so an error such as a
        port that is in use is retried instead of stopping the node.
        """
        for name in names:
            child = self._children.get(name)
            if child is None or child.state in {ChildState.STOPPED, ChildState.FAILED}:
                self._children[name] = ChildStateMachine(name, self._rng, has_served=node_runs)
                self._exited[name] = asyncio.Event()
                self._dispatch_event(name, StartRequested())

    def mark_ready(self, name: str) -> None:
        if name in self._children:
            self._dispatch_event(name, ChildReady())

    def mark_disconnected(self, name: str, pid: int) -> None:
        if name in self._processes and self._processes[name].pid == pid:
            self._dispatch_event(name, ChildDisconnected())

    async def stop(self, stages: tuple[tuple[str, ...], ...]) -> None:
        """Stop the named children stage by stage, and wait until their processes have exited."""
        for stage in stages:
            names = [name for name in stage if name in self._children]
            for name in names:
                self._dispatch_event(name, StopRequested())
            await asyncio.gather(*(self._exited[name].wait() for name in names))

    async def remove(self, name: str) -> None:
        """Stop a child and remove it from the status, where a stopped child would look like a failure."""
        await self.stop(((name,),))
        del self._children[name]

    def close(self) -> None:
        """Stop the fork server. No more children can be started afterward."""
        if self._fork_server is not None:
            self._fork_server.close()

    def kill(self) -> None:
        for name in self._children:
            self._dispatch_event(name, StopRequested(force=True))

    @property
    def ready(self) -> frozenset[str]:
        return frozenset(name for name, child in self._children.items() if child.state is ChildState.READY)

    @property
    def failed(self) -> tuple[str, ...]:
        return tuple(sorted(name for name, child in self._children.items() if child.has_failed))

    def statuses(self) -> tuple[ProcessStatus, ...]:
        return tuple(
            ProcessStatus(
                process=name,
                pid=self._processes[name].pid if name in self._processes else 0,
                state=child.state.value,
                restarts=child.restarts,
                since=child.since + self._wall_offset_s,
            )
            for name, child in self._children.items()
        )

    # -- internals

    def _dispatch_event(self, name: str, event: ChildEvent) -> None:
        child = self._children[name]
        for action in child.step(self._clock.monotonic(), event):
            match action:
                case SpawnAction():
                    self._spawn(name)
                case TerminateAction():
                    self._send_signal(name, signal.SIGTERM)
                case KillAction():
                    self._log.warning("killing child process", child=name)
                    self._send_signal(name, signal.SIGKILL)
                case LogExitAction():
                    self._log.error(action.event, child=name, cause=action.cause, restart_in_s=action.restart_in_s)
                case FailNodeAction() if name in list_on_demand_processes():
                    self._log.error("process failed permanently", child=name, cause=action.reason)
                case FailNodeAction():
                    self._on_fatal(action.code, action.reason)
        if child.state in {ChildState.STOPPED, ChildState.FAILED}:
            self._exited[name].set()
        self._schedule_deadline_timer(name, child)
        self._changed()

    def _spawn(self, name: str) -> None:
        # Discard any pending signal, which was meant for an earlier process that failed to start.
        self._signalled_early.pop(name, None)
        if self._fork_server is None:
            self._spawn_without_fork_server(name)
        else:
            self._fork_server.start_process(name, self._lock.descriptor)

    def _on_forked(self, name: str, process: ForkedProcess | None) -> None:
        if process is None:
            self._spawn_without_fork_server(name)
        else:
            self._watch_for_exit(name, process)
        if self._fork_server is not None:
            self._fork_server.reap_orphans([running.pid for running in self._processes.values()])

    def _spawn_without_fork_server(self, name: str) -> None:
        try:
            process = subprocess.Popen(
                self._command(name),
                cwd=self._run_dir,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=sys.stderr.fileno(),
                pass_fds=(self._lock.descriptor,),
                process_group=0,
            )
        except OSError as error:
            self._log.error("failed to start process", child=name, cause=str(error))
            asyncio.get_running_loop().call_soon(self._dispatch_event, name, ChildExited(code=ExitCode.CRASH))
            return
        set_descriptor_limits(process.pid, self._file_limits)
        self._watch_for_exit(name, process)

    def _watch_for_exit(self, name: str, process: subprocess.Popen[bytes] | ForkedProcess) -> None:
        self._processes[name] = process
        watch_exit(process.pid, lambda: self._reap(name))
        self._log.debug("process started", child=name, child_pid=process.pid)
        if name in self._signalled_early:
            process.send_signal(self._signalled_early.pop(name))

    def _reap(self, name: str) -> None:
        self._dispatch_event(name, ChildExited(code=self._processes.pop(name).wait()))

    def _send_signal(self, name: str, number: signal.Signals) -> None:
        if name in self._processes:
            self._processes[name].send_signal(number)
        elif self._fork_server is not None:
            self._signalled_early[name] = number

    def _schedule_deadline_timer(self, name: str, child: ChildStateMachine) -> None:
        timer = self._timers.pop(name, None)
        if timer is not None:
            timer.cancel()
        deadline = child.deadline()
        if deadline is not None:
            delay_s = max(0.0, deadline - self._clock.monotonic())
            self._timers[name] = asyncio.get_running_loop().call_later(
                delay_s, self._dispatch_event, name, TimerExpired()
            )


def child_environment(settings: Mapping[str, str], release: Path = INSTALLED) -> dict[str, str]:
    """Return the children's environment: a few of the supervisor's variables, plus the settings. It never includes
    secrets.

    The children import their code from ``release``, and fall back to the installation if that doesn't exist.
    """
    inherited = {name: value for name, value in os.environ.items() if _is_inherited_env_var(name)}
    inherited |= export_registry_settings(os.environ)
    python_path = os.pathsep.join(dict.fromkeys((str(release), str(INSTALLED))))
    variables = {f"{ENVIRONMENT_PREFIX}{name.upper()}": value for name, value in settings.items()}
    return {**inherited, "PYTHONPATH": python_path, **variables}


_INHERITED = frozenset({
    "PATH", "HOME", "USER", "LOGNAME", "LANG", "LANGUAGE", "TZ", "TMPDIR", "XDG_RUNTIME_DIR", "SSL_CERT_FILE",
    "SWARMBUS_PACKAGE_CACHE", "SWARMBUS_CONDA_MIRROR",  # For the deployments of the dashboard.
})  # fmt: skip  # several items per line
_INHERITED_PREFIXES = ("LC_", "DOCKER_", "OTEL_", "COVERAGE_")
_SECRET_SUFFIXES = ("_TOKEN", "_KEY", "_PASSPHRASE", "_PASSWORD")
"""The name suffixes of variables that hold secrets, which are never passed on."""


def _is_inherited_env_var(name: str) -> bool:
    return name in _INHERITED or (name.startswith(_INHERITED_PREFIXES) and not name.endswith(_SECRET_SUFFIXES))
