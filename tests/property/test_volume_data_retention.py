"""No task starts without the latest data of its slot, despite drains, node loss, moves, updates, scaling, and kills."""

from __future__ import annotations

import random
from collections import Counter

import msgspec
import pytest

from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume, Task
from swarmbus.kit.model.specs import (
    ContainerSpec,
    Mount,
    ReplicatedJob,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
    VolumeCopy,
)
from swarmbus.kit.model.states import (
    Availability,
    MountType,
    NodeState,
    RestartCondition,
    TaskState,
    UpdateOrder,
)
from swarmbus.kit.model.storage.local_volumes import HeldVolume, VolumeKey, get_volume_key
from swarmbus.kit.state.state import ObjectChangeEvent
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace
SEEDS = 24
EVENTS = 60
QUICK = UpdateConfig(delay_s=0.0, monitor_s=0.0)


def database_spec(name: str, source: str, replicas: int) -> ServiceSpec:
    mount = Mount(type=MountType.VOLUME, source=source, target="/data")
    template = TaskSpec(driver="fake", container=ContainerSpec(image="v1", mounts=(mount,)))
    return a_service_spec(name, task=template, replicas=replicas, update=QUICK)


def move_job_spec(name: str, key: VolumeKey, target: str) -> ServiceSpec:
    """Return a job that moves a volume to another node after its writers have stopped."""
    volume_copy = VolumeCopy(name=key.name, engine=key.engine, stop=True, moves_to=target)
    once = RestartPolicy(condition=RestartCondition.NONE)
    task = TaskSpec(driver="process", container=ContainerSpec(command=("send",)), restart=once, copies=volume_copy)
    return a_service_spec(name, task=task, mode=ReplicatedJob())


