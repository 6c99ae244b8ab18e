"""Tests for autoscaling and canary releases in combination with volumes, backups, and earlier updates."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.secrets_configs import create_secret_or_config
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.ids import SecretId, VolumeId
from swarmbus.kit.model.objects import Volume
from swarmbus.kit.model.scaling_specs import CanaryStep
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    CronSchedule,
    DriverConfig,
    FileTarget,
    Mount,
    Placement,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
    VolumeCopy,
)
from swarmbus.kit.model.states import Availability, FailureAction, MountType, TaskState, UpdateOrder, UpdateState
from swarmbus.kit.model.storage.volumes import AccessMode, AccessSharing, VolumeSpec
from swarmbus.kit.state.transaction import create
from tests.support.simulated.autoscaled_swarm import AutoscaledSwarm, an_autoscaled_spec
from tests.support.simulated.canary_releases import CanarySwarm
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.dispatcher.test_autoscaling import Cluster
from tests.unit.dispatcher.test_canary import allow_starts, change_spec, hold_starts, rotate_secret
from tests.unit.dispatcher.test_sleeping_services import set_replicas
from tests.unit.dispatcher.test_volume_pinning import with_volume
from tests.unit.volume_backups.test_backups import backup

MANUAL = UpdateConfig(canary=(CanaryStep(percent=50, is_manual=True),))
START_FIRST = replace(MANUAL, order=UpdateOrder.START_FIRST)
PER_SLOT = "data-{{.Task.Slot}}"


@pytest.mark.parametrize(
    ("sharing", "is_read_only", "is_rejected"),
    [
        (AccessSharing.NONE, True, True),
        (AccessSharing.ONE_WRITER, False, True),
        (AccessSharing.ONE_WRITER, True, False),
        (AccessSharing.ALL, False, False),
    ],
)
def test_canary_is_rejected_on_cluster_volume_that_tasks_cannot_share(
    sharing: AccessSharing, is_read_only: bool, is_rejected: bool
) -> None:
    swarm = MemorySwarm(1)
    volume = VolumeSpec(
        annotations=Annotations(name="disk"), driver=DriverConfig(name="csi"), access_mode=AccessMode(sharing=sharing)
    )
    swarm.write(create(Volume(id=VolumeId("disk"), spec=volume)))
    mount = Mount(type=MountType.CLUSTER, source="disk", target="/data", read_only=is_read_only)
    spec = a_service_spec(task=TaskSpec(container=ContainerSpec(image="v1", mounts=(mount,))), update=MANUAL)
    if is_rejected:
        with pytest.raises(InvalidArgument, match="volume disk allows only one"):
            swarm.create_service(spec)
    else:
        assert swarm.create_service(spec).spec.update == MANUAL


@pytest.mark.parametrize(("source", "keep", "replicas"), [(PER_SLOT, "", 2), ("data", "yes", 1)])
def test_start_first_canary_is_rejected_when_volume_is_already_pinned(source: str, keep: str, replicas: int) -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(with_volume("web", source, keep, replicas=replicas))
    swarm.advance_time(30)
    with pytest.raises(InvalidArgument, match="allows only one"):
        swarm.update_service("web", with_volume("web", source, replicas=replicas, update=START_FIRST))


def with_secret(swarm: MemorySwarm, spec: ServiceSpec) -> ServiceSpec:
    secret = SecretSpec(annotations=Annotations(name="key"), data=b"1")
    swarm.write(*create_secret_or_config(swarm.state, SECRETS, secret, "", "key1").ops)
    reference = SecretReference(secret_id=SecretId("key1"), secret_name="key", target=FileTarget(name="key"))
    return replace(spec, task=replace(spec.task, container=replace(spec.task.container, secrets=(reference,))))


def test_rotation_starts_no_canary_on_volume_that_was_pinned_after_steps_were_set() -> None:
    swarm = MemorySwarm(1)
    swarm.set_orchestration(keep_volumes=False)
    swarm.create_service(with_secret(swarm, with_volume("web", update=START_FIRST)))
    swarm.set_orchestration(keep_volumes=True)
    swarm.advance_time(30)
    rotate_secret(swarm, "key2")
    assert [task.spec_version for task in swarm.running()] == [2]


def test_canary_starts_in_slot_that_was_moving_to_another_node() -> None:
    swarm = CanarySwarm(replicas=1, update=START_FIRST)
    (old,), spec = swarm.running(), swarm.service().spec
    hold_starts(swarm)
    change_spec(swarm, replace(spec, task=replace(spec.task, placement=Placement(constraints=("node.id==n2",)))))
    assert [task.node_id for task in swarm.tasks() if task.desired_state is TaskState.RUNNING] == [old.node_id, "n2"]
    swarm.release(steps="50%:manual")
    allow_starts(swarm)
    assert swarm.list_running_images() == ["v1", "v2"]


def test_return_to_earlier_version_during_rollout_starts_no_canary() -> None:
    swarm = CanarySwarm()
    swarm.release(steps="25%:manual", delay_s=600)
    swarm.update_service("web", promote=True)
    swarm.settle()
    earlier = swarm.list_running("v1")
    assert earlier
    swarm.set_image("web", "v1")
    swarm.settle()
    assert (swarm.status.canary, {each.id for each in earlier} - {each.id for each in swarm.running()}) == (None, set())


@pytest.mark.parametrize(
    "config", [MANUAL, UpdateConfig(order=UpdateOrder.START_FIRST, failure_action=FailureAction.ROLLBACK)]
)
def test_sleep_after_failed_release_retains_tasks_as_history(config: UpdateConfig) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(an_autoscaled_spec(0, 1, update=config))
    swarm.advance_time(30)
    swarm.behavior = lambda task: TaskState.FAILED if task.spec_version == 2 else None
    swarm.set_image("web", "v2")
    swarm.advance_time(30)
    assert swarm.service().update_status.state is UpdateState.ROLLBACK_COMPLETED
    set_replicas(swarm, 0)
    swarm.become_leader()
    swarm.advance_time(60)
    history = {task.spec_version: task.status.state for task in swarm.tasks()}
    assert history == {1: TaskState.SHUTDOWN, 2: TaskState.FAILED}
    assert swarm.service().update_status.state is UpdateState.ROLLBACK_COMPLETED
    set_replicas(swarm, 1)
    assert swarm.images(swarm.running()) == ["v1"]


def test_own_metric_of_sleeping_service_is_not_an_issue() -> None:
    cluster = Cluster(an_autoscaled_spec(0, 4, "web.jobs=10", delay_s=20, metrics={"jobs": "echo 0"}))
    set_replicas(cluster, 0)
    assert cluster.run(90, 5) == 0
    assert cluster.list_issues() == ()


def test_backup_of_slot_that_autoscaling_never_started_is_not_an_issue() -> None:
    swarm = AutoscaledSwarm(1)
    swarm.create_service(an_autoscaled_spec(1, 3, "requests=10", task=with_volume(source=PER_SLOT).task))
    swarm.advance_time(30)
    job = backup(schedule=CronSchedule(cron="0 3 * * *"))
    for name in ("data-1", "data-2", "data-4"):
        task = replace(job.task, copies=VolumeCopy(name=name))
        swarm.create_service(replace(job, annotations=Annotations(name=f"backup-{name}"), task=task))
    swarm.advance_time(3 * 86400)
    assert {issue.name for issue in swarm.list_issues() if issue.kind == "backup"} == {"data-1", "data-4"}
    swarm.responsive_nodes.clear()
    set_replicas(swarm, 2)
    assert "data-2" in {issue.name for issue in swarm.list_issues()}


def test_abort_cannot_undo_rollback_after_rotation() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(with_secret(swarm, a_service_spec(replicas=2)))
    swarm.set_image("web", "v2")
    swarm.advance_time(60)
    swarm.update_service("web", rollback=True)
    hold_starts(swarm)
    rotate_secret(swarm, "key2")
    with pytest.raises(FailedPrecondition, match="already being rolled back"):
        swarm.update_service("web", abort=True)


def test_canary_after_paused_rollback_does_not_treat_rejected_version_as_stable() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=2)
    swarm.set_image("web", "rejected")
    swarm.advance_time(60)
    restored = swarm.update_service("web", rollback=True).spec.task
    swarm.scale("web", 3)
    swarm.update_service("web", pause=True)
    swarm.set_image("web", "v3", MANUAL)
    assert swarm.update_service("web", abort=True).spec.task == restored


@pytest.mark.parametrize("state", ["drained", "down"])
def test_sleeping_service_that_cannot_reach_its_volume_is_reported(state: str) -> None:
    swarm = AutoscaledSwarm(2)
    swarm.create_service(an_autoscaled_spec(0, 1, task=with_volume().task))
    swarm.advance_time(30)
    node = swarm.running()[0].node_id
    set_replicas(swarm, 0)
    assert swarm.list_issues() == ()
    if state == "down":
        swarm.lose_node(node)
    else:
        swarm.change_node(node, spec=replace(swarm.state.nodes[node].spec, availability=Availability.DRAIN))
    swarm.advance_time(60)
    (issue,) = (each for each in swarm.list_issues() if each.kind == "volume")
    assert issue.text.startswith("web is asleep, and can't wake: it would wait for ")
    (finding,) = (each for each in swarm.why(node).findings if each.volume)
    assert (finding.about, finding.volume, state in finding.waits_for) == ("service web", "data", True)
