"""Tests that a service that is imported by name stays with the host paths that it writes to."""

import pytest

from swarmbus.features.swarm_migration.core.docker_objects import DockerService, DockerSwarmState, DockerTask
from swarmbus.features.swarm_migration.core.import_plan import plan_import
from tests.support.simulated.convergence import MemorySwarm


def plan(host: str, *, is_read_only: bool = False, constraints: tuple[str, ...] = ()):
    mount = {"Type": "bind", "Source": "/srv/db", "Target": "/data", "ReadOnly": is_read_only}
    template = {"ContainerSpec": {"Image": "app:1", "Mounts": [mount]}, "Placement": {"Constraints": list(constraints)}}
    spec = {"Name": "db", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 1}}}
    status = {"State": "running", "ContainerStatus": {"ContainerID": "c"}}
    task = {"ServiceID": "s", "Slot": 1, "NodeID": host, "CreatedAt": "1", "DesiredState": "running", "Status": status}
    services, tasks = [DockerService.parse({"ID": "s", "Spec": spec})], [DockerTask.parse(task)] if host else []
    docker = DockerSwarmState(nodes=[], networks=[], configs=[], secrets=[], services=services, tasks=tasks)
    [step] = plan_import(docker, {}, MemorySwarm(2).state, ["db"])
    return step


@pytest.mark.parametrize("is_read_only", [False, True])
def test_import_keeps_writer_on_host_of_its_data(is_read_only: bool) -> None:
    step = plan("n2", is_read_only=is_read_only)
    assert step.service.constraints == (() if is_read_only else ("node.hostname==n2",))
    assert step.waits_for_docker is not is_read_only


def test_import_is_blocked_when_host_of_data_has_not_joined() -> None:
    step = plan("far")
    assert step.is_blocked
    assert "far, which has not joined" in step.why


def test_import_of_service_without_tasks_needs_constraint_that_selects_its_host() -> None:
    assert "--constraint-add node.hostname==HOST db" in plan("").why
    assert not plan("", constraints=("node.hostname==n2",)).is_blocked
