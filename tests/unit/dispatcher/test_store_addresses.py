"""Tests the names of uploaded images, and their translation for nodes."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.sessions.assignments import AssignmentsBuilder
from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.kit.model.objects import Cluster, Service
from swarmbus.kit.model.specs import EndpointSpec, ServiceSpec
from swarmbus.kit.model.workloads.stack_image_store import build_store_ports
from swarmbus.operations.images.push import build_image_store_spec, name_stored_image
from swarmbus.releases.workflows.planning.plan import plan_services
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.recovery.test_recovery_plan import Recovered, a_cluster, save

PATH = f"shop/web:1@sha256:{'0' * 64}"


def build_store(port: int) -> ServiceSpec:
    return replace(build_image_store_spec(), endpoint=EndpointSpec(ports=build_store_ports(port, port + 1)))


def list_pulled_images(swarm: MemorySwarm) -> set[str]:
    """Return the names that nodes receive, in assignments and in the list of needed images."""
    index = NeededImageIndex(swarm.state)
    (task,) = swarm.running()
    assigned = AssignmentsBuilder(task.node_id, swarm.state, locate_image=index.locate).next_message(swarm.state)
    (spec,) = (each for each in assigned.specs if each.service_id == task.service_id)
    return {spec.task.container.image, *index.get_list().current}


@pytest.mark.parametrize(
    ("host", "before", "after"),
    [
        ("images.swarmbus.internal", "127.0.0.1:14250", "127.0.0.1:4250"),
        ("127.0.0.1:14250", "127.0.0.1:14250", "127.0.0.1:4250"),
        ("stacks.swarmbus.internal", "127.0.0.1:4252", "127.0.0.1:4252"),
        ("127.0.0.1:5000", "127.0.0.1:5000", "127.0.0.1:5000"),
    ],
)
def test_image_name_survives_recoveries_onto_other_ports(host: str, before: str, after: str) -> None:
    swarm = a_cluster(build_store(14250), a_service_spec(image=f"{host}/{PATH}"))
    assert list_pulled_images(swarm) == {f"{before}/{PATH}"}
    for port in (15250, 4250):
        saved, swarm = save(swarm), Recovered()
        swarm.create_service(replace(build_store(port), annotations=a_service_spec(f"store-{port}").annotations))
        swarm.recover(saved)
    assert swarm.service().spec.task.container.image == f"{host}/{PATH}"
    assert list_pulled_images(swarm) == {f"{after}/{PATH}"}


@pytest.mark.parametrize(
    ("running", "migrated", "expected"),
    [
        (f"127.0.0.1:4250/{PATH[:-1]}1", 1, "images.swarmbus.internal"),
        (f"127.0.0.1:5000/{PATH}", 1, "images.swarmbus.internal"),
        (f"127.0.0.1:4250/{PATH}", 1, "127.0.0.1:4250"),
        ("", 0, "127.0.0.1:4250"),
    ],
    ids=["other version", "other registry", "unchanged image", "a manager can return to 0.5.0"],
)
def test_upload_gets_name_with_port_only_if_needed(running: str, migrated: int, expected: str) -> None:
    context = AsyncMock()
    context.client.clusters.get.return_value = Cluster(id="c", migrated=migrated)
    context.client.services.list.return_value = [Service(id="web", spec=a_service_spec(image=running))]
    assert run_async(name_stored_image(context, f"127.0.0.1:4250/{PATH}")) == f"{expected}/{PATH}"


def test_deployment_of_same_upload_under_other_name_changes_nothing() -> None:
    running = Service(id="web", spec=a_service_spec(image=f"images.swarmbus.internal/{PATH}"))
    (step,) = plan_services([a_service_spec(image=f"127.0.0.1:4250/{PATH}")], [running], prune=False)
    assert step.spec.task.container.image == running.spec.task.container.image
