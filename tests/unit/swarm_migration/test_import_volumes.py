"""Tests the import's volume checks for services that aren't running, and for names that are already pinned."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.swarm_migration.core.docker_objects import (
    DockerNode,
    DockerService,
    DockerSwarmState,
    DockerTask,
)
from swarmbus.features.swarm_migration.core.import_plan import plan_import
from swarmbus.features.swarm_migration.core.steps import Action
from swarmbus.features.swarm_migration.core.volume_checks import check_volumes
from swarmbus.kit.model.specs import UpdateConfig
from swarmbus.kit.model.states import UpdateOrder
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL, VolumeKey
from tests.support.simulated.convergence import MemorySwarm
from tests.unit.dispatcher.test_local_volumes import add_copies, pin
from tests.unit.dispatcher.test_volume_pinning import with_volume


def a_task(host, state="running", **fields):
    status = {"State": state, "ContainerStatus": {"ContainerID": "c"}}
    task = {"Slot": 1, "NodeID": host, "CreatedAt": "1", "DesiredState": state, "Status": status}
    return DockerTask.parse({**task, **fields})


def test_stopped_start_first_service_is_rejected():
    spec = replace(with_volume(), update=UpdateConfig(order=UpdateOrder.START_FIRST))
    [check] = check_volumes(MemorySwarm(2).state, spec, [a_task("far", "shutdown")], {}, stopped_slots=None)
    assert check.rejects


@pytest.mark.parametrize(
    ("host", "text"),
    [("n2", "A pin applies to every service"), ("far", "which has not joined")],
)
def test_pin_on_another_node_rejects_import(host, text):
    swarm = MemorySwarm(2)
    add_copies(swarm, "n1", "n2")
    pin(swarm, "n1")
    [check] = check_volumes(swarm.state, with_volume(), [a_task(host)], {}, stopped_slots=None)
    assert (check.rejects, text in check.text) == (True, True)


def plan(source, slots, *, copies=(), labels=None, env=(), constraints=(), hosts=("n1", "n2")):
    """Plan the import of a service with one mount. ``slots`` maps slots to hosts, and ``copies`` has (node, volume)."""
    swarm = MemorySwarm(3)
    for node in swarm.state.nodes.values():
        swarm.change_node(node.id, description=replace(node.description, drivers=("docker",)))
    for node, name in copies:
        add_copies(swarm, node, key=VolumeKey(engine="docker", name=name))
    mount = {"Type": "bind" if source.startswith("/") else "volume", "Source": source, "Target": "/data"}
    mount |= {"VolumeOptions": {"Labels": labels}} if labels else {}
    container = {"Image": "app:1", "Mounts": [mount], "Env": list(env)}
    template = {"ContainerSpec": container, "Placement": {"Constraints": list(constraints)}}
    spec = {"Name": "db", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": len(slots)}}}
    docker = DockerSwarmState(
        nodes=[DockerNode.parse({"ID": each, "Spec": {}, "Description": {"Hostname": each}}) for each in hosts],
        networks=[],
        configs=[],
        secrets=[],
        services=[DockerService.parse({"ID": "s", "Spec": spec})],
        tasks=[a_task(host, ServiceID="s", Slot=slot) for slot, host in slots.items()],
    )
    [step] = plan_import(docker, {}, swarm.state, ["db"])
    return step


@pytest.mark.parametrize(
    ("source", "slots", "options", "text"),
    [
        ("v{{.Service.ID}}", {1: "n2"}, {}, "can select other data"),
        ("v{{.Task.Slot}}", {2: "n2"}, {"copies": [("n2", "v2")]}, "slots in use: 2"),
        ("/srv/{{.Task.Slot}}", {1: "n1", 2: "n2"}, {}, "another replica's host"),
        ("v{{.Node.Hostname}}", {1: "far"}, {}, "far, which has not joined"),
        ("v{{.Node.Hostname}}", {}, {}, "--constraint-add"),
        ("v", {1: "far"}, {"labels": {PIN_LABEL: "no"}}, "far, which has not joined"),
        ("v", {1: "n2"}, {"labels": {PIN_LABEL: "no"}}, "does not report it"),
        ("/srv/db", {1: "n2"}, {"env": ["DIR={{.Node.ID}}"]}, "gets another value"),
        ("/srv/db", {2: "n2"}, {"env": ["DIR={{.Task.Slot}}"]}, "gets another value"),
        ("v", {}, {"hosts": ("n1", "far")}, "join far"),
        ("v", {}, {"hosts": ("n1", "far"), "copies": [("n1", "v")]}, "join far"),
    ],
)
def test_import_by_name_is_blocked_when_service_could_start_on_other_data(source, slots, options, text):
    step = plan(source, slots, **options)
    assert step.is_blocked
    assert text in step.why


@pytest.mark.parametrize(("source", "labels"), [("v{{.Node.Hostname}}", None), ("v", {PIN_LABEL: "no"})])
def test_import_by_name_keeps_service_on_host_of_its_unpinned_volume(source, labels):
    step = plan(source, {1: "n2"}, copies=[("n2", "v")], labels=labels)
    assert (step.action, step.service.constraints) == (Action.CREATE, ("node.hostname==n2",))
    assert step.waits_for_docker


def test_import_by_name_leaves_replicas_with_own_volumes_to_their_pins():
    step = plan("v{{.Task.Slot}}", {1: "n1", 2: "n2"}, copies=[("n1", "v1"), ("n2", "v2")])
    assert (step.action, step.service.constraints) == (Action.CREATE, ())


@pytest.mark.parametrize("options", [{}, {"hosts": ("n1", "far"), "constraints": ["node.hostname==n1"]}])
def test_service_without_tasks_is_imported_when_its_possible_hosts_have_joined(options):
    step = plan("v", {}, **options)
    assert (step.action, step.warnings) == (Action.CREATE, ())
