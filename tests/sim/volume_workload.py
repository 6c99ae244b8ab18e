"""Simulated admins of services with local volumes. They run the real workflows concurrently, and interrupt some.

They back up, restore, move, pin, and abandon volumes; drain, activate, and disconnect nodes; restart services; and back
up the cluster. ``volume_recovery.py`` loses and restores the cluster in the meantime.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from swarmbus.client.build import service_spec
from swarmbus.client.client import Client
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.workflows.backup import parse_backup_options, run_backup
from swarmbus.features.volume_backups.workflows.restore import RestoreOptions, run_restore
from swarmbus.features.volume_moves.workflows.move import move_volumes_off, run_move
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.backup import BackupItem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.specs import Mount, RestartPolicy, ServiceSpec
from swarmbus.kit.model.states import Availability, MountType, NodeState
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.spec.error_collector import ErrorCollector
from tests.sim.checkers.leaders import Leaders
from tests.sim.checkers.observed import Observed
from tests.sim.checkers.volume_data import VolumeData
from tests.sim.native_tasks import NativeTasks
from tests.sim.promise import Checker
from tests.sim.volume_faults import StepFaults
from tests.sim.volume_programs import VolumePrograms
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

USERS = 3
CALL_TIMEOUT_S = 6.0
COMMAND_TIMEOUT_S = 30.0
"""An admin interrupts a command that takes longer."""
HEARTBEAT_PERIOD_S = 2.0
REPOSITORY = "s3://backups.invalid/bucket"
SLOT = "{{.Task.Slot}}"

Command = Callable[[Context], Awaitable[object]]


class Database(NamedTuple):
    """A service whose tasks write to volumes."""

    name: str
    sources: tuple[str, ...]
    replicas: int = 1

    @property
    def groups(self) -> list[tuple[str, ...]]:
        """The volumes of each task."""
        slots = range(1, self.replicas + 1)
        return [tuple(source.replace(SLOT, str(slot)) for source in self.sources) for slot in slots]


LAYOUTS = (
    (Database("single", ("data",)),),
    (Database("pair", ("tables", "wal")),),
    (Database("app", ("shared",)), Database("mailer", ("shared", "spool"))),
    (Database("sharded", (f"shard-{SLOT}",), replicas=2),),
)


class ClusterBackup(NamedTuple):
    parts: tuple[BackupItem, ...]
    started_at: float
    nodes: frozenset[NodeId]


class _ConfirmingContext(Context):
    def confirm(self, question: str, path: str, reason: str) -> bool:
        return True


class VolumeWorkload:
    """All admins of a run. Create it before the cluster boots, because it gives each host the ``process`` driver."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._rng = random.Random(f"{world.seed}/volumes")
        self.databases = [each for layout in self._rng.sample(LAYOUTS, self._rng.choice((1, 2, 3))) for each in layout]
        self.groups = [group for each in self.databases for group in each.groups]
        self.done: Counter[str] = Counter()
        self.data = VolumeData(world, self.groups, self.done)
        self.volumes = list(self.data.acknowledged)
        self.cluster_backups: list[ClusterBackup] = []
        self.unchanged_volumes: set[str] = set()
        """The volumes whose pin in the restored backup was still current when the managers were lost."""
        self.backed_up_nodes: frozenset[NodeId] = frozenset()
        """The nodes in the restored backup."""
        self.rejoined: dict[NodeId, NativeTasks] = {}
        """The hosts that rejoined with their former node ID, by that ID."""
        self.programs = VolumePrograms(self.data)
        self._ids = SeededIds(self._rng.getrandbits(48))
        self._pause_s = self._rng.choice((2.0, 5.0, 10.0))
        self._users: list[asyncio.Task[None]] = []
        self._step_faults = StepFaults(world)
        world.set_checkers(self.create_checkers())
        for node in world.nodes.values():
            node.native = NativeTasks(node, self.programs.run)

    def create_checkers(self) -> tuple[Checker, ...]:
        """Return the checkers for a new cluster."""
        return Leaders(), Observed(), self.data, self._step_faults

    # -- lifecycle

    async def prepare(self) -> None:
        """Start the services, and back up most volumes and the cluster."""
        async with self._connect(self.world.managers[0]) as (context, _):
            client = context.client
            await client.clusters.update(
                "default",
                lambda spec: replace(spec, dispatcher=replace(spec.dispatcher, heartbeat_period_s=HEARTBEAT_PERIOD_S)),
            )
            for database in self.databases:
                await client.services.create(self._build_spec(database))
            for database in self.databases:
                await client.services.wait(database.name, timeout_s=60.0, stable_s=2.0)
            for volume in self.volumes:
                if self._rng.random() < 0.85:
                    await _back_up_volume(context, volume)
            await self._back_up_cluster(context)

    def _build_spec(self, database: Database) -> ServiceSpec:
        spec = service_spec(
            database.name,
            command=("database",),
            replicas=database.replicas,
            restart=RestartPolicy(delay_s=self._rng.choice((0.2, 2.0))),
        )
        mounts = tuple(
            Mount(type=MountType.VOLUME, source=source, target=f"volume{number}")
            for number, source in enumerate(database.sources)
        )
        return replace(spec, task=replace(spec.task, container=replace(spec.task.container, mounts=mounts)))

    def start_users(self) -> None:
        self._users = [self.world.spawn(self._run_user(random.Random(self._rng.random()))) for _ in range(USERS)]

    async def stop_users(self) -> None:
        for user in self._users:
            user.cancel()
        if self._users:
            await asyncio.wait(self._users)

    async def _run_user(self, rng: random.Random) -> None:
        acts: dict[Callable[[random.Random], Awaitable[object]], float] = {
            self._move: 5,
            self._lose_node: 3,
            self._drain: 3,
            self._restore_unavailable: 2,
            self._restart: 2,
            self._back_up: 2,
            lambda rng: self.run("cluster backup", self._back_up_cluster): 1.5,
            self._pin_any_copy: 1,
        }
        while True:
            await asyncio.sleep(rng.expovariate(1 / self._pause_s))
            await rng.choices(list(acts), list(acts.values()))[0](rng)

    # -- commands

    @asynccontextmanager
    async def _connect(self, node: SimNode) -> AsyncIterator[tuple[Context, MemoryBus]]:
        bus, socket = MemoryBus(self.world.network, host=node.name, process="user"), node.directory / "control.sock"
        async with Client(str(socket), timeout_s=CALL_TIMEOUT_S, bus=bus, clock=node.clock, ids=self._ids) as client:
            output = CallbackReporter(lambda event: self.world.trace.note("admin", event.message))
            yield _ConfirmingContext(client, output, node.clock), bus

    async def run(self, name: str, command: Command, about: str = "", *, may_interrupt: bool = False) -> bool:
        """Run a command on any manager, and return whether it succeeded. An interrupted client may also be killed."""
        self.world.trace.note("admin", f"{name} {about}")
        is_interrupted = may_interrupt and self._rng.random() < 0.3
        timeout_s = self._rng.expovariate(1 / 3.0) if is_interrupted else COMMAND_TIMEOUT_S
        try:
            async with self._connect(self._rng.choice(self.world.managers)) as (context, bus):
                if is_interrupted and self._rng.random() < 0.5:
                    self.world.loop.call_later(timeout_s, lambda: bus.die(silently=False))
                async with asyncio.timeout(timeout_s):
                    await command(context)
        except (SwarmError, TimeoutError) as error:
            self.world.trace.note("admin", f"{name} {about}: {type(error).__name__}: {error}")
            self.done[f"{name} {'failed' if isinstance(error, SwarmError) else 'interrupted'}"] += 1
            return False
        self.done[name] += 1
        return True

    @contextmanager
    def _request(self, command: str, volume: str, node_id: NodeId) -> Iterator[None]:
        """Declare to the checker that an admin discards data. The write can be applied after the command has failed."""
        key = command, volume, node_id
        self.data.requests[key] += 1
        try:
            yield
        finally:
            self.world.loop.call_later(CALL_TIMEOUT_S, self.data.requests.subtract, (key,))

    async def move(self, volume: str, node_id: NodeId, *, may_interrupt: bool = False) -> bool:
        async def command(context: Context) -> None:
            await run_move(context, volume, await context.client.nodes.get(node_id))

        return await self.run(
            "move", command, f"{volume} to {self.data.find_host(node_id)}", may_interrupt=may_interrupt
        )

    async def restore(self, volume: str, *, may_interrupt: bool = False) -> bool:
        options = RestoreOptions(None, None, None, verify=False, source=None, secrets=(), force=False)
        return await self.run(
            "restore", lambda context: run_restore(context, volume, options), volume, may_interrupt=may_interrupt
        )

    async def pin(self, volume: str, node_id: NodeId, *, force: bool) -> bool:
        with self._request("volume pin", volume, node_id):
            return await self.run(
                "volume pin",
                lambda context: context.client.volumes.pin(volume, node_id, force=force),
                f"{volume} to {self.data.find_host(node_id)}",
            )

    async def abandon(self, volume: str, node_id: NodeId) -> bool:
        with self._request("volume rm", volume, node_id):
            return await self.run(
                "volume rm", lambda context: context.client.volumes.remove_local(volume, node_id, force=True), volume
            )

    async def remove_node(self, node_id: NodeId) -> bool:
        with self._request("node rm", "", node_id):
            return await self.run("node rm", lambda context: context.client.nodes.remove(node_id, force=True), node_id)

    async def set_availability(self, node_id: NodeId, availability: Availability) -> bool:
        return await self.run(
            f"set {availability.name.lower()}",
            lambda context: context.client.nodes.set_availability(node_id, availability, force=True),
            str(self.data.find_host(node_id)),
        )

    async def scale(self, service: str, replicas: int) -> bool:
        return await self.run("scale", lambda context: context.client.services.scale(service, replicas), service)

    async def restart(self, service: str) -> bool:
        def force_update(spec: ServiceSpec) -> ServiceSpec:
            return replace(spec, task=replace(spec.task, force_update=spec.task.force_update + 1))

        return await self.run("restart", lambda context: context.client.services.update(service, force_update), service)

    async def _back_up_cluster(self, context: Context) -> None:
        started_at, nodes = self.world.loop.time(), frozenset(self.world.reference.state.nodes)
        self.cluster_backups.append(ClusterBackup(await context.client.backups.read(), started_at, nodes))

    # -- random actions

    def list_nodes(self) -> list[SimNode]:
        """Return the hosts that have joined the current cluster."""
        return [node for node in self.world.nodes.values() if not node.removed and self.data.find_host(node.node_id)]

    def _choose_node_with_data(self, rng: random.Random) -> SimNode | None:
        nodes = [node for node in self.list_nodes() if self._list_pinned(node)]
        return rng.choice(nodes) if nodes else None

    def _list_pinned(self, node: SimNode) -> list[str]:
        return [name for name in self.volumes if (pin := self.data.pins.get(name)) and pin.node_id == node.node_id]

    async def _move(self, rng: random.Random) -> None:
        nodes = [node for node in self.list_nodes() if node.up or rng.random() < 0.1]
        volume = rng.choice([name for node in nodes for name in self._list_pinned(node)] or self.volumes)
        if targets := [node for node in nodes if volume not in self._list_pinned(node)]:
            await self.move(volume, rng.choice(targets).node_id, may_interrupt=True)

    async def _back_up(self, rng: random.Random) -> None:
        volume = rng.choice(self.volumes)
        await self.run("volume backup", lambda context: _back_up_volume(context, volume), volume, may_interrupt=True)

    async def _restart(self, rng: random.Random) -> None:
        await self.restart(rng.choice(self.databases).name)

    async def _pin_any_copy(self, rng: random.Random) -> None:
        copies = self.world.reference.state.local_volumes.values()
        others = [
            each for each in copies if not each.kept and each.name in self.volumes and self.data.find_host(each.node_id)
        ]
        if others:
            copy = rng.choice(others)
            await self.pin(copy.name, copy.node_id, force=rng.random() < 0.7)

    async def _restore_unavailable(self, rng: random.Random) -> None:
        """Restore a volume that has no writer in this cluster, or else any volume, which the cluster must reject."""
        nodes = self.list_nodes()
        idle = [
            name for name in self.volumes if all(each.host.node not in nodes for each in self.data.list_writers(name))
        ]
        await self.restore(rng.choice(idle or self.volumes), may_interrupt=True)

    async def _replace_volumes(self, rng: random.Random, node: SimNode) -> None:
        """Restore or abandon the volumes of an unavailable node."""
        for volume in self._list_pinned(node):
            if rng.random() < 0.1:
                await self.abandon(volume, node.node_id)
            elif rng.random() < 0.8:
                await self.restore(volume, may_interrupt=True)

    async def _drain(self, rng: random.Random) -> None:
        """Drain a node, with or without its volumes, and activate it later."""
        node = self._choose_node_with_data(rng)
        if node is None:
            return
        if rng.random() < 0.5 and not await self.run(
            "move volumes off",
            lambda context: move_volumes_off(context, (node.node_id,), lambda _: None),
            node.name,
            may_interrupt=True,
        ):
            return
        await self.set_availability(node.node_id, Availability.DRAIN)

        async def activate() -> None:
            await asyncio.sleep(rng.uniform(1.0, 15.0))
            await self.set_availability(node.node_id, Availability.ACTIVE)
            if rng.random() < 0.2:
                for availability in (Availability.DRAIN, Availability.ACTIVE):
                    await self.set_availability(node.node_id, availability)
                    await asyncio.sleep(rng.uniform(1.0, 10.0))

        async with asyncio.TaskGroup() as group:
            group.create_task(activate(), name="activate")
            await self._replace_volumes(rng, node)

    async def _lose_node(self, rng: random.Random) -> None:
        """Power off or isolate a node until it is down. It returns before, during, or after the restores."""
        world, node = self.world, self._choose_node_with_data(rng)
        if node is None or not node.up or world.managers == [node] or not world.faulty:
            return
        outage = world.spawn(self._disconnect(node, rng.uniform(8.0, 30.0), has_power=rng.random() < 0.4))
        while not outage.done():
            known = world.reference.state.nodes.get(node.node_id)
            if known is not None and known.status.state is NodeState.DOWN:
                await self._replace_volumes(rng, node)
                return
            await asyncio.sleep(0.5)

    async def _disconnect(self, node: SimNode, seconds: float, *, has_power: bool) -> None:
        world = self.world
        others = [name for name in world.nodes if name != node.name] if has_power else []
        world.trace.note("fault", f"{node.name} is {'isolated' if has_power else 'off'} for {seconds:.1f} s")
        world.network.split([node.name], others)
        if not has_power:
            node.power_off()
        await asyncio.sleep(seconds)
        if world.faulty:
            world.network.join([node.name], others)
        node.power_on()
        self.done["node returned"] += 1


async def _back_up_volume(context: Context, volume: str) -> None:
    options = parse_backup_options(ErrorCollector(), BackupOptions(to=REPOSITORY), None, (), ())
    await run_backup(context, volume, options, detach=False, keep_current=False, pause=False)
