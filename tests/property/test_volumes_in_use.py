"""Cluster volumes are never put at risk, whatever users, nodes, and drivers do, and every task eventually gets its
volume.

The leader's loops, the order of its driver steps, and each node's volume state machine are real. The storage is a model
that accepts and records every operation. A volume must never be destroyed while a node may use it, detached from a node
that has it mounted, attached to a second node in single-node mode, or unmounted under a running task. Steps take time,
and some fail.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Sequence

import msgspec
from hypothesis import given, note, settings
from hypothesis import strategies as st

from swarmbus.agent.core.volumes import RunSetupOrTeardown, VolumeStateMachine
from swarmbus.agent.core.volumes import SetupOrTeardown as Way
from swarmbus.dispatcher.core.allocator import volume_driver_steps as steps
from swarmbus.dispatcher.core.allocator.volumes import with_node_unpublished
from swarmbus.dispatcher.core.control.volumes import remove_volume
from swarmbus.dispatcher.core.sessions.assignments import AssignmentsBuilder
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId, VolumeId
from swarmbus.kit.model.objects import Task, Volume
from swarmbus.kit.model.specs import Annotations, ContainerSpec, DriverConfig, Mount, RestartPolicy, TaskSpec
from swarmbus.kit.model.states import Availability, MountType, TaskState
from swarmbus.kit.model.storage.volumes import (
    AccessMode,
    AccessScope,
    AccessSharing,
    VolumeDriverNode,
    VolumeInfo,
    VolumeSpec,
)
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from tests.support.seeds import limit_examples
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec

_replace = msgspec.structs.replace
ACTIONS = 100
NODES = tuple(map(NodeId, ("n1", "n2", "n3")))
MODES = {
    "alone": AccessMode(),
    "together": AccessMode(sharing=AccessSharing.ALL),
    "shared": AccessMode(scope=AccessScope.MULTI_NODE, sharing=AccessSharing.ALL),
    "written": AccessMode(scope=AccessScope.MULTI_NODE, sharing=AccessSharing.ONE_WRITER),
}


class Tasks(MemorySwarm):
    """A cluster whose tasks start once their volumes are mounted."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__(0, seed=rng.randrange(1000), history=1)
        self.machines = {node: VolumeStateMachine() for node in NODES}
        self.running_on: dict[NodeId, set[TaskId]] = {node: set() for node in NODES}
        """The nodes' own view, which is ahead of the store."""
        for node in NODES:
            self.add_node(
                node, description=_replace(a_node(node).description, volume_drivers=(VolumeDriverNode(name="disk"),))
            )

    def _next_task_state(self, task: Task) -> TaskState | None:
        state = super()._next_task_state(task)
        assert task.node_id is not None
        has_all = all(self.machines[task.node_id].path(use.volume_id) for use in task.volumes)
        return state if has_all or state is not TaskState.RUNNING else None

    def report_task_statuses(self, node: NodeId, updates: list[StatusUpdate]) -> list[TaskId]:
        for each in updates:
            if each.status.state is TaskState.RUNNING:
                self.running_on[node].add(each.task_id)
            else:
                self.running_on[node].discard(each.task_id)
        return super().report_task_statuses(node, updates)

    def used(self, node: NodeId) -> set[VolumeId]:
        """Return the volumes that tasks have mounted on a node."""
        tasks = [self.state.tasks[task_id] for task_id in self.running_on[node]]
        return {use.volume_id for task in tasks for use in task.volumes}


