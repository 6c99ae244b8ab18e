"""Tests that a named volume is one set of data, whatever the update order and the number of replicas."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.deployments import check_deployment
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.local_volumes.writers import check_one_writer
from swarmbus.dispatcher.core.versions.scaling_checks import find_canary_volume_conflicts
from swarmbus.features.swarm_migration.core.volume_checks import check_volumes
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import CanaryStep, Placement, ReplicatedJob, SpreadPreference, UpdateConfig
from swarmbus.kit.model.states import FailureAction, TaskState, UpdateOrder
from swarmbus.kit.state.transaction import build_update_op
from tests.support.simulated.autoscaled_swarm import an_autoscaled_spec
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.dispatcher.test_local_volumes import pin
from tests.unit.dispatcher.test_sleeping_services import set_replicas
from tests.unit.dispatcher.test_volume_pinning import (
    DATA,
    a_database,
    drain,
    pinned_volume,
    spread,
    spread_before_upgrade,
    with_volume,
)
from tests.unit.volume_backups.test_volume_restores import complete, other_nodes, start_restore

START_FIRST = UpdateConfig(order=UpdateOrder.START_FIRST)


def copies(swarm):
    return {each.node_id for each in swarm.state.local_volumes.values()}


def slot_nodes(swarm):
    return {task.slot: task.node_id for task in swarm.running("db")}


def update_and_count(swarm, config=START_FIRST):
    """Update the service, and return the fewest and the most tasks that ran at a time."""
    swarm.set_image("db", "v2", config)
    counts = set()
    for _ in range(200):
        swarm.settle(agents=False)
        counts.add(len(swarm.running("db")))
        swarm.settle_for(1)
    assert set(swarm.images(swarm.running("db"))) == {"v2"}
    return min(counts), max(counts)


def upgraded_cluster(*, replicas=3, **fields):
    """Return a cluster whose replicas have a copy on each node, and no pin, as version 0.5.0 left them."""
    swarm = MemorySwarm(3)
    swarm.set_orchestration(keep_volumes=False)
    swarm.create_service(with_volume(replicas=replicas, **fields))
    swarm.advance_time(5)
    upgrade(swarm)
    return swarm


def upgrade(swarm):
    swarm.set_orchestration(keep_volumes=True)
    swarm.become_leader()
    swarm.advance_time(30)


def fail_update(swarm, name="db"):
    """Deploy a version whose task creates a copy on another node and exits, while the old task keeps running."""
    before, known = swarm.running(name), copies(swarm)
    swarm.behavior = lambda task: TaskState.FAILED if swarm.images([task]) == ["bad"] else None
    swarm.set_image(name, "bad", replace(START_FIRST, failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(60)
    assert (swarm.running(name), copies(swarm) > known) == (before, True)


@pytest.mark.parametrize("source", ["data", "data-{{.Task.Slot}}"])
def test_start_first_update_stays_on_its_data_with_one_writer(source):
    swarm = MemorySwarm(2)
    swarm.create_service(with_volume(source=source, update=START_FIRST))
    swarm.advance_time(5)
    before = slot_nodes(swarm)
    assert update_and_count(swarm)[1] == 1
    assert (slot_nodes(swarm), copies(swarm)) == (before, {before[1]})


def test_replicas_that_share_volume_still_start_first():
    swarm, node = a_database()
    swarm.scale("db", 2)
    swarm.advance_time(30)
    assert update_and_count(swarm, replace(START_FIRST, parallelism=0))[0] == 2
    assert (slot_nodes(swarm), copies(swarm)) == ({1: node, 2: node}, {node})


def test_start_first_update_has_one_writer_on_copy_without_pin():
    swarm = upgraded_cluster()
    swarm.scale("db", 1)
    swarm.advance_time(60)
    before = slot_nodes(swarm)
    swarm.set_image("db", "v2", START_FIRST)
    swarm.settle(agents=False)
    assert sum(task.desired_state is TaskState.RUNNING for task in swarm.tasks("db")) <= 1
    swarm.advance_time(60)
    assert (slot_nodes(swarm), swarm.images(swarm.running("db"))) == (before, ["v2"])


@pytest.mark.parametrize("fields", [{"replicas": 4}, {"mode": ReplicatedJob(max_concurrent=3, total_completions=3)}])
def test_concurrent_tasks_share_one_new_volume(fields):
    swarm = MemorySwarm(3)
    swarm.create_service(with_volume(**fields))
    swarm.advance_time(30)
    assert len(swarm.tasks("db")) >= 3
    assert {task.node_id for task in swarm.tasks("db")} == copies(swarm) == {pinned_volume(swarm).node_id}


def test_added_replicas_run_on_node_with_data_and_follow_its_restore():
    swarm, node = a_database()
    swarm.scale("db", 3)
    swarm.advance_time(30)
    assert (slot_nodes(swarm), copies(swarm)) == ({1: node, 2: node, 3: node}, {node})
    swarm.lose_node(node)
    swarm.advance_time(300)
    target = other_nodes(node)[0]
    complete(swarm, start_restore(swarm, node, target))
    swarm.advance_time(120)
    assert {task.slot for task in swarm.running("db") if task.node_id == target} == {1, 2, 3}


@pytest.mark.parametrize(
    "placement",
    [
        Placement(max_replicas=1),
        Placement(anti_affinity=("db",)),
        Placement(preferences=(SpreadPreference(descriptor="node.id"),)),
    ],
)
@pytest.mark.parametrize("replicas", [1, 3])
def test_placement_gives_each_node_a_copy_only_if_it_has_replicas_to_spread(placement, replicas):
    swarm = MemorySwarm(3)
    swarm.create_service(spread(with_volume(replicas=replicas, update=START_FIRST), placement))
    swarm.advance_time(30)
    assert len(copies(swarm)) == len(swarm.running("db")) == replicas
    assert (swarm.state.find_pinned_volume(DATA) is not None) == (replicas == 1)


@pytest.mark.parametrize("has_pin", [False, True])
def test_existing_copies_stay_in_use_until_user_pins_one(has_pin):
    swarm = upgraded_cluster()
    before = slot_nodes(swarm)
    if has_pin:  # The service was scaled up from one replica.
        swarm.write(build_update_op(replace(swarm.state.local_volumes[f"{before[1]}//data"], kept=True, slot=1)))
    update_and_count(swarm)
    for task in swarm.running("db"):
        swarm.end_task(task, TaskState.FAILED)
    swarm.advance_time(60)
    assert slot_nodes(swarm) == before
    drain(swarm, before[2])
    assert 2 not in slot_nodes(swarm), "a replica must not switch to another copy"
    drain(swarm, before[2], activate=True)
    assert slot_nodes(swarm) == before
    assert any("swarmctl volume pin data" in each.remedy for each in find_volume_problems(swarm.state))

    pin(swarm, before[1])
    swarm.set_image("db", "v3")
    swarm.advance_time(200)
    assert slot_nodes(swarm) == dict.fromkeys(before, before[1])
    assert (len(copies(swarm)), find_volume_problems(swarm.state)) == (3, ())


@pytest.mark.parametrize("event", ["update", "crash", "wake"])
def test_service_does_not_follow_failed_update_to_its_empty_copy(event):
    swarm = MemorySwarm(2)
    swarm.set_orchestration(keep_volumes=False)
    swarm.create_service(an_autoscaled_spec(0, 1, task=with_volume().task))
    swarm.advance_time(30)
    [task] = swarm.running()
    fail_update(swarm, "web")
    if event == "wake":
        set_replicas(swarm, 0)
    upgrade(swarm)
    if event == "update":
        swarm.set_image("web", "v2")
    elif event == "crash":
        swarm.end_task(task, TaskState.FAILED)
    else:
        set_replicas(swarm, 1)
    swarm.advance_time(30)
    assert [(each.node_id, each.id == task.id) for each in swarm.running()] == [(task.node_id, False)]


def test_remedy_for_several_copies_pins_copy_in_use():
    swarm = MemorySwarm(2)
    swarm.set_orchestration(keep_volumes=False)
    swarm.create_service(with_volume(update=START_FIRST))
    swarm.advance_time(5)
    swarm.set_image("db", "v2")
    swarm.advance_time(60)
    upgrade(swarm)
    assert (slot_nodes(swarm), copies(swarm)) == ({1: "n2"}, {"n1", "n2"})
    [problem] = find_volume_problems(swarm.state)
    assert "`swarmctl volume pin data n2`" in problem.remedy


def test_replicas_that_get_mount_ignore_old_copies_on_their_nodes():
    swarm, node = a_database()
    swarm.create_service(with_volume("cache", keep="no", replicas=3))
    swarm.create_service(a_service_spec("web", replicas=3))
    swarm.advance_time(30)
    swarm.remove_service("cache")
    assert len(copies(swarm)) > 1
    swarm.update_service("web", with_volume("web", replicas=3))
    swarm.advance_time(200)
    assert [task.node_id for task in swarm.running("web")] == [node] * 3


def test_only_copy_is_pinned_after_upgrade_without_restart():
    swarm = upgraded_cluster(replicas=1, update=START_FIRST)
    [task] = swarm.tasks("db")
    assert pinned_volume(swarm).node_id == task.node_id


@pytest.mark.parametrize(("replicas", "conflicts"), [(1, 1), (2, 0)])
def test_canary_needs_replicas_that_share_volume(replicas, conflicts):
    swarm, update = MemorySwarm(2), replace(START_FIRST, canary=(CanaryStep(percent=10, duration_s=5),))
    spec = with_volume(replicas=replicas, update=update)
    assert len(list(find_canary_volume_conflicts(swarm.state, spec))) == conflicts
    swarm.create_service(with_volume(replicas=replicas))
    swarm.advance_time(30)
    assert len(list(find_canary_volume_conflicts(swarm.state, spec))) == conflicts


def test_migration_of_replicas_with_separate_copies_needs_choice():
    swarm, slots = upgraded_cluster(), [(1, "n1"), (2, "n2")]

    def is_rejected(spec):
        return any(each.rejects for each in check_volumes(swarm.state, spec, (), {}, slots))

    assert is_rejected(with_volume(replicas=2))
    assert not is_rejected(with_volume(replicas=2, keep="no"))
    pin(swarm, "n2")
    assert not is_rejected(with_volume(replicas=2))


@pytest.mark.parametrize("image", ["postgres:17", "redis:7"])
def test_database_replicas_on_one_pinned_volume_are_rejected(image):
    state, spec = MemorySwarm(3).state, with_volume(replicas=2)
    mount = replace(spec.task.container.mounts[0], target="/data" if "redis" in image else "/var/lib/postgresql/data")
    container = replace(spec.task.container, image=image, mounts=(mount,))
    spec = replace(spec, task=replace(spec.task, driver="docker", container=container))
    check_one_writer(state, Service(id=ServiceId("s"), spec=spread(spec)))
    with pytest.raises(FailedPrecondition, match="the replicas of db would each run"):
        check_one_writer(state, Service(id=ServiceId("s"), spec=spec))


def test_replicas_keep_shared_volume_when_scaled_beyond_limit_per_node():
    swarm = MemorySwarm(3)
    swarm.create_service(spread(with_volume(replicas=2), Placement(max_replicas=2)))
    swarm.advance_time(30)
    before = slot_nodes(swarm)
    swarm.scale("db", 3)
    swarm.set_image("db", "v2")
    swarm.advance_time(200)
    assert (copies(swarm), set(slot_nodes(swarm).values())) == ({before[1]}, {before[1]})
    assert len(swarm.running("db")) == 2


def test_replicas_scaled_beyond_limit_per_node_follow_restore_together():
    swarm = MemorySwarm(3)
    swarm.create_service(spread(with_volume(replicas=2), Placement(max_replicas=2)))
    swarm.advance_time(30)
    swarm.scale("db", 3)
    node = slot_nodes(swarm)[1]
    swarm.lose_node(node)
    swarm.advance_time(300)
    target = other_nodes(node)[0]
    complete(swarm, start_restore(swarm, node, target))
    swarm.advance_time(120)
    assert {task.node_id for task in swarm.tasks("db") if task.desired_state is TaskState.RUNNING} == {target}


@pytest.mark.parametrize(
    "spec",
    [
        spread(with_volume(replicas=2)),
        spread(with_volume(replicas=2), Placement(anti_affinity=("db",))),
        spread(with_volume(replicas=2), Placement(preferences=(SpreadPreference(descriptor="node.id"),))),
        spread(an_autoscaled_spec(1, 2, "requests=20", task=with_volume().task, name="db")),
    ],
)
def test_change_that_would_split_pinned_volume_is_rejected(spec):
    swarm, _ = a_database()
    plan = CheckDeploymentRequest(stack="", services=(PlannedService(name="db", spec=spec),))
    with pytest.raises(FailedPrecondition, match="x-pin: false"):
        list(check_deployment(swarm.state, plan, swarm.now, None))
    with pytest.raises(FailedPrecondition, match="volume-pin=no"):
        swarm.update_service("db", spec)
    swarm.remove_service("db")
    swarm.advance_time(60)
    with pytest.raises(FailedPrecondition, match="volume-pin=no"):
        swarm.create_service(spec)


def test_pinned_volume_is_split_on_request():
    swarm, _ = a_database()
    swarm.update_service("db", spread(with_volume(replicas=2, keep="no")))
    swarm.advance_time(60)
    assert (len(copies(swarm)), len(swarm.running("db")), find_volume_problems(swarm.state)) == (2, 2, ())


def test_service_that_is_already_split_can_be_updated_and_scaled():
    swarm, _ = a_database()
    spread_before_upgrade(swarm, replicas=2)
    swarm.set_image("db", "v2")
    swarm.scale("db", 0)
    swarm.scale("db", 3)
    swarm.advance_time(200)
    assert swarm.images(swarm.running("db")) == ["v2"] * 3
