"""Simulated users. They create, update, scale, and remove services and jobs, rotate secrets, change nodes
(``members``), and read and write registers. The responses are recorded.

The register histories (``support/oracles/registers.py``) are checked for linearizability. The seed determines how active the
users are.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.client.connection import ControlConnection
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.model.cluster_specs import OrchestrationConfig, RaftConfig
from swarmbus.kit.model.ids import ServiceId, VolumeId
from swarmbus.kit.model.objects import Network, Secret
from swarmbus.kit.model.specs import Annotations, NetworkSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.storage.volumes import VolumeAvailability, VolumeSpec
from tests.sim import members
from tests.sim.specs import draw_service, draw_volume
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus
from tests.support.oracles.registers import Registers

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

REGISTERS = 2
SERVICES_MAX = 6
CALL_TIMEOUT_S = 6.0
SECRETS = 2
VOLUMES = 2
"""The number of volumes created before the faults start. Users create more later."""
VOLUMES_MAX = 5


@dataclass(slots=True)
class Acknowledged:
    """The operations that the cluster acknowledged to users, by service name."""

    created: dict[str, ServiceId] = field(default_factory=dict)
    removed: set[str] = field(default_factory=set)
    maybe_removed: set[str] = field(default_factory=set)
    volumes: dict[str, VolumeId] = field(default_factory=dict)
    """The volumes that were created and not removed."""


class Workload:
    """All users of a run."""

    def __init__(self, world: World, *, users: int) -> None:
        self.world = world
        self._rng = random.Random(f"{world.seed}/users")
        self._pause_s = self._rng.choice((0.1, 0.4, 1.0))
        self._users = users
        self._names = 0
        self._services: dict[str, ServiceId] = {}
        self._secrets: list[Secret] = []
        self._networks: list[Network] = []
        self.acknowledged = Acknowledged()
        self.registers = Registers(REGISTERS, world.loop.time)
        self.done: dict[str, int] = {}
        self.failed: dict[str, int] = {}
        self._ids = SeededIds(random.Random(f"{world.seed}/users/ids").getrandbits(48))

    # -- lifecycle

    async def prepare(self) -> None:
        """Create the registers and configure the cluster before the faults start."""
        async with self.client(self.world.managers[0]) as client:
            for number in range(SECRETS):
                spec = SecretSpec(annotations=Annotations(name=f"secret{number}"), data=b"first")
                self._secrets.append(await client.secrets.create(spec))
            self._networks.append(await client.networks.create(NetworkSpec(annotations=Annotations(name="back"))))
            for _ in range(VOLUMES):
                await self._make_volume(self._rng, client)
            for key in self.registers.keys:
                await client.services.create(self.registers.spec(key))
            interval = self._rng.choice((50, 150, 10_000))
            raft = RaftConfig(snapshot_interval=interval, log_entries_for_slow_followers=self._rng.choice((0, 5, 500)))
            orchestration = OrchestrationConfig(
                task_history_retention_limit=self._rng.choice((1, 5)),
                archive_nodes_after_s=random.Random(f"{self.world.seed}/absence").choice((0.5, 5.0, 3600.0)),
            )
            await client.clusters.update("default", lambda spec: replace(spec, raft=raft, orchestration=orchestration))

    async def run(self) -> None:
        """Run all users until cancelled."""
        async with asyncio.TaskGroup() as group:
            for number in range(self._users):
                group.create_task(self._user(number), name=f"user {number}")

    async def _user(self, number: int) -> None:
        rng = random.Random(f"{self.world.seed}/user {number}")
        while True:
            await asyncio.sleep(rng.expovariate(1 / self._pause_s))
            name, act = rng.choices(ACTS, weights=[weight for _, _, weight in ACTS])[0][:2]
            node = rng.choice(self.world.managers)
            try:
                await act(self, rng, node)
                self.done[name] = self.done.get(name, 0) + 1
            except SwarmError as error:
                self.failed[name] = self.failed.get(name, 0) + 1
                self.world.trace.note(f"user {number}", f"{name} at {node.name}: {type(error).__name__}: {error}")

    def client(self, node: SimNode) -> Client:
        """Return a client connected to a manager."""
        bus = MemoryBus(self.world.network, host=node.name, process="user")
        return Client(self._socket(node), timeout_s=CALL_TIMEOUT_S, bus=bus, clock=node.clock, ids=self._ids)

    def line(self, node: SimNode) -> ControlConnection:
        """Return a connection to a manager's control socket."""
        bus = MemoryBus(self.world.network, host=node.name, process="user")
        return ControlConnection(bus, self._socket(node), timeout_s=CALL_TIMEOUT_S, clock=node.clock, ids=self._ids)

    def _socket(self, node: SimNode) -> str:
        return str(node.directory / "control.sock")

    # -- user actions

    async def create(self, rng: random.Random, node: SimNode) -> None:
        """Create a service."""
        if len(self._services) >= SERVICES_MAX:
            await self.remove(rng, node)
            return
        self._names += 1
        name = f"s{self._names}"
        spec = draw_service(name, rng, self._secrets, self._networks, sorted(self.acknowledged.volumes))
        self._services[name] = ServiceId("")
        try:
            async with self.client(node) as client:
                service = await client.services.create(spec)
        except Unavailable, DeadlineExceeded:
            raise
        except SwarmError:
            self._services.pop(name, None)
            raise
        self._services[name] = service.id
        self.acknowledged.created[name] = service.id
        self.world.trace.note("user", f"created {name} {service.id}")

    async def scale(self, rng: random.Random, node: SimNode) -> None:
        """Scale a service."""
        name = self._some_service(rng)
        if name:
            async with self.client(node) as client:
                await client.services.scale(name, rng.randint(0, 6))

    async def update(self, rng: random.Random, node: SimNode) -> None:
        """Update a service's template."""
        name = self._some_service(rng)
        if name:
            stamp = rng.randrange(1 << 30)

            def changed(spec: ServiceSpec) -> ServiceSpec:
                container = replace(spec.task.container, env=(f"STAMP={stamp}",))
                return replace(spec, task=replace(spec.task, container=container))

            async with self.client(node) as client:
                await client.services.update(name, changed)

    async def rollback(self, rng: random.Random, node: SimNode) -> None:
        """Roll back a service."""
        name = self._some_service(rng)
        if name:
            async with self.client(node) as client:
                await client.services.rollback(name)

    async def remove(self, rng: random.Random, node: SimNode) -> None:
        """Remove a service."""
        name = self._some_service(rng)
        if name:
            self.acknowledged.maybe_removed.add(name)
            async with self.client(node) as client:
                await client.services.remove(name)
            self._services.pop(name, None)
            self.acknowledged.removed.add(name)
            self.world.trace.note("user", f"removed {name}")

    async def rotate(self, rng: random.Random, node: SimNode) -> None:
        """Rotate a secret, which updates the services that use it."""
        async with self.client(node) as client:
            rotation = await client.secrets.rotate(f"secret{rng.randrange(SECRETS)}", str(rng.random()).encode())
        if rotation.secret is not None:
            self._secrets.append(rotation.secret)

    async def make_volume(self, rng: random.Random, node: SimNode) -> None:
        """Create another volume."""
        if len(self.acknowledged.volumes) < VOLUMES_MAX:
            async with self.client(node) as client:
                await self._make_volume(rng, client)

    async def _make_volume(self, rng: random.Random, client: Client) -> None:
        self._names += 1
        volume = await client.volumes.create(draw_volume(f"v{self._names}", rng))
        self.acknowledged.volumes[volume.spec.annotations.name] = volume.id

    async def set_volume_availability(self, rng: random.Random, node: SimNode) -> None:
        """Set a volume's availability to pause, drain, or active."""
        availability = rng.choice(
            (VolumeAvailability.PAUSE, VolumeAvailability.DRAIN, *[VolumeAvailability.ACTIVE] * 3)
        )

        def changed(spec: VolumeSpec) -> VolumeSpec:
            return replace(spec, availability=availability)

        if self.acknowledged.volumes:
            async with self.client(node) as client:
                await client.volumes.update(rng.choice(sorted(self.acknowledged.volumes)), changed)

    async def remove_volume(self, rng: random.Random, node: SimNode) -> None:
        """Remove a volume. The cluster rejects this while the volume is in use."""
        if self.acknowledged.volumes:
            name = rng.choice(sorted(self.acknowledged.volumes))
            volume_id = self.acknowledged.volumes.pop(name)
            async with self.client(node) as client:
                try:
                    await client.volumes.remove(name)
                except FailedPrecondition as error:
                    if not error.details.maybe_executed:
                        self.acknowledged.volumes[name] = volume_id
                    raise

    async def list_objects(self, rng: random.Random, node: SimNode) -> None:
        """List the nodes and services."""
        async with self.client(node) as client:
            await client.nodes.list()
            await client.services.list(stale=rng.random() < 0.5)

    async def drain(self, rng: random.Random, node: SimNode) -> None:
        """Drain, pause, or activate a worker."""
        worker = rng.choice(self.world.workers or self.world.managers)
        availability = rng.choice((Availability.DRAIN, Availability.PAUSE, Availability.ACTIVE, Availability.ACTIVE))
        async with self.client(node) as client:
            await client.nodes.set_availability(worker.node_id, availability)

    async def read(self, rng: random.Random, node: SimNode) -> None:
        """Read a register."""
        line = self.line(node)
        try:
            await self.registers.read(line, rng.choice(self.registers.keys))
        finally:
            await line.close()

    async def write(self, rng: random.Random, node: SimNode) -> None:
        """Read a register and write it with the version that was read."""
        line = self.line(node)
        try:
            await self.registers.write(line, rng.choice(self.registers.keys), pause_s=rng.choice((0.0, 0.0, 0.3)))
        finally:
            await line.close()

    def _some_service(self, rng: random.Random) -> str:
        return rng.choice(sorted(self._services)) if self._services else ""


Act = Callable[[Workload, random.Random, "SimNode"], Awaitable[None]]
ACTS: tuple[tuple[str, Act, float], ...] = (
    ("create", Workload.create, 2.0),
    ("scale", Workload.scale, 2.0),
    ("update", Workload.update, 2.0),
    ("rollback", Workload.rollback, 0.3),
    ("remove", Workload.remove, 0.8),
    ("drain", Workload.drain, 0.7),
    ("rotate", Workload.rotate, 0.4),
    ("make volume", Workload.make_volume, 0.3),
    ("close volume", Workload.set_volume_availability, 0.2),
    ("remove volume", Workload.remove_volume, 0.3),
    ("look", Workload.list_objects, 0.7),
    ("read", Workload.read, 2.0),
    ("write", Workload.write, 3.0),
    ("promote", members.promote, 0.25),
    ("demote", members.demote, 0.25),
    ("remove node", members.remove, 0.12),
    ("join", members.join, 0.12),
    ("rotate tokens", members.rotate_tokens, 0.15),
    ("rotate root", members.rotate_root, 0.1),
)
