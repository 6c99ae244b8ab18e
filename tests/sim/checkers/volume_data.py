"""Checks that services run on their real data, by comparing the rows in each copy with the rows that were acknowledged.

The checker doesn't use the leader's rules for choosing a copy. It reads the store only to learn when an admin's
decision took effect. Acknowledged rows stop counting only when an admin discards them, with a restore,
``volume pin``, ``volume rm --force``, or ``node rm --force``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from swarmbus.agent.drivers.api import TaskBundle
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import LocalVolume, Node, Service
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.workloads.system_tasks import RESTORE_APPLIED_LABEL, find_unapplied_restore
from swarmbus.kit.state.state import StoreState
from tests.sim.native_tasks import NativeTasks
from tests.sim.promise import Broken, Checker
from tests.sim.reference import Commit
from tests.sim.volume_programs import read_rows

if TYPE_CHECKING:
    from tests.sim.world import World

HAS_ALL_ROWS = "a writer starts only on a copy with all acknowledged rows"
ONE_WRITER = "a volume has one writer"
WRONG_COPY_LISTED = "a task that writes to an unpinned copy is stopped or listed as an issue"
RESTORE_CANCELED = "a restore is canceled if its volume becomes available again"
RESTORE_APPLIED = "a completed restore is applied"
MOVED_TOGETHER = "a task's volumes move together"
IN_FLIGHT_S = 1.0
"""How long the leader may take to stop a task that an admin's decision has replaced."""
SETTLED_S = 15.0
"""After this long without a fault, a ready node has a session and has acted on the leader's messages."""


@dataclass(slots=True, kw_only=True)
class Writer:
    """A task's use of one volume."""

    host: NativeTasks
    task_id: TaskId
    slot: tuple[ServiceId, int]
    volume: str
    replaced_at: float | None = None
    """When an admin chose other data. The rows that the task writes from then on don't count."""
    stopping_since: float | None = None

    def __str__(self) -> str:
        return f"task {self.task_id} on {self.host}"


@dataclass(slots=True, kw_only=True)
class _Restore:
    volume: str
    replaces: NodeId
    returned: str = ""
    """How the replaced copy became available after the job was created, if it did."""
    completed_at: float | None = None


