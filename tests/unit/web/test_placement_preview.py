"""Tests the dashboard's predictions for changes to placement, reservations, and node labels."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import LocalVolumeId, NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import (
    LocalVolume,
    Node,
    NodeDescription,
    NodeStatus,
    Service,
    SpecVersion,
    Task,
    TaskStatus,
)
from swarmbus.kit.model.stacks import DEPLOYED_LABEL, STACK_LABEL
from swarmbus.kit.model.states import Availability, MountType, NodeState, TaskState
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.kit.model.workloads.constraints import STANDBY
from swarmbus.web.core.deployed_services import list_revert_warnings
from swarmbus.web.core.placement_preview import (
    PlacementState,
    describe_label_change,
    iter_placement_warnings,
    restricts_placement,
    with_labels,
)

GIB = 2**30
SSD = "node.labels.disk==ssd"
DATA = specs.Mount(type=MountType.VOLUME, source="data", target="/data")
PINNED = LocalVolume(id=LocalVolumeId("v"), node_id=NodeId("a"), held=HeldVolume(name="data"), kept=True)


def node(name: str, memory_gib: int = 2, **labels: str) -> Node:
    resources = specs.Resources(nano_cpus=10**9, memory_bytes=memory_gib * GIB)
    description = NodeDescription(hostname=name, drivers=("process",), resources=resources)
    return with_labels(Node(id=NodeId(name), description=description, status=NodeStatus(state=NodeState.READY)), labels)


def service(
    *constraints: str, name: str = "db", gib: int = 0, per_node: int = 0, mount: specs.Mount | None = None, **more: Any
) -> Service:
    task = specs.TaskSpec(
        driver="process",
        container=specs.ContainerSpec(mounts=(mount,) if mount else ()),
        placement=specs.Placement(constraints=constraints, max_replicas=per_node),
        resources=specs.ResourceRequirements(reservations=specs.Resources(memory_bytes=gib * GIB)),
    )
    return Service(
        id=ServiceId(name), spec=specs.ServiceSpec(annotations=specs.Annotations(name=name), task=task, **more)
    )


def running_on_a(owner: Service, *nodes: Node, volume: LocalVolume | None = None) -> PlacementState:
    version = SpecVersion(
        id=build_spec_version_id(owner.id, 1),
        service_id=owner.id,
        version=1,
        annotations=owner.spec.annotations,
        task=owner.spec.task,
    )
    task = Task(
        id=TaskId("t"),
        service_id=owner.id,
        spec_version=1,
        node_id=NodeId("a"),
        desired_state=TaskState.RUNNING,
        status=TaskStatus(state=TaskState.RUNNING),
    )
    return PlacementState(nodes=nodes, tasks=[task], versions=[version], volumes=[volume] if volume else [])


@pytest.mark.parametrize(
    ("wanted", "warning"),
    [
        (service(SSD, gib=1), ""),
        (service("node.labels.disk==hdd"), "No node satisfies `node.labels.disk==hdd`"),
        (service(gib=5), "No eligible node has enough"),
        (service(SSD, gib=2), "No eligible node has enough"),
        (service(SSD, gib=2, name="other"), ""),
        (service(per_node=1, mode=specs.Replicated(replicas=3)), "only 2 of 3 tasks"),
        (service(gib=3, mount=DATA), "The volume data is pinned to a"),
    ],
)
def test_service_preview_warns_if_tasks_would_wait(wanted: Service, warning: str) -> None:
    state = running_on_a(service(name="other", gib=1), node("a", disk="ssd"), node("b", 4), volume=PINNED)
    found = " ".join(iter_placement_warnings(state, wanted.id, wanted.spec))
    assert warning in found if warning else not found


def test_service_preview_excludes_drained_nodes_and_ignores_standby() -> None:
    drained = replace(node("a"), spec=specs.NodeSpec(availability=Availability.DRAIN))
    (warning,) = iter_placement_warnings(PlacementState(nodes=[drained]), None, service(per_node=1).spec)
    assert "is ready, active" in warning
    assert not restricts_placement(service(STANDBY).spec)


@pytest.mark.parametrize(
    ("owner", "volume", "effect", "warning"),
    [
        (service(), None, "No tasks are affected.", ""),
        (service(SSD), None, "Moves 1 task of db to another node.", ""),
        (service(SSD, mount=DATA), PINNED, "", "The volume data is pinned to this node"),
        (service(SSD, mount=DATA), replace(PINNED, kept=False), "", "The data in the volume data doesn't move"),
        (service(SSD, mount=specs.Mount(source="/srv", target="/srv")), None, "", "The data in /srv doesn't move"),
        (service(SSD, mode=specs.Global()), None, "", "A global service's task doesn't move."),
        (service(SSD, gib=2), None, "", "No other node can run"),
        (service("node.labels.disk!=ssd", mode=specs.Global()), None, "Starts a task of db.", ""),
    ],
)
def test_label_preview_reports_tasks_that_move_or_stop(
    owner: Service, volume: LocalVolume | None, effect: str, warning: str
) -> None:
    old = node("a", disk="ssd")
    state = running_on_a(owner, old, node("b", 1, disk="ssd"), volume=volume)
    effects, warnings = describe_label_change(state, [owner], old, with_labels(old, {}))
    assert " ".join(effects) == effect
    assert warning in warnings[0] if warning else not warnings


def test_label_preview_warns_about_pinned_volume_without_tasks_and_about_migration_label() -> None:
    old = node("a", 2, **{"disk": "ssd", "swarmbus.migrated.shop": ""})
    state = PlacementState(nodes=[old], volumes=[PINNED])
    _, (volume, marker) = describe_label_change(state, [service(SSD, mount=DATA)], old, with_labels(old, {}))
    assert volume == "db can't start, because its volume data is pinned to a."
    assert "stack shop" in marker


@pytest.mark.parametrize(
    ("labels", "count"), [({}, 0), ({STACK_LABEL: "shop"}, 0), ({STACK_LABEL: "shop", DEPLOYED_LABEL: "1"}, 1)]
)
def test_preview_warns_that_deployment_reverts_change_only_if_service_was_deployed(
    labels: dict[str, str], count: int
) -> None:
    old = service_spec("web", image="nginx", labels=labels)
    assert len(list_revert_warnings(old, service_spec("web", image="caddy", labels=labels))) == count
    assert not list_revert_warnings(old, old)
