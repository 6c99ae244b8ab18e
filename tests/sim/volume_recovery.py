"""Follows docs/troubleshooting/disaster-recovery.md in a volume run.

``ClusterRecovery`` loses all managers and restores the cluster while faults and other admins are active.
``VolumeRepair`` applies the documented remedies after the faults, until every service runs.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.kit.messages.backup import BackupItem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import Availability, NodeState, Role, TaskState
from swarmbus.kit.model.workloads.system_tasks import find_unapplied_restore
from swarmbus.kit.state.tables import Table
from swarmbus.supervisor.shell.layout import Layout
from tests.sim.native_tasks import NativeTasks
from tests.sim.node import SimNode
from tests.sim.promise import Broken
from tests.sim.volume_workload import ClusterBackup, VolumeWorkload

RECOVERS = "every service runs after the documented remedies"
HANDED_OVER = "a host gets back a volume that has no other copy once all hosts have rejoined"
CHECK_INTERVAL_S = 0.5
REMEDY_DELAY_S = 20.0
"""How long the admin waits for the cluster to recover on its own."""
REMEDY_INTERVAL_S = 5.0
REPAIR_WITHIN_S = 240.0
STABLE_S = 4.0


class ClusterRecovery:
    """Loses all managers in most runs, and then restores a backup while the hosts rejoin."""

    def __init__(self, workload: VolumeWorkload) -> None:
        self._workload = workload
        self._world = workload.world
        self._rng = random.Random(f"{workload.world.seed}/recovery")

    async def run(self, seconds: float) -> None:
        """``seconds`` is how long the run has faults."""
        workload, world, rng = self._workload, self._world, self._rng
        if rng.random() < 0.2:
            return
        await asyncio.sleep(seconds * rng.uniform(0.15, 0.65))
        backup = workload.cluster_backups[-1] if rng.random() < 0.6 else rng.choice(workload.cluster_backups)
        is_old_format = rng.random() < 0.25
        is_complete = rng.random() < 0.5  # Pins are handed over only if all hosts rejoin with their IDs.
        survivors = [
            node
            for node in world.nodes.values()
            if is_complete or rng.random() < (0.5 if node.role is Role.MANAGER else 0.9)
        ]
        parts = await self.lose_managers(backup, survivors, is_old_format=is_old_format)
        async with asyncio.TaskGroup() as group:
            for node in survivors:
                has_former_id = is_complete or rng.random() < 0.85  # An earlier release doesn't record the ID.
                rejoin = self.rejoin(node, has_former_id=has_former_id, delay_s=rng.uniform(0.0, 25.0))
                group.create_task(rejoin, name=f"rejoin {node.name}")
            await asyncio.sleep(rng.choice((0.0, 0.0, 10.0, 26.0)))
            while not await workload.run("cluster restore", lambda context: context.client.backups.restore(parts)):  # noqa: ASYNC110 - a retry
                await asyncio.sleep(CHECK_INTERVAL_S)
            if rng.random() < 0.7:
                workload.start_users()

    async def lose_managers(
        self, backup: ClusterBackup, survivors: Sequence[SimNode], *, is_old_format: bool = False
    ) -> tuple[BackupItem, ...]:
        """Replace the cluster with an empty one, and return the backup to restore there."""
        workload, world = self._workload, self._world
        changed = [name for name, at in workload.data.pin_changed_at.items() if at >= backup.started_at]
        workload.unchanged_volumes = set() if is_old_format else set(workload.volumes) - set(changed)
        workload.backed_up_nodes = backup.nodes
        workload.done["backup predates a pin"] += bool(changed)
        workload.done["backup of earlier release"] += is_old_format
        world.trace.note("fault", f"all managers are lost; backup of {backup.started_at:.1f}, old: {is_old_format}")
        workload.data.lose_cluster()
        first = world.replace_cluster(workload.create_checkers())
        first.native = NativeTasks(first, workload.programs.run)
        for node in world.nodes.values():
            if node is not first and node not in survivors and node.native is not None:
                node.leave()
                node.native.kill_all()  # The tasks of a node that was stopped gracefully are still running.
        await workload.stop_users()
        while world.reference.state.cluster is None:  # noqa: ASYNC110 - polling is free in virtual time
            await asyncio.sleep(CHECK_INTERVAL_S)
        return _strip_volume_records(backup.parts) if is_old_format else backup.parts

    async def rejoin(self, old: SimNode, *, has_former_id: bool, delay_s: float = 0.0) -> None:
        """Run ``supervisor leave --force`` on a host, and join it to the new cluster."""
        await asyncio.sleep(delay_s)
        host, workload = old.native, self._workload
        assert host is not None
        old.leave()
        while any(not each.dead for each in old.processes.values()):
            old.resume()
            await asyncio.sleep(CHECK_INTERVAL_S)
        host.kill_all()
        host.processes.clear()
        Layout(old.directory).remove_node_state(old.node_id if has_former_id else None)
        node = host.node = self._world.add_node(Role.WORKER)
        node.directory, node.native, node.clock = old.directory, host, old.clock
        if self._rng.random() < 0.7:
            node.hostname = old.hostname
        if has_former_id:
            workload.rejoined[old.node_id] = host
        self._world.trace.note("admin", f"{old.name} rejoins as {node.name} ({node.hostname}), ID: {has_former_id}")
        await self._world.join_node(node)
        workload.done["host rejoined"] += 1


def _strip_volume_records(parts: Sequence[BackupItem]) -> tuple[BackupItem, ...]:
    """Return a backup as earlier releases wrote it."""
    return tuple(
        replace(
            part,
            objects=tuple(each for each in part.objects if Table(each.table) is not Table.LOCAL_VOLUME),
            has_local_volumes=False,
        )
        for part in parts
    )


class VolumeRepair:
    """Acts as an admin: pins the copy that has the current data, and discards data only if that copy is lost."""

    def __init__(self, workload: VolumeWorkload) -> None:
        self._workload = workload
        self._world = workload.world
        self._data = workload.data
        self._rng = random.Random(f"{workload.world.seed}/repair")
        self._unrestorable: set[str] = set()
        """The volumes whose restore has failed, for example because their backup job has never succeeded."""

    async def run(self) -> float:
        """Wait until every service runs on its pinned volumes, and return the elapsed time."""
        loop = self._world.loop
        started_at = stable_since = loop.time()
        remedy_at = started_at + REMEDY_DELAY_S
        while loop.time() < stable_since + STABLE_S:
            await asyncio.sleep(CHECK_INTERVAL_S)
            for node in self._workload.list_nodes():
                if self._world.reference.state.nodes[node.node_id].spec.availability is not Availability.ACTIVE:
                    await self._workload.set_availability(node.node_id, Availability.ACTIVE)
            if pending := self._list_pending():
                if loop.time() > started_at + REPAIR_WITHIN_S:
                    raise Broken(RECOVERS, f"not within {REPAIR_WITHIN_S:g} s: {'; '.join(pending)}")
                if loop.time() > remedy_at:
                    await self._apply_remedies()
                    remedy_at = loop.time() + REMEDY_INTERVAL_S
                stable_since = loop.time()
        return stable_since - started_at

    def _list_pending(self) -> list[str]:
        state, pending = self._world.reference.state, [f"{job.name} is not finished" for job in self._list_restores()]
        for node in self._world.nodes.values():
            known = state.nodes.get(node.node_id)
            if not node.removed and (known is None or known.status.state is not NodeState.READY):
                pending.append(f"{node.name} is not ready")
        for volume in self._workload.volumes:
            pin, writers = self._data.pins.get(volume), self._data.list_writers(volume)
            running = [
                each
                for each in writers
                if pin is not None and pin.move is None and pin.node_id == each.host.node.node_id
                if (task := state.tasks.get(each.task_id))
                and task.status.state is task.desired_state is TaskState.RUNNING
            ]
            wanted = sum(volume in group for group in self._workload.groups)
            if not len(running) == len(writers) == wanted:
                pending.append(f"{volume} has {len(writers)} writers, {len(running)} of {wanted} on the pinned copy")
        return pending

    def _list_restores(self) -> list[Service]:
        return [each for each in self._world.reference.state.services.values() if find_unapplied_restore(each.spec)]

    async def _apply_remedies(self) -> None:
        workload, state = self._workload, self._world.reference.state
        for job in self._list_restores():
            if any(task.status.state > TaskState.COMPLETE for task in state.tasks_of_service(job.id).values()):
                self._unrestorable.add(job.name.removeprefix("restore-"))
                await workload.run("service rm", lambda context, job=job: context.client.services.remove(job.id))  # type: ignore[misc]
        if self._list_restores():
            return
        for volume in workload.volumes:
            await self._locate(volume)
        for group in workload.groups:
            pins = [pin for name in group if (pin := self._data.pins.get(name)) and self._data.find_host(pin.node_id)]
            if len({pin.node_id for pin in pins}) > 1:
                first, *_, last = sorted(pins, key=lambda pin: not pin.held.made_at)
                if last.held.made_at:
                    await self._move(last.name, first.node_id)
                else:
                    await workload.pin(last.name, first.node_id, force=True)
        for writer in self._data.list_writers():
            if writer.replaced_at is not None:
                await workload.restart(state.services[writer.slot[0]].name)

    async def _move(self, volume: str, node_id: NodeId) -> None:
        """Move a volume. The services that run on unpinned copies would block the move, so stop them meanwhile."""
        workload, services = self._workload, self._world.reference.state.services
        names = {services[each.slot[0]].name for each in self._data.list_writers() if each.replaced_at is not None}
        stopped = [each for each in workload.databases if each.name in names]
        for database in stopped:
            await workload.scale(database.name, 0)
        await asyncio.sleep(REMEDY_INTERVAL_S if stopped else 0)
        await workload.move(volume, node_id)
        for database in stopped:
            await workload.scale(database.name, database.replicas)

    async def _locate(self, volume: str) -> None:
        """Choose the data of a volume that isn't pinned to a copy on a running node."""
        workload, data, pin = self._workload, self._data, self._data.pins.get(volume)
        if pin is not None and data.find_host(pin.node_id) and not pin.missing:
            return
        nodes = workload.list_nodes()
        hosts = [node.native for node in nodes if node.native and (node.native.volumes / volume).exists()]
        # The cluster can't rule out a newer copy on a host that is lost, or that can't prove which node it was.
        is_known = volume in workload.unchanged_volumes and workload.backed_up_nodes <= workload.rejoined.keys()
        if pin and is_known and hosts == [workload.rejoined.get(pin.node_id)]:
            raise Broken(HANDED_OVER, f"{volume} is still pinned to the former node of {hosts[0]}")
        workload.done["remedy needed"] += 1
        if current := [host for host in hosts if data.has_all_rows(host, volume)]:
            await workload.pin(volume, current[0].node.node_id, force=True)
        elif volume not in self._unrestorable and (await workload.restore(volume) or self._list_restores()):
            return
        elif pin is None or pin.missing:
            await workload.pin(volume, (hosts[0].node if hosts else nodes[0]).node_id, force=True)
        elif self._rng.random() < 0.5:
            await workload.abandon(volume, pin.node_id)
        else:
            await workload.remove_node(pin.node_id)
