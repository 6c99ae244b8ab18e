"""Runs real nodes on loopback for process tests. Nodes start with the user's command, are killed by PID, and are cleaned up.

    with Swarm(tmp_path) as swarm:
        first = swarm.start("n1")
        second = swarm.join("n2", role="manager")
        first.kill()                                  # kills all of the node's processes, like a power failure
        first.start()                                 # restarts the node from its state directory

Every wait has a condition and a deadline. A failure prints the last lines of each node's log.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import MappingProxyType, TracebackType
from typing import Self

import msgspec

from swarmbus.agent.core.firewall_rules import build_firewall_script
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.agent.taskd.processes import all_pids
from swarmbus.client.blocking import BlockingClient
from swarmbus.client.client import TIMEOUT_S
from swarmbus.kit.bus.api import LocalAddress
from swarmbus.kit.bus.identity import look_at_identity
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import supervise
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.encrypted_key_file import is_encrypted
from swarmbus.kit.runtime.host.system_commands import can_run_nft, find_command_path
from swarmbus.overlay.shell.cleanup import remove_node_networking
from tests.crashes import check_log
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.forked_nodes import ForkedSupervisor, fork_supervisor
from tests.support.nodes.forked_swarmctl import SWARMCTL, run_forked
from tests.support.nodes.timers import REAL_TIMERS, Timers, write_timers
from tests.support.paths import PACKAGE_CACHE, ROOT
from tests.support.waiting import scaled, wait_until

READY_S = 60.0
STOP_S = 25.0
GONE_S = 5.0
LOG_TAIL_LINES = 60
SHORT_HEARTBEAT_S = scaled(1.5)
ELECTION_TICKS = 4
"""The product's default. It's scaled, because an unplanned election closes every session and marks nodes Unknown."""
UNSCALED_ELECTIONS = MappingProxyType({"SWARMBUS_ELECTION_TICK": str(ELECTION_TICKS)})
"""The environment for tests whose brief faults must cause elections."""
CLOCK = SystemClock()


class ProcessFact(msgspec.Struct, frozen=True):
    """One process of a node, as reported by `supervisor status --json`."""

    process: str
    pid: int
    state: str
    restarts: int


class NodeFact(msgspec.Struct, frozen=True):
    """A node, as reported by `supervisor status --json`."""

    node_id: str
    cluster_id: str
    role: str
    state: str
    pid: int
    processes: tuple[ProcessFact, ...]

    def pid_of(self, process: str) -> int:
        """Return the pid of a process of the node."""
        return {"supervisor": self.pid, **{each.process: each.pid for each in self.processes}}[process]


class SwarmNode:
    """One node: its state directory, its address, and (while it runs) its supervisor."""

    def __init__(
        self, name: str, state_dir: Path, remote_api: str, options: tuple[str, ...], environment: Mapping[str, str]
    ) -> None:
        self.name = name
        self.state_dir = state_dir
        self.remote_api = remote_api
        self.control_socket = str(state_dir / "control.sock")
        self.lines: list[str] = []
        self.was_killed = False
        """True after a process was killed. Its data plane can keep running for a while, waiting to be adopted."""
        self.wrapper: tuple[str, ...] = ()
        """A command prefix that runs the supervisor, for example in its own network namespace."""
        self.source = ROOT
        """The directory that contains the code that the node runs."""
        self.python = sys.executable
        """Tasks, such as a database's helpers, run the swarmctl of this interpreter's environment, not of ``source``."""
        self.timers = REAL_TIMERS
        """The timers that the node shortens from its next start."""
        self.environment = dict(environment)
        self._options = options
        self._process: subprocess.Popen[str] | ForkedSupervisor | None = None
        self._pump: threading.Thread | None = None
        self._log_changed = threading.Condition()

    # -- lifecycle

    def start(self, *more: str, wait: bool = True) -> Self:
        """Run ``supervisor up`` with these additional options, and return when the node is ready."""
        assert self._process is None, f"{self.name} is already running"
        with self._log_changed:
            self.lines.clear()
        paths = [self.source]
        if self.timers:
            paths.append(write_timers(self.state_dir.with_name(f"{self.name}.timers"), self.timers))
        command = [
            *self.wrapper,
            self.python, *SUPERVISOR[1:],
            "up",
            "--state-dir", str(self.state_dir), "--listen-remote-api", self.remote_api,
            "--hostname", self.name, "--log-level", "debug",
            *self._options,
            *more,
        ]  # fmt: skip  # related arguments share a line
        environment = {
            **clean_environment(),
            "PYTHONPATH": os.pathsep.join(map(str, paths)),
            # Each start has exactly the options that the test passes. Earlier releases ignore the variable.
            "SWARMBUS_RESET_OPTIONS": "true",
            **self.environment,
        }
        self._process = fork_supervisor(command, environment) or subprocess.Popen(
            command,
            env=environment,
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
        )
        self._pump = threading.Thread(target=self._listen, name=f"log of {self.name}", daemon=True)
        self._pump.start()
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self, timeout_s: float = READY_S) -> None:
        """Wait for `node is ready`, and for the web process, which that line doesn't cover."""
        self.wait_log("node is ready", timeout_s)
        if self._process is not None and "--listen-http" in self._process.args:
            outcomes = ("listening for HTTP", "process failed permanently")
            wait_until(
                lambda: any(text in line for line in self.lines for text in outcomes),
                lambda: f"the web process has started\n{self.log_tail()}",
                timeout_s,
            )

    def wait_log(self, text: str, timeout_s: float = READY_S) -> str:
        """Wait until a log line contains this text, and return the line."""
        end = CLOCK.monotonic() + scaled(timeout_s)
        seen = 0
        with self._log_changed:
            while True:
                for line in self.lines[seen:]:
                    if text in line:
                        return line
                seen = len(self.lines)
                # After the node exits, its last lines can still be in the pipe.
                ended = self._pump is None or not self._pump.is_alive()
                left_s = end - CLOCK.monotonic()
                over = ended or left_s <= 0
                assert not over, f"{self.name} never logged {text!r}\n{self.log_tail()}"
                self._log_changed.wait(min(left_s, 0.2))

    def stop(self) -> int:
        """Stop the node with SIGINT, like Ctrl-C, and return the exit code."""
        assert self._process is not None, f"{self.name} is not running"
        self._process.send_signal(signal.SIGINT)
        return self.wait_exit()

    def wait_exit(self) -> int:
        """Wait until the node has exited, and return the exit code."""
        assert self._process is not None, f"{self.name} is not running"
        try:
            code = self._process.wait(scaled(STOP_S))
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.name} did not stop\n{self.log_tail()}") from None
        self._reap()
        return code

    def end(self) -> None:
        """Stop the node if it's running. Used for cleanup."""
        if self.running:
            self.stop()
        self._reap()

    def kill(self) -> float:
        """Kill all of the node's processes and tasks together, like a power failure.

        Return the time at which the first one stopped.
        """
        self.was_killed = True
        pids = processes_of(self.state_dir)
        killed_at = CLOCK.monotonic()
        for pid in pids:
            send(pid, signal.SIGSTOP)
        for pid in pids:
            send(pid, signal.SIGKILL)
        _kill_processes_of(self.state_dir)
        self._reap()
        return killed_at

    def kill_process(self, process: str, number: signal.Signals = signal.SIGKILL) -> int:
        """Signal one process of the node, and return its PID.

        After SIGKILL, waits until the supervisor has noticed, so that `status` no longer lists the dead process.
        """
        self.was_killed = True
        pid = self.status().pid_of(process)
        assert pid, f"{process} is not running, and PID 0 would kill the test itself"
        os.kill(pid, number)
        if process == "supervisor":
            self._reap()
        elif number == signal.SIGKILL:
            wait_until(lambda: not self._lists(pid), f"the supervisor has reaped {process}")
        return pid

    def _lists(self, pid: int) -> bool:
        return self.running and any(each.pid == pid for each in self.status().processes)

    @property
    def running(self) -> bool:
        """True while the supervisor runs."""
        return self._process is not None and self._process.poll() is None

    def status(self) -> NodeFact:
        """Query the supervisor directly, which takes far less CPU time than `supervisor status`."""

        async def query() -> supervise.StatusReply:
            bus, path = ZmqBus(clock=CLOCK), str(self.state_dir / "run" / "supervisor.sock")
            try:
                connection = await bus.dial(LocalAddress(path=path), timeout_s=scaled(READY_S))
                return await connection.call(supervise.STATUS, Empty(), timeout_s=scaled(READY_S))
            finally:
                await bus.close()

        with ThreadPoolExecutor(1) as thread:  # The caller may be running an event loop.
            status = thread.submit(asyncio.run, query()).result()
        return msgspec.json.decode(msgspec.json.encode(msgspec.structs.asdict(status)), type=NodeFact)

    def client(self) -> BlockingClient:
        """Return a client of this node's control socket. The caller must close it."""
        return BlockingClient(self.control_socket, timeout_s=scaled(TIMEOUT_S))

    def swarmctl(self, *arguments: str, code: int = 0) -> str:
        """Run swarmctl against this node. Return its stdout, or its stderr if a nonzero exit code is expected."""
        done = run_swarmctl("-s", self.control_socket, *arguments)
        assert done.returncode == code, (
            f"swarmctl {' '.join(arguments)} exited with code {done.returncode}: {done.stderr}"
        )
        return done.stderr if code else done.stdout

    def set_heartbeat(self, period_s: float = SHORT_HEARTBEAT_S) -> None:
        """Set the cluster's heartbeat period. A node is down after three periods, or six after a leader change."""
        self.swarmctl("cluster", "update", "--dispatcher-heartbeat", f"{period_s:g}s")

    def left_behind(self) -> list[str]:
        """Return the node's processes, except those that outlive it by design: tasks and helper processes."""
        commands = [command_of(pid) for pid in processes_of(self.state_dir)]
        helpers = ("taskd", "gateway.plane", "dns_standby", "databases.programs", "addons.images")
        # An option such as PostgreSQL's --swarmbus.former_generation is not a module name.
        modules = [line for line in commands if re.search(r"(?<!--)swarmbus\.", line)]
        return [line for line in modules if not any(each in line for each in helpers)]

    def log_tail(self) -> str:
        """Return the last lines of the log."""
        return "\n".join([f"--- {self.name}", *self.lines[-LOG_TAIL_LINES:]])

    # -- internals

    def _reap(self) -> None:
        if self._process is None:
            return
        self._process.wait(scaled(STOP_S))
        assert self._pump is not None
        self._pump.join(scaled(GONE_S + STOP_S))
        assert self._process.stderr is not None
        self._process.stderr.close()
        self._process = None

    def _listen(self) -> None:
        assert self._process is not None
        assert self._process.stderr is not None
        log = []  # Tests may clear ``lines``.
        for line in self._process.stderr:
            log.append(line)
            with self._log_changed:
                self.lines.append(line.rstrip("\n"))
                self._log_changed.notify_all()
        check_log("".join(log))
        with self._log_changed:
            self._log_changed.notify_all()


