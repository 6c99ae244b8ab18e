"""One simulated host: its supervisor logic, processes, clock, and disk.

Created by the world. Like the real supervisor of a node that has an identity, it starts the role's processes, restarts
those that exit, and distributes the manager list that the agent receives. When the cluster changes the node's role, it
fetches a new certificate and starts or stops the manager processes.
"""

from __future__ import annotations

import random
import shutil
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from swarmbus.agent.config import AgentSettings
from swarmbus.agent.shell.app import AgentApp
from swarmbus.ca.config import CaSettings
from swarmbus.ca.shell.app import CaApp
from swarmbus.dispatcher.config import DispatcherSettings
from swarmbus.dispatcher.shell.app import DispatcherApp
from swarmbus.gateway.config import GatewaySettings
from swarmbus.gateway.shell.app import GatewayApp
from swarmbus.kit.bus.api import Caller
from swarmbus.kit.lifecycle.app import App, AppDependencies
from swarmbus.kit.messages.method import MANAGER, WORKER
from swarmbus.kit.messages.supervise import Facts
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.raft.config import RaftSettings
from swarmbus.raft.shell.app import RaftApp
from swarmbus.runner.config import RunnerSettings
from swarmbus.runner.shell.app import RunnerApp
from tests.sim.certificate import CertificateKeeper
from tests.sim.disk import SimDisk
from tests.sim.driver import SimDriver
from tests.sim.founding import CLUSTER, CRYPTO
from tests.sim.loop import VirtualClock
from tests.sim.plane import PlaneState, SimPlane
from tests.sim.process import SimProcess
from tests.sim.storage import SimVolumeDrivers
from tests.support.fakes.clock_and_ids import SeededIds

if TYPE_CHECKING:
    from tests.sim.native_tasks import NativeTasks
    from tests.sim.world import World

NANO = 1_000_000_000
CPUS = 4
MEMORY_BYTES = 4 << 30
PROCESSES = {
    Role.MANAGER: ("raft", "ca", "dispatcher", "gateway", "agent"),
    Role.WORKER: ("gateway", "agent"),
}
MANAGER_HALF = ("dispatcher", "ca", "raft")
"""The manager processes, in the order in which they stop on demotion."""
RESTART_FIRST_S = 0.1
RESTART_MAX_S = 2.0


