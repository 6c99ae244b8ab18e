"""Tests how a release's hold affects the names on an overlay network, and which services it may hold."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.stack_history import read_holds
from swarmbus.dispatcher.core.releases.stored_holds import save_status
from swarmbus.dispatcher.core.routing.overlay_table import OverlayTableBuilder
from swarmbus.kit.model.ids import ExtensionId, ResourceId, TaskId
from swarmbus.kit.model.objects import Extension
from swarmbus.kit.model.releases import records
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import Annotations, DriverConfig, NetworkAttachmentConfig, UpdateConfig
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState, UpdateOrder
from swarmbus.kit.model.workloads.traffic_holds import TrafficHold
from swarmbus.kit.state.transaction import create
from tests.support.simulated.canary_releases import CanarySwarm, build_http_endpoint
from tests.support.simulated.convergence import a_service_spec

RELEASE = ResourceId("release")
OPERATOR = User(name="operator", role=UserRole.OPERATOR, public_key=b"k" * 32, ends_at=4e9)


def start_release(stack: str = "shop", author: User | None = None, driver: str = "fake") -> CanarySwarm:
    swarm = CanarySwarm()
    swarm.remove_service("web")
    swarm.enable_overlay_networks()
    swarm.settle()
    network, task = swarm.create_network("back", driver=DriverConfig(name="overlay")), a_service_spec().task
    networks = (NetworkAttachmentConfig(target=network.id),)
    swarm.create_service(
        annotations=Annotations(name="web", labels={STACK_LABEL: "shop"}),
        task=replace(
            task, driver=driver, networks=networks, container=replace(task.container, image="", command=("serve",))
        ),
        endpoint=build_http_endpoint(),
        update=UpdateConfig(order=UpdateOrder.START_FIRST),
    )
    swarm.advance_time(1)
    record = records.ReleaseRecord(
        release=records.Release(id=RELEASE, stack=stack, number=1, by="", started_at=swarm.now),
        author=author,
        user_key=author.public_key if author else b"",
        packed_plan=records.pack_plan(records.ReleasePlan(stack=stack)),
    )
    kind = Extension(id=ExtensionId("releases"), spec=records.RELEASE_KIND_SPEC)
    swarm.write(create(kind), create(records.encode_release(record)))
    save_hold(swarm)
    return swarm


def save_hold(swarm: CanarySwarm, *passed: TaskId) -> None:
    hold = TrafficHold(service_id=swarm.service().id, first_version=2, passed=passed)
    swarm.write(*save_status(swarm.state, RELEASE, records.ReleaseStatus(holds=(hold,)), swarm.now))


@pytest.mark.parametrize("has_passed", [True, False])
def test_overlay_names_omit_held_task_until_it_passes_or_old_task_exits(has_passed: bool) -> None:
    swarm = start_release()
    builder = OverlayTableBuilder(swarm.state)
    swarm.on_events.append(lambda events: [builder.on_store_event(event) for event in events])

    def list_named_tasks() -> list[TaskId]:
        """Return the tasks of the service's name and virtual IP, and then that of the slot's name."""
        builder.refresh(swarm.state)
        table = builder.build_full_table(frozenset(swarm.state.networks))
        return [*table.services[0].tasks, *(each.id for each in table.tasks if each.slot)]

    spec = swarm.service().spec
    swarm.update_service("web", spec=replace(spec, task=replace(spec.task, force_update=1)))
    swarm.advance_time(60)
    old, new = sorted(swarm.running(), key=lambda each: each.spec_version)
    assert list_named_tasks() == [old.id, old.id]
    if has_passed:
        save_hold(swarm, new.id)
    else:
        swarm.end_task(old, TaskState.FAILED)
    swarm.settle()
    assert list_named_tasks() == [new.id, new.id]


@pytest.mark.parametrize(
    ("stack", "author", "is_held"), [("shop", None, True), ("shop", OPERATOR, False), ("other", None, False)]
)
def test_release_holds_only_services_that_its_user_may_change(stack: str, author: User | None, is_held: bool) -> None:
    swarm = start_release(stack, author, "process")  # An unconfined process has host access.
    assert bool(read_holds(swarm.state.resources[RELEASE])) is is_held