def list_ready_hostnames(node: SwarmNode) -> set[str]:
    """Return the nodes that ``node`` reports as ready, or an empty set if it doesn't respond."""
    try:
        with node.client() as client:
            return {n.description.hostname for n in client.nodes.list() if n.status.state is NodeState.READY}
    except SwarmError:
        return set()


class Swarm:
    """The nodes of one test. The directory path must be short, because Unix socket paths are limited to 107 bytes."""

    def __init__(
        self,
        directory: Path,
        environment: Mapping[str, str] = MappingProxyType({}),
        *,
        timers: Timers = REAL_TIMERS,
    ) -> None:
        """``environment`` is added to the environment of every node, and every node uses the ``timers``."""
        self._timers = timers
        self._environment = {"SWARMBUS_ELECTION_TICK": str(round(scaled(ELECTION_TICKS))), **environment}
        self._directory = Path(tempfile.gettempdir()) / f"{os.getpid()}-{abs(hash(str(directory))) % 100000:05}"
        self.nodes: dict[str, SwarmNode] = {}

    def node(self, name: str, *options: str) -> SwarmNode:
        """Return a new node that is not started yet."""
        node = SwarmNode(name, self._directory / name, free_remote_api(), options, self._environment)
        node.timers = self._timers
        self.nodes[name] = node
        return node

    def start(self, name: str, *options: str) -> SwarmNode:
        """Start a node that bootstraps a new cluster."""
        return self.node(name, *options).start()

    def join(self, name: str, *options: str, role: str = "worker", via: SwarmNode | None = None) -> SwarmNode:
        """Start a node that joins through ``via``, or else through the first running node."""
        return self.joining(name, *options, role=role, via=via).start()

    def joining(self, name: str, *options: str, role: str = "worker", via: SwarmNode | None = None) -> SwarmNode:
        """Return a new node that will join when it is started."""
        via = via or next(node for node in self.nodes.values() if node.running)
        node = self.node(name, "--join-addr", via.remote_api, *options)
        node.environment["SWARMBUS_JOIN_TOKEN"] = self.token(role, via)
        return node

    def token(self, role: str, via: SwarmNode | None = None) -> str:
        """Return a join token of the cluster."""
        via = via or next(node for node in self.nodes.values() if node.running)
        with via.client() as client:
            tokens = client.clusters.get().root_ca.join_tokens
        return tokens.manager if role == "manager" else tokens.worker

    def leader(self) -> SwarmNode:
        """Return the current leader according to any running node, waiting until there is one."""
        found: list[SwarmNode] = []

        def poll() -> bool:
            for node in self.nodes.values():
                if node.running and (leader := self._leader_seen_by(node)):
                    found.append(leader)
                    return True
            return False

        wait_until(poll, "there is a leader")
        return found[0]

    def close(self) -> None:
        """Stop all nodes, and kill the processes that outlive a node by design.

        Fails if a gracefully stopped node left any other process.
        """
        for node in reversed(self.nodes.values()):
            node.end()
        left = [line for node in self.nodes.values() if not node.was_killed for line in node.left_behind()]
        _kill_processes_of(self._directory)
        for node in self.nodes.values():  # killed tasks leave their secrets in memory
            _remove_task_files(node.state_dir)
            _remove_network(node.state_dir / "certificates")
        shutil.rmtree(self._directory, ignore_errors=True)
        assert not left, f"processes were left behind: {left}"

    def __enter__(self) -> Self:
        self._directory.mkdir(mode=0o700)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            sys.stderr.write("\n".join(node.log_tail() for node in self.nodes.values()) + "\n")
        self.close()

    def _leader_seen_by(self, node: SwarmNode) -> SwarmNode | None:
        try:
            with node.client() as client:
                leaders = [each for each in client.nodes.list() if each.manager_status and each.manager_status.leader]
        except SwarmError:
            return None
        names = {each.description.hostname for each in leaders}
        return next((self.nodes[name] for name in names if name in self.nodes and self.nodes[name].running), None)