class Scenario:
    """A cluster in which each task checks the data in its volumes when it starts, and then writes to them."""

    def __init__(self, seed: int) -> None:
        self.swarm, self.rng = MemorySwarm(nodes=5, seed=seed), random.Random(seed)
        self.newest: Counter[VolumeKey] = Counter()
        self.written: dict[tuple[VolumeKey, NodeId], int] = {}
        self.starts = 0
        self.moves = 0
        self.swarm.on_events.append(self.on_events)
        self.swarm.behavior = self.simulate_move
        self.swarm.create_service(database_spec("db", "data", 1))
        self.swarm.create_service(database_spec("reports", "data", 1))
        self.swarm.create_service(database_spec("pg", "pg-{{.Task.Slot}}", 3))
        self.swarm.create_service(a_service_spec("web", replicas=4, update=QUICK))
        self.swarm.advance_time(5)

    def simulate_move(self, task: Task) -> TaskState | None:
        """Simulate a move job, which sometimes fails. All other tasks keep running."""
        template = self.swarm.state.spec(task.service_id, task.spec_version)
        volume_copy = None if template is None else template.task.copies
        if volume_copy is None or task.node_id is None:
            return None
        if self.rng.random() < 0.2:
            return TaskState.FAILED
        key, target = VolumeKey(engine=volume_copy.engine, name=volume_copy.name), NodeId(volume_copy.moves_to)
        self.written[key, target] = self.written[key, task.node_id]
        self.swarm.held.setdefault(target, {})[key] = HeldVolume(name=key.name, made_at=self.swarm.now)
        return TaskState.COMPLETE

    def move(self, number: int) -> None:
        """Start a volume move, and cancel any earlier move at whatever stage it has reached."""
        for service in [each.name for each in self.swarm.state.services.values() if each.name.startswith("move-")]:
            self.swarm.remove_service(service)
        pinned = sorted(each.id for each in self.swarm.state.local_volumes.values() if each.kept)
        volume = self.swarm.state.local_volumes[self.rng.choice(pinned)]
        target = f"n{self.rng.randint(1, 5)}"
        self.swarm.create_service(move_job_spec(f"move-{number}", get_volume_key(volume.held), target))

    def on_events(self, events: list[ObjectChangeEvent]) -> None:
        for event in events:
            task, old = event.new, event.old
            if isinstance(old, LocalVolume) and old.kept and isinstance(event.new, LocalVolume) and not event.new.kept:
                self.moves += 1
            if isinstance(old, Task) and isinstance(task, Task) and old.status.state is TaskState.RUNNING:
                self.on_task_stopped(task)
            if not isinstance(task, Task) or task.node_id is None or task.status.state is not TaskState.RUNNING:
                continue
            if isinstance(old, Task) and old.status.state is TaskState.RUNNING:
                continue
            template = self.swarm.state.spec(task.service_id, task.spec_version)
            assert template is not None
            for mounted in list_slot_volume_mounts(template, task.service_id, task.slot):
                found, newest = self.written.get((mounted.key, task.node_id), 0), self.newest[mounted.key]
                assert found == newest, (
                    f"{task.service_id}.{task.slot} started on {task.node_id} with {found} of {newest}"
                )
                self.starts += 1
                self.newest[mounted.key] = self.written[mounted.key, task.node_id] = newest + 1

    def on_task_stopped(self, task: Task) -> None:
        """Record a final write by a stopping task that has the latest data."""
        template = self.swarm.state.spec(task.service_id, task.spec_version)
        if template is None or task.node_id is None or not task.status.state.terminal:
            return
        for mounted in list_slot_volume_mounts(template, task.service_id, task.slot):
            if self.written.get((mounted.key, task.node_id), 0) == self.newest[mounted.key]:
                self.newest[mounted.key] += 1
                self.written[mounted.key, task.node_id] = self.newest[mounted.key]

    def drain(self, name: str, number: int) -> None:
        """Drain a node temporarily, possibly moving a volume in the meantime."""
        spec = self.swarm.state.nodes[NodeId(name)].spec
        self.swarm.change_node(name, spec=_replace(spec, availability=Availability.DRAIN))
        if self.rng.random() < 0.5:
            self.swarm.advance_time(self.rng.choice((1, 20)))
            self.move(number)
        self.swarm.advance_time(self.rng.choice((1, 20, 200)))
        self.swarm.change_node(name, spec=spec)

    def act(self, number: int) -> None:
        swarm, rng = self.swarm, self.rng
        name, service = f"n{rng.randint(1, 5)}", rng.choice(("db", "reports", "pg"))
        match rng.choice(("update", "scale", "drain", "down", "kill", "leader", "remove", "at once", "move", "move")):
            case "update":
                # Start-first from the beginning leaves a volume unpinned, and new slots have new volumes.
                may_start_first = service != "pg" and rng.random() < 0.5
                order = UpdateOrder.START_FIRST if may_start_first else UpdateOrder.STOP_FIRST
                swarm.set_image(service, f"v{number}", _replace(QUICK, order=order))
            case "scale":
                swarm.scale("web", rng.randint(1, 9))
                swarm.scale("pg", rng.randint(1, 4))
            case "drain":
                self.drain(name, number)
            case "down":
                swarm.lose_node(name)
                swarm.advance_time(rng.choice((1, 20, 200)))
                swarm.set_node_state(name, NodeState.READY)
                swarm.responsive_nodes.add(NodeId(name))
            case "kill" if swarm.running(service):
                swarm.end_task(rng.choice(swarm.running(service)), TaskState.FAILED)
            case "leader":
                swarm.become_leader()
            case "remove":
                spec = swarm.service(service).spec
                swarm.remove_service(service)
                swarm.advance_time(rng.choice((0, 30)))
                swarm.create_service(_replace(spec, update=QUICK))
            case "move":
                self.move(number)
                swarm.settle_for(rng.randint(0, 6))
                return
            case "at once":  # the next action starts while this one is in progress
                swarm.settle_for(rng.randint(1, 3))
                return
            case _:
                pass
        swarm.advance_time(rng.choice((0, 1, 30)))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_task_never_starts_without_latest_volume_data(seed: int) -> None:
    scenario = Scenario(seed)
    for number in range(EVENTS):
        scenario.act(number)
    scenario.swarm.advance_time(600)
    slots = {(task.service_id, task.slot) for name in ("db", "reports", "pg") for task in scenario.swarm.running(name)}
    replicas = scenario.swarm.service("pg").spec.mode.replicas  # type: ignore[union-attr]
    assert len(slots) == 2 + replicas, "every slot must eventually have a running task"
    assert scenario.starts > EVENTS // 4
    assert scenario.moves, "the scenario must move some volumes"


def test_services_are_placed_on_nodes_with_their_existing_volumes_after_upgrade() -> None:
    """In an upgraded cluster, volumes and tasks exist before any node reports the volumes' locations."""
    rng = random.Random(1)
    swarm = MemorySwarm(nodes=5)
    nodes = {f"data{number}": NodeId(f"n{rng.randint(1, 5)}") for number in range(20)}
    for name, node in nodes.items():
        swarm.held.setdefault(node, {})[VolumeKey(engine="", name=name)] = HeldVolume(name=name, made_at=1.0)
    swarm.become_leader()
    swarm.settle()
    for name in nodes:
        swarm.create_service(database_spec(f"db-{name}", name, 1))
    swarm.advance_time(30)
    assert {name: swarm.running(f"db-{name}")[0].node_id for name in nodes} == nodes