class SimNode:
    """A simulated host and its supervisor."""

    programs: tuple[str, ...] = ()
    """If set, the processes to run instead of the role's default processes."""

    def __init__(self, world: World, name: str, number: int, role: Role, directory: Path) -> None:
        self.world = world
        self.name = name
        self.hostname = name
        self.native: NativeTasks | None = None
        """The host's native processes, in a run that has the ``process`` driver."""
        self.engine: NativeTasks | None = None
        """The host's containers, in a run that also has the ``docker`` driver."""
        self.role = role
        self.directory = directory
        self.remote_addr = f"10.0.{number // 250}.{number % 250 + 1}:{1000 + 10 * number}"
        seed = f"{world.seed}/{name}"
        self.rng = random.Random(f"{seed}/rng")
        self.ids = SeededIds(random.Random(f"{seed}/ids").getrandbits(48))
        self.clock = VirtualClock(world.loop, rate=1.0)
        self.disk = SimDisk(random.Random(f"{seed}/disk"))
        self.public_key = self.ids.generate_secret("key", 32)
        self.node_id = NodeId("")
        self.certificate = b""
        self.managers: tuple[ManagerPeer, ...] = ()
        self.facts_changed = ChangeNotifier()
        self.processes: dict[str, SimProcess] = {}
        self.up = False
        self.removed = False
        self._is_stopping = False
        self._starts_next = False
        self.runs = 0
        self.boots = 0
        self.sends_to: frozenset[TaskId] = frozenset()
        """Tasks to which this node's data plane sends new connections."""
        self.plane = PlaneState()
        self._facts: Facts | None = None
        self._serial = 1
        self.keeper = CertificateKeeper(self)
        self._failures: dict[str, int] = {}

    # -- identity

    @property
    def caller(self) -> Caller:
        """This node's identity on the network."""
        unit = MANAGER if self.role is Role.MANAGER else WORKER
        return Caller(node_id=self.node_id, role=unit, cluster_id=CLUSTER, public_key=self.public_key)

    @property
    def facts(self) -> Facts:
        """The facts that the supervisor publishes to its children."""
        assert self._facts is not None, "the node has no identity yet"
        return self._facts

    @property
    def peer(self) -> ManagerPeer:
        """This manager's address and certificate, as other nodes see them."""
        return ManagerPeer(node_id=self.node_id, addr=self.remote_addr, certificate=self.certificate)

    def take_identity(self, node_id: NodeId, certificate: bytes, managers: tuple[ManagerPeer, ...]) -> None:
        """Set the node's identity."""
        self.node_id = node_id
        self.certificate = certificate
        self.managers = managers
        self._publish_facts()
        self.keeper.reconcile()

    def learn_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        """Store a new list of managers and notify the processes."""
        if managers and managers != self.managers:
            self.managers = managers
            self._publish_facts()

    async def take_certificate(self, certificate: bytes, role: Role) -> None:
        """Install a new certificate and switch to its role."""
        self._serial += 1
        self.certificate = certificate
        await self._change_role(role)

    async def _change_role(self, role: Role) -> None:
        before, self.role = self.role, role
        for process in self._running_processes():
            process.bus.identity = self.caller
        self._publish_facts()
        if role is before:
            return
        if role is Role.WORKER:
            for name in MANAGER_HALF:
                if name in self.processes:
                    # the process may be halted, and must stay registered so that it can be resumed
                    await self.processes[name].stop()
                    self.processes.pop(name, None)
            self.set_runner_needed(False)
            self._clear_store()
        elif self.up:
            for name in reversed(MANAGER_HALF):
                self.start(name)

    def _clear_store(self) -> None:
        """Delete the Raft state, because a demoted node has no vote to remember."""
        self.disk.kill()
        self.disk.synced.clear()
        self.disk.pending.clear()
        shutil.rmtree(self.directory / "raft", ignore_errors=True)

    def _publish_facts(self) -> None:
        own_peer = (self.peer,) if self.role is Role.MANAGER else ()
        others = tuple(peer for peer in self.managers if peer.node_id != self.node_id)
        facts = Facts(
            node_id=self.node_id,
            cluster_id=CLUSTER,
            role=self.role,
            certificates_dir=str(self.directory / "certificates"),
            identity_serial=self._serial,
            remote_addr=self.remote_addr,
            managers=own_peer + others,
        )
        self._facts = facts
        self.facts_changed.notify_all()

    # -- lifecycle

    def power_on(self) -> None:
        """Start the host and its role's processes, after any shutdown in progress finishes."""
        if self.up or self.removed or self._facts is None:
            return
        if self._is_stopping:
            self._starts_next = True
            return
        self.up = True
        self.boots += 1
        self.set_runner_needed(False)
        self.world.builds.on_boot(self)
        self.world.trace.note(self.name, "starts")
        if self.role is Role.WORKER:
            self._clear_store()  # a demotion may have been interrupted
        for name in self.programs or PROCESSES[self.role]:
            self.start(name)

    def power_off(self) -> None:
        """Cut the power: all processes stop immediately, and unsynced data is lost."""
        self.sends_to = frozenset()  # The data plane outlives a graceful stop.
        if not self.up:
            return
        self.up = False
        self.world.trace.note(self.name, "loses power")
        for process in self._running_processes():
            process.kill(silently=True)
        for tasks in filter(None, (self.native, self.engine)):
            tasks.kill_all()
        self.plane = PlaneState()
        self.disk.lose_power()
        self.world.storage.unmount(self.name)

    def leave(self) -> None:
        """Stop permanently, because the node was removed from the cluster."""
        self.removed = True
        self.power_off()
        for process in self._running_processes():  # A graceful stop may be in progress.
            process.kill(silently=True)

    async def shut_down(self) -> None:
        """Stop gracefully, in the same order as the real supervisor."""
        if not self.up:
            return
        self.up = False
        self._is_stopping, self._starts_next = True, False
        for process in reversed(self._running_processes()):
            await process.stop()
        self.disk.kill()
        self._is_stopping = False
        if self._starts_next:
            self.power_on()

    def start(self, name: str) -> None:
        """Start one process."""
        self.runs += 1
        process = self.processes[name] = SimProcess(self, name, partial(self._build, name))
        process.start()

    def set_runner_needed(self, is_needed: bool) -> None:
        """Start or stop the runner process, as the dispatcher requests."""
        runner = self.processes.get("runner")
        if is_needed and self.up and runner is None:
            self.start("runner")
        elif not is_needed and runner is not None:
            self.processes.pop("runner").kill()

    def kill(self, name: str) -> None:
        """Kill one process, which the supervisor then restarts."""
        process = self.processes.get(name)
        if process is None or process.dead:
            return
        self.world.trace.note(str(process), "killed")
        if name == "raft":
            self.disk.kill()
        process.kill()
        self.ended(process)

    def ended(self, process: SimProcess) -> None:
        """Handle a process exit by restarting it after a delay."""
        if process.name == "raft":
            self.disk.kill()
        failures = self._failures.get(process.name, 0) + 1
        self._failures[process.name] = failures
        if process.ready:
            self._failures[process.name] = 0
        delay_s = min(RESTART_MAX_S, RESTART_FIRST_S * 2 ** min(failures, 6))
        self.world.loop.call_later(delay_s, self._restart, process)

    def _restart(self, process: SimProcess) -> None:
        if self.up and not self.removed and self.processes.get(process.name) is process:
            self.start(process.name)

    def halt(self, name: str = "") -> None:
        """Suspend one process, or all of them, as SIGSTOP does."""
        for process in self._running_processes():
            if name in ("", process.name):
                self.world.loop.halt(process)

    def resume(self) -> None:
        """Resume halted processes."""
        for process in self._running_processes():
            if process.halted:
                self.world.loop.resume(process)

    def _running_processes(self) -> list[SimProcess]:
        return [process for process in self.processes.values() if not process.dead]

    def app(self, name: str) -> object | None:
        """Return a process's app if the process is running and ready."""
        process = self.processes.get(name)
        return process.app if process is not None and process.ready and not process.dead else None

    async def wait_ready(self, name: str) -> None:
        """Wait until a process is ready."""
        while self.app(name) is None:
            await self.processes[name].changed.wait()

    # -- building

    def _build(self, name: str, runtime: AppDependencies) -> App:
        state_dir = self.directory
        match name:
            case "raft":
                raft = RaftSettings(state_dir=state_dir, listen_remote_api=self.remote_addr)
                raft = replace(
                    raft,
                    heartbeat_interval_s=raft.heartbeat_interval_s * self.world.raft_pace,
                    election_timeout_s=raft.election_timeout_s * self.world.raft_pace,
                    quorum_timeout_s=raft.quorum_timeout_s * self.world.raft_pace,
                )
                return RaftApp(
                    raft, runtime, disk=self.disk.mount(), vocabulary=self.world.builds.supported_names(self)
                )
            case "ca":
                return CaApp(CaSettings(state_dir=state_dir), runtime, crypto=CRYPTO)
            case "dispatcher":
                return DispatcherApp(
                    DispatcherSettings(state_dir=state_dir), runtime, volume_drivers=SimVolumeDrivers(self)
                )
            case "runner":
                return RunnerApp(RunnerSettings(state_dir=state_dir), runtime)
            case "gateway":
                gateway = GatewaySettings(
                    state_dir=state_dir, listen_remote_api=self.remote_addr, claim_well_known_socket=False
                )
                return GatewayApp(gateway, runtime, make_plane=partial(SimPlane, self))
            case "agent":
                drivers = {each.name: each for each in (self.native, self.engine) if each is not None}
                agent = AgentSettings(
                    state_dir=state_dir,
                    hostname=self.hostname,
                    drivers=tuple(drivers) or ("fake",),
                    nano_cpus=CPUS * NANO,
                    memory_bytes=MEMORY_BYTES,
                    generic_resources=("gpu=G1", "gpu=G2", "gpu=G3"),
                )
                return AgentApp(
                    agent,
                    runtime,
                    volume_drivers=SimVolumeDrivers(self),
                    create_driver=lambda name: drivers.get(name) or SimDriver(),
                )
            case other:
                raise AssertionError(f"unknown process {other}")