def _remove_task_files(state_dir: Path) -> None:
    """Delete a node's task files. The directory's default name has the ID of the user that the node ran as."""
    base = TaskFileStore.of(state_dir).base_directory
    shutil.rmtree(base, ignore_errors=True)
    if state_dir.exists():
        name = base.name.replace(f"-{os.geteuid()}-", f"-{state_dir.stat().st_uid}-", 1)
        shutil.rmtree(base.with_name(name), ignore_errors=True)


def _kill_processes_of(directory: Path) -> None:
    """Kill a directory's processes, including any that they fork in the meantime."""

    def kill_remaining() -> bool:
        pids = processes_of(directory)
        for pid in pids:
            send(pid, signal.SIGKILL)
        return not pids

    wait_until(kill_remaining, f"all processes of {directory} are gone")


def _remove_network(certificates: Path) -> None:
    """Remove the firewall rules and overlay networks of a node that was killed."""
    with contextlib.suppress(SwarmError, OSError):  # the node never joined, or a test damaged its files
        node = NodeId(look_at_identity(certificates).node_id)
        if (certificates.parent / "worker" / "firewall.json").exists() and can_run_nft():
            script = build_firewall_script(node, ()).encode()
            subprocess.run([find_command_path("nft") or "nft", "-f", "-"], input=script, check=True)
        if Path("/run/netns", f"swarmbus-{node}").exists():
            asyncio.run(remove_node_networking(node))