class VolumeData(Checker):
    """The acknowledged rows and the writers of all volumes. It remains when the cluster is replaced."""

    def __init__(self, world: World, groups: Sequence[Sequence[str]], done: Counter[str]) -> None:
        """``groups`` has the volumes of each task. ``done`` counts what the run has covered."""
        self._world = world
        self._groups = groups
        self._done = done
        self.acknowledged: dict[str, set[int]] = {name: set() for group in groups for name in group}
        self.pins: dict[str, LocalVolume] = {}
        self.pin_changed_at: dict[str, float] = {}
        self.requests: Counter[tuple[str, str, NodeId]] = Counter()
        """The (command, volume, node) of each admin command that may still take effect."""
        self._writers: list[Writer] = []
        self._overtaken: dict[tuple[TaskId, str], float] = {}
        """When an admin chose other data, for each task and volume that was already allowed to start on its node."""
        self._restores: dict[ServiceId, _Restore] = {}
        self._connected_since: dict[NativeTasks, float] = {}

    def list_writers(self, volume: str | None = None) -> list[Writer]:
        self._writers = [each for each in self._writers if each.host.is_running(each.task_id)]
        return [each for each in self._writers if volume in {None, each.volume}]

    def has_all_rows(self, host: NativeTasks, volume: str) -> bool:
        return self.acknowledged[volume] <= read_rows(host.volumes / volume)

    # -- events of tasks

    def start_writer(self, host: NativeTasks, bundle: TaskBundle, volume: str) -> Writer:
        writer = Writer(host=host, task_id=bundle.id, slot=(bundle.task.service_id, bundle.task.slot), volume=volume)
        self._world.trace.note(str(host), f"task {bundle.id} starts writing to {volume}")
        self._done["writer started"] += 1
        if self._is_late_start(writer):
            writer.replaced_at = self._world.loop.time()
            self._writers.append(writer)
            return writer
        if lost := self.acknowledged[volume] - read_rows(host.volumes / volume):
            total = len(self.acknowledged[volume])
            raise Broken(HAS_ALL_ROWS, f"{writer} started on a copy of {volume} that lacks {len(lost)} of {total} rows")
        for other in self.list_writers(volume):
            # Two services can share a copy.
            if other.slot == writer.slot if other.host is host else other.replaced_at is None:
                raise Broken(ONE_WRITER, f"{writer} started while {other} writes to {volume}")
        for restore in self._restores.values():
            if (restore.volume, restore.replaces) == (volume, host.node.node_id):
                restore.returned = f"{writer} started"
        self._writers.append(writer)
        return writer

    def _is_late_start(self, writer: Writer) -> bool:
        """Return whether an admin's decision replaced a task while the request to start it was in flight."""
        decided_at, task = (
            self._overtaken.get((writer.task_id, writer.volume)),
            self._world.reference.state.tasks.get(writer.task_id),
        )
        if decided_at is None:
            return False
        is_stopped = task is None or task.desired_state > TaskState.RUNNING or task.status.state.terminal
        return is_stopped or self._world.loop.time() < decided_at + IN_FLIGHT_S

    def acknowledge(self, writer: Writer, row: int) -> None:
        if writer.replaced_at is None:
            self.acknowledged[writer.volume].add(row)

    def replace_copy(self, host: NativeTasks, volume: str, rows: frozenset[int]) -> None:
        """Check that a move or restore doesn't replace a copy that a task writes to."""
        self._world.trace.note(str(host), f"receives a copy of {volume} with {len(rows)} rows")
        for writer in self.list_writers(volume):
            if writer.host is host:
                raise Broken(ONE_WRITER, f"the copy of {volume} was replaced while {writer} writes to it")

    # -- events of the cluster

    def lose_cluster(self) -> None:
        """Record that all managers are lost."""
        self.pins, self._restores = {}, {}

    def committed(self, commit: Commit) -> None:
        """Apply the decisions of admins, and check restores and moves."""
        before = self.pins
        if any(isinstance(event.object, LocalVolume) for event in commit.events):
            self.pins = {each.name: each for each in commit.state.local_volumes.values() if each.kept}
            for volume in self.acknowledged:
                self._follow_pin(volume, before)
        for event in commit.events:
            if isinstance(event.object, Service):
                self._follow_restore(event.object, is_removed=event.new is None)
            elif isinstance(event.old, Node) and event.new is None and self.requests["node rm", "", event.old.id]:
                for volume in (name for name, pin in self.pins.items() if pin.node_id == event.old.id):
                    self._choose_data(volume, None, "node rm --force")
        for restore in self._restores.values():
            node, pin = commit.state.nodes.get(restore.replaces), self.pins.get(restore.volume)
            is_usable = (
                node and node.status.state is NodeState.READY and node.spec.availability is not Availability.DRAIN
            )
            if is_usable and pin is not None and pin.node_id == restore.replaces and not pin.missing:
                restore.returned = f"its node was usable at version {commit.version}"

    def _follow_pin(self, volume: str, before: dict[str, LocalVolume]) -> None:
        old, new = before.get(volume), self.pins.get(volume)
        if (old and old.node_id) == (new and new.node_id):
            return
        source, target = (each and self.find_host(each.node_id) for each in (old, new))
        self._world.trace.note(
            "checker", f"pin of {volume}: {old and (source or old.node_id)} to {new and (target or new.node_id)}"
        )
        self.pin_changed_at[volume] = self._world.loop.time()
        if new is None:
            if old is not None and self.requests["volume rm", volume, old.node_id]:
                self._choose_data(volume, None, "volume rm --force")
        elif self.requests["volume pin", volume, new.node_id] and not (old and old.move):
            self._choose_data(volume, target, "volume pin")
        elif old is not None and old.move is not None:
            self._done["move applied"] += 1
            self._check_group(volume, before)
        elif target is not None and old is not None and source is None:
            self._done["pin handed over"] += 1

    def _check_group(self, volume: str, before: dict[str, LocalVolume]) -> None:
        for group in (group for group in self._groups if volume in group):
            old, new = ({pins[name].node_id for name in group if name in pins} for pins in (before, self.pins))
            if len(new) > len(old):
                raise Broken(MOVED_TOGETHER, f"a move put {', '.join(group)} on {len(new)} nodes")

    def _follow_restore(self, job: Service, *, is_removed: bool) -> None:
        if (unapplied := find_unapplied_restore(job.spec)) and not is_removed:
            restore = _Restore(volume=unapplied.volume.name, replaces=NodeId(unapplied.replaces or ""))
            self._restores.setdefault(job.id, restore)
        elif (ended := self._restores.pop(job.id, None)) is None:
            return
        elif RESTORE_APPLIED_LABEL not in job.spec.annotations.labels:
            self._done["restore canceled by return" if ended.returned else "restore removed"] += 1
        elif ended.returned:
            raise Broken(RESTORE_CANCELED, f"the restore of {ended.volume} was applied, although {ended.returned}")
        else:
            self._choose_data(ended.volume, self.find_host(self.pins[ended.volume].node_id), "restore")

    def _choose_data(self, volume: str, host: NativeTasks | None, reason: str) -> None:
        """Make a host's copy the real data, or an empty volume if there is no host."""
        self._world.trace.note("checker", f"{reason} chooses the data of {volume} on {host}")
        self._done[f"{reason} applied"] += 1
        self.acknowledged[volume] = set() if host is None else set(read_rows(host.volumes / volume))
        for task in self._world.reference.state.tasks.values():
            if task.node_id is None or self.find_host(task.node_id) is host:
                self._overtaken.pop((task.id, volume), None)
            elif task.desired_state is TaskState.RUNNING:
                self._overtaken[task.id, volume] = self._world.loop.time()
        for writer in self.list_writers(volume):
            writer.replaced_at = None if writer.host is host else self._world.loop.time()

    def find_host(self, node_id: NodeId | None) -> NativeTasks | None:
        """Return the host of a node of the current cluster."""
        node, known = self._world.by_id(node_id), self._world.reference.state.nodes.get(node_id or NodeId(""))
        return None if node is None or known is None or known.backed_up_at is not None else node.native

    # -- deadlines

    def ticked(self, world: World) -> None:
        """Check what must happen soon if there are no faults."""
        state = world.reference.state
        self._track_connections(state)
        for writer in self.list_writers():
            pin = self.pins.get(writer.volume)
            is_elsewhere = pin is not None and pin.node_id != writer.host.node.node_id
            if is_elsewhere and self._has_settled(writer.host, writer.replaced_at or 0.0):
                service = state.services[writer.slot[0]].name
                if not any(
                    (each.volume, each.service) == (writer.volume, service) for each in find_volume_problems(state)
                ):
                    self._check_stopping(state, writer)
                self._done["wrong copy listed"] = 1
        for job_id, restore in self._restores.items():
            for task in state.tasks_of_service(job_id).values():
                if task.status.state is TaskState.COMPLETE:
                    restore.completed_at = restore.completed_at or world.loop.time()
                    if self._has_settled(self.find_host(task.node_id), restore.completed_at):
                        raise Broken(
                            RESTORE_APPLIED, f"the restore of {restore.volume} is neither applied nor canceled"
                        )

    def _check_stopping(self, state: StoreState, writer: Writer) -> None:
        task = state.tasks.get(writer.task_id)
        if task is not None and task.desired_state is TaskState.RUNNING and not task.status.state.terminal:
            raise Broken(WRONG_COPY_LISTED, f"{writer} writes to an unpinned copy of {writer.volume}")
        writer.stopping_since = writer.stopping_since or self._world.loop.time()
        if self._has_settled(writer.host, writer.stopping_since):
            raise Broken(WRONG_COPY_LISTED, f"{writer} was replaced, but still writes to {writer.volume}")

    def _track_connections(self, state: StoreState) -> None:
        world = self._world
        healthy = {
            node.name
            for node in world.nodes.values()
            if node.up and world.network.is_healthy(node.name) and not node.disk.full
            if all(each.ready and not each.dead and not each.halted for each in node.processes.values())
        }
        has_leader = world.leader() is not None and all(node.name in healthy for node in world.managers)
        self._connected_since = {
            node.native: self._connected_since.get(node.native, world.loop.time())
            for node in world.nodes.values()
            if has_leader and node.name in healthy and node.native is not None
            if (known := state.nodes.get(node.node_id)) is not None and known.status.state is NodeState.READY
        }

    def _has_settled(self, host: NativeTasks | None, since: float) -> bool:
        """Return whether a host has been connected to a healthy leader for ``SETTLED_S``, counting from a time."""
        now = self._world.loop.time()
        return host is not None and now - max(since, self._connected_since.get(host, now)) > SETTLED_S