class Storage:
    """Records where each volume is attached and mounted."""

    def __init__(self, swarm: Tasks) -> None:
        self.swarm = swarm
        self.attached: dict[VolumeId, set[NodeId]] = {}
        self.mounted: set[tuple[VolumeId, NodeId]] = set()

    def control(self, volume: Volume, step: steps.VolumeStep) -> None:
        """Perform a controller step for the leader."""
        where = self.attached.setdefault(volume.id, set())
        match step:
            case steps.Attach(node):
                others = where - {node}
                assert volume.spec.access_mode.scope is AccessScope.MULTI_NODE or not others, (
                    "a single-node volume was attached to several nodes"
                )
                where.add(node)
            case steps.Detach(node):
                assert (volume.id, node) not in self.mounted, "a volume was detached from a node that has it mounted"
                where.discard(node)
            case steps.Delete():
                assert not where, "a volume was deleted while attached to a node"
            case steps.Create():
                pass

    def mount(self, do: RunSetupOrTeardown, node: NodeId) -> None:
        """Perform a step on a node."""
        volume = do.volume.id
        if do.step is Way.UP:
            assert node in self.attached[volume], "a volume was mounted on a node that it isn't attached to"
            self.mounted.add((volume, node))
        else:
            assert volume not in self.swarm.used(node), "a volume was unmounted while a task was using it"
            self.mounted.discard((volume, node))