SUPERVISOR = (sys.executable, "-P", "-m", "swarmbus.cli.supervisor")


def clean_environment() -> dict[str, str]:
    """Return an environment without swarmbus settings, in which the package can be imported."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("SWARMBUS_")}
    return {**inherited, "PYTHONPATH": str(ROOT), "SWARMBUS_PACKAGE_CACHE": str(PACKAGE_CACHE)}


def run_supervisor(*arguments: str, timeout_s: float = 30.0) -> subprocess.CompletedProcess[str]:
    """Run the supervisor command to completion."""
    return _run(*SUPERVISOR, *arguments, timeout_s=timeout_s)


def run_swarmctl(*arguments: str, timeout_s: float = 30.0) -> subprocess.CompletedProcess[str]:
    """Run swarmctl to completion.

    A command of another thread gets a new interpreter. The test can then find it by its command line, and it dies
    together with its node.
    """
    if threading.current_thread() is not threading.main_thread() or sys.platform != "linux":
        return _run(*SWARMCTL, *arguments, timeout_s=timeout_s)
    return run_forked(arguments, clean_environment(), scaled(timeout_s))


def _run(*command: str, timeout_s: float) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        env=clean_environment(),
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=scaled(timeout_s),
        check=False,
    )


def wait_for_autolock(state_dir: Path) -> None:
    """Wait until a manager has encrypted its keys, which can happen after it's ready."""
    files = [state_dir / name for name in ("raft/data.key", "certificates/swarm-node.key")]
    wait_until(lambda: all(is_encrypted(each.read_bytes()) for each in files), "the manager's keys are encrypted")


def processes_of(state_dir: Path) -> list[int]:
    """Return the live processes whose command line, environment, or working directory refers to a state directory."""
    return sorted(pid for pid in all_pids() if _belongs(pid, bytes(state_dir)))


def command_of(pid: int) -> str:
    """Return a process's command line, for messages."""
    return f"{pid} {_read(pid, 'cmdline').decode(errors='replace').replace(chr(0), ' ')}"


def send(pid: int, number: signal.Signals) -> None:
    """Send a signal to a process that might have exited."""
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return


def _belongs(pid: int, directory: bytes) -> bool:
    try:
        cwd = os.readlink(b"/proc/%d/cwd" % pid)
    except OSError:
        cwd = b""
    contents = b"\0".join((_read(pid, "cmdline"), _read(pid, "environ"), cwd))
    # Tests poll this while nodes are busy, so check individual arguments only if the directory appears at all.
    if pid == os.getpid() or directory not in contents:
        return False
    arguments = contents.split(b"\0")
    arguments += [argument.partition(b"=")[2] for argument in arguments]
    return any(argument == directory or argument.startswith(directory + b"/") for argument in arguments)


def _read(pid: int, name: str) -> bytes:
    try:
        with open(f"/proc/{pid}/{name}", "rb", buffering=0) as file:
            return file.readall()
    except OSError:
        return b""