class Scenario:
    """A cluster with volumes, to which actions are applied."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.swarm = Tasks(self.rng)
        self.storage = Storage(self.swarm)
        self.in_flight: list[tuple[NodeId, RunSetupOrTeardown]] = []
        self.builders = {node: AssignmentsBuilder(node, self.swarm.state) for node in NODES}
        self.swarm.on_events.append(self._notify)

    def _notify(self, events: Sequence[ObjectChangeEvent]) -> None:
        for event in events:
            if isinstance(event.object, Volume):
                for builder in self.builders.values():
                    builder.on_volume_change(event)

    # -- users

    def act(self) -> None:
        rng, swarm = self.rng, self.swarm
        name, node = rng.choice(sorted(MODES)), rng.choice(NODES)
        match rng.randrange(16):
            case 0 | 1:
                self._volume(name)
            case 2 | 3:
                self._service(name)
            case 4:
                spec = swarm.state.nodes[node].spec
                wanted = Availability.DRAIN if rng.random() < 0.5 else Availability.ACTIVE
                swarm.change_node(node, spec=_replace(spec, availability=wanted))
            case 5:
                for task in swarm.running(name)[:1]:
                    swarm.end_task(task, TaskState.FAILED)
            case 6:
                swarm.become_leader()
            case 7:
                self.builders[node] = AssignmentsBuilder(node, swarm.state)
            case 8:
                swarm.advance_time(5)
            case _:
                swarm.settle_for(rng.randrange(3))
                self.work()

    def _volume(self, name: str) -> None:
        volume = self.swarm.state.volumes.get(VolumeId(name))
        if volume is None:
            spec = VolumeSpec(
                annotations=Annotations(name=name), driver=DriverConfig(name="disk"), access_mode=MODES[name]
            )
            self.swarm.write(create(Volume(id=VolumeId(name), spec=spec)))
        elif self.rng.random() < 0.3:
            with contextlib.suppress(FailedPrecondition):  # a task uses the volume
                self.swarm.write(*remove_volume(self.swarm.state, volume.id, force=False).ops)

    def _service(self, name: str) -> None:
        swarm = self.swarm
        if swarm.state.find_service_by_name(name) is None:
            mount = Mount(type=MountType.CLUSTER, source=name, target="/data")
            template = TaskSpec(
                driver="fake", container=ContainerSpec(mounts=(mount,)), restart=RestartPolicy(delay_s=0)
            )
            if not swarm.state.get_spec_versions(ServiceId(f"id-{name}")):
                swarm.create_service(a_service_spec(name, task=template, replicas=self.rng.randrange(4)))
        elif self.rng.random() < 0.5:
            swarm.scale(name, self.rng.randrange(4))
        else:
            swarm.remove_service(name)

    # -- drivers

    def work(self, *, patient: bool = True) -> bool:
        """Run driver steps for the leader and on nodes. Some remain in flight, and some fail."""
        busy = False
        for volume in list(self.swarm.state.volumes.values()):
            step = steps.next_driver_operation(volume)
            if step is not None and (not patient or self.rng.random() < 0.7):
                self.storage.control(volume, step)
                self._store(volume, step)
                busy = True
        for node in NODES:
            busy = self._work_on(node) or busy
        self.rng.shuffle(self.in_flight)
        while self.in_flight and (not patient or self.rng.random() < 0.6):
            node, do = self.in_flight.pop()
            machine = self.swarm.machines[node]
            self.storage.mount(do, node)
            if patient and self.rng.random() < 0.2:
                machine.on_step_failed(do.volume.id, self.swarm.now)
            else:
                machine.on_step_succeeded(do.volume.id, do.step, "/mnt" if do.step is Way.UP else "")
            busy = True
        return busy

    def _store(self, volume: Volume, step: steps.VolumeStep) -> None:
        match step:
            case steps.Create():
                self.swarm.write(build_update_op(steps.mark_volume_created(volume, VolumeInfo(volume_id=volume.id))))
            case steps.Attach(node):
                self.swarm.write(build_update_op(steps.mark_volume_attached(volume, node, {})))
            case steps.Detach(node):
                self.swarm.write(build_update_op(steps.mark_volume_detached(volume, node)))
            case steps.Delete():
                self.swarm.write(build_remove_op(volume))

    def _work_on(self, node: NodeId) -> bool:
        machine, busy = self.swarm.machines[node], False
        message = self.builders[node].next_message(self.swarm.state)
        if message is not None:
            machine.assign(full=message.full, given=message.volumes, removed=message.removed_volumes)
        due = machine.start_due_steps(self.swarm.now, self.swarm.used(node))
        self.in_flight += [(node, do) for do in due]
        down = machine.get_pending_unpublish_reports()
        for volume_id in down:
            volume = self.swarm.state.volumes.get(volume_id)
            fresh = None if volume is None else with_node_unpublished(volume, node)
            if fresh is not None:
                self.swarm.write(build_update_op(fresh))
                busy = True
        machine.on_reports_acknowledged(down)
        return busy or bool(due) or message is not None

    # -- final checks

    def heal(self) -> None:
        """Recover all nodes, recreate missing volumes, and let all driver steps succeed."""
        swarm = self.swarm
        for node in NODES:
            swarm.change_node(node, spec=_replace(swarm.state.nodes[node].spec, availability=Availability.ACTIVE))
        self._settle()
        for name in MODES:
            if VolumeId(name) not in swarm.state.volumes:
                self._volume(name)
        self._settle()

    def _settle(self) -> None:
        busy = True
        while busy:
            self.swarm.advance_time(700)
            busy = self.work(patient=False)

    def check(self) -> None:
        swarm = self.swarm
        for name, mode in MODES.items():
            service = swarm.state.find_service_by_name(name)
            wanted = 0 if service is None else service.spec.mode.replicas  # type: ignore[union-attr]
            if mode.sharing in (AccessSharing.NONE, AccessSharing.ONE_WRITER):
                wanted = min(wanted, 1)  # every task is a writer
            running = swarm.running(name)
            assert len(running) == wanted, f"{name}: every task must be running with its volume"
            nodes = {task.node_id for task in running}
            assert self.storage.attached.get(VolumeId(name), set()) == nodes, (
                f"{name}: the volume must be attached to exactly the nodes that use it"
            )
            assert {node for volume, node in self.storage.mounted if volume == name} == nodes


@settings(max_examples=limit_examples(100, ci=40))
@given(seed=st.integers(0, 2**32))
def test_cluster_volume_invariants_hold_and_every_task_eventually_gets_its_volume(seed: int) -> None:
    note(f"seed {seed}")
    scenario = Scenario(seed)
    for _ in range(ACTIONS):
        scenario.act()
    scenario.heal()
    scenario.check()
