"""Tests for cluster volumes: API requests, publication to nodes, and driver steps."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.dispatcher.core.allocator import volume_driver_steps as steps
from swarmbus.dispatcher.core.allocator.volumes import ClusterVolumeLoop, with_node_unpublished
from swarmbus.dispatcher.core.control.volumes import create_volume, find_volume, remove_volume, update_volume
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.sessions.assignments import AssignmentsBuilder
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.messages.session import Assignments
from swarmbus.kit.model.ids import NodeId, SecretId, VolumeId, build_spec_version_id
from swarmbus.kit.model.objects import Node, Secret, SpecVersion, Task, Volume
from swarmbus.kit.model.security.stored_logins import build_login_secret_name
from swarmbus.kit.model.specs import Annotations, DriverConfig, SecretSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.volumes import (
    CapacityRange,
    Publication,
    PublicationState,
    VolumeAvailability,
    VolumeInfo,
    VolumeSecret,
    VolumeSpec,
    VolumeUse,
)
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Action, Op, Transaction, build_update_op, create
from tests.support.simulated.convergence import MemorySwarm

_replace = msgspec.structs.replace
N1, N2 = NodeId("n1"), NodeId("n2")
SPEC = VolumeSpec(annotations=Annotations(name="data"), driver=DriverConfig(name="shared"))
INFO = VolumeInfo(volume_id="their-data")


def volume(*publications: Publication, info: VolumeInfo | None = INFO, deleting: bool = False) -> Volume:
    return Volume(id=VolumeId("v"), spec=SPEC, info=info, publications=publications, pending_delete=deleting)


def publication_on(node: NodeId, state: PublicationState) -> Publication:
    return Publication(node_id=node, state=state)


def stored(*objects: Volume) -> StoreState:
    state = StoreState()
    write(state, *(create(obj) for obj in objects))
    return state


def write(state: StoreState, *ops: Op) -> None:
    result, _ = state.apply(Transaction(client="test", sequence=state.version + 1, ops=ops, at=1.0))
    assert result.conflict is None


def test_volume_creation_is_idempotent_and_reports_all_validation_errors() -> None:
    state = StoreState()
    first = create_volume(state, SPEC, "request", "fresh")
    write(state, *first.ops)
    assert create_volume(state, SPEC, "request", "other").ops == ()
    assert find_volume(state, "DATA").spec == SPEC
    wrong = VolumeSpec(
        annotations=Annotations(name="no/name"),
        driver=DriverConfig(),
        capacity=CapacityRange(required_bytes=2, limit_bytes=1),
    )
    with pytest.raises(InvalidArgument) as caught:
        create_volume(state, wrong, "", "fresh")
    paths = [problem.path for problem in caught.value.problems]
    assert paths == ["annotations.name", "driver.name", "capacity.required_bytes"]


def test_volume_cannot_pass_registry_login_to_its_driver() -> None:
    login = SecretSpec(annotations=Annotations(name=build_login_secret_name("reg.example", "")))
    state = stored(Secret(id=SecretId("login"), spec=login))
    with pytest.raises(InvalidArgument, match="which no driver can read"):
        create_volume(state, _replace(SPEC, secrets=(VolumeSecret(key="a", secret_id=SecretId("login")),)), "", "new")


def test_volume_update_changes_only_labels_and_availability() -> None:
    state = stored(volume())
    stored_volume = state.volumes[VolumeId("v")]
    drained = _replace(SPEC, availability=VolumeAvailability.DRAIN)
    changed = update_volume(state, stored_volume.id, stored_volume.meta.version, drained).obj
    assert isinstance(changed, Volume)
    assert changed.spec == drained
    with pytest.raises(InvalidArgument):
        update_volume(state, stored_volume.id, stored_volume.meta.version, _replace(SPEC, group="other"))
    nameless = _replace(SPEC, annotations=_replace(SPEC.annotations, labels={"": "x"}))
    with pytest.raises(InvalidArgument, match="a label needs a key"):
        update_volume(state, stored_volume.id, stored_volume.meta.version, nameless)


def test_removed_volume_is_deleted_after_nodes_unpublish() -> None:
    state = stored(volume(publication_on(N1, PublicationState.PUBLISHED)))
    deleting = remove_volume(state, VolumeId("v"), force=False).obj
    assert isinstance(deleting, Volume)
    assert deleting.pending_delete
    assert steps.next_driver_operation(deleting) is None
    assert steps.next_driver_operation(_replace(deleting, publications=())) == steps.Delete()


def test_driver_creates_volume_before_attaching() -> None:
    assert steps.next_driver_operation(volume(info=None)) == steps.Create()
    waiting = volume(publication_on(N1, PublicationState.PENDING_PUBLISH))
    assert steps.next_driver_operation(waiting) == steps.Attach(N1)
    attached = steps.mark_volume_attached(waiting, N1, {"port": "1"})
    assert attached.publications[0].state is PublicationState.PUBLISHED
    assert attached.publications[0].context == {"port": "1"}
    assert steps.next_driver_operation(attached) is None


def test_volume_is_detached_from_old_node_before_attaching_to_new_node() -> None:
    both = volume(
        publication_on(N2, PublicationState.PENDING_PUBLISH), publication_on(N1, PublicationState.PENDING_UNPUBLISH)
    )
    assert steps.next_driver_operation(both) == steps.Detach(N1)
    assert steps.next_driver_operation(steps.mark_volume_detached(both, N1)) == steps.Attach(N2)


def test_volume_driver_error_is_recorded_on_publish_status_of_node_or_on_volume() -> None:
    waiting = volume(publication_on(N1, PublicationState.PENDING_PUBLISH))
    assert steps.record_operation_failure(waiting, steps.Attach(N1), "no").publications[0].message == "no"
    assert steps.record_operation_failure(waiting, steps.Create(), "no").message == "no"


def test_node_report_of_unpublished_volume_is_ignored_unless_leader_requested_unpublish() -> None:
    assert with_node_unpublished(volume(publication_on(N1, PublicationState.PUBLISHED)), N1) is None
    unpublishing = volume(publication_on(N1, PublicationState.PENDING_NODE_UNPUBLISH))
    assert with_node_unpublished(unpublishing, N2) is None
    down = with_node_unpublished(unpublishing, N1)
    assert down is not None
    assert down.publications[0].state is PublicationState.PENDING_UNPUBLISH


def test_node_is_assigned_published_volumes_and_notified_of_removal() -> None:
    state = stored(volume(publication_on(N1, PublicationState.PUBLISHED)))
    builder = AssignmentsBuilder(N1, state)
    first = builder.next_message(state)
    assert first is not None
    assert [(each.id, each.driver, each.volume_id) for each in first.volumes] == [("v", "shared", "their-data")]
    assert AssignmentsBuilder(N2, state).next_message(state).volumes == ()  # type: ignore[union-attr]
    old = state.volumes[VolumeId("v")]
    new = _replace(old, publications=(publication_on(N1, PublicationState.PENDING_NODE_UNPUBLISH),))
    write(state, build_update_op(new, base=old.meta.version))
    assert builder.on_volume_change(ObjectChangeEvent(action=Action.UPDATE, table=Table.VOLUME, old=old, new=new))
    after = builder.next_message(state)
    assert after is not None
    assert (after.volumes, after.removed_volumes) == ((), ("v",))
    late = AssignmentsBuilder(N1, state).next_message(state)
    assert late is not None
    assert late.removed_volumes == ("v",), "an agent that registers again must also be notified"


def test_node_receives_current_volume_secrets_until_unpublished() -> None:
    def change(now: PublicationState, secret: str) -> Assignments:
        old = state.volumes[VolumeId("v")]
        spec = _replace(SPEC, secrets=(VolumeSecret(key="login", secret_id=SecretId(secret)),))
        new = _replace(old, publications=(publication_on(N1, now),), spec=spec)
        write(state, build_update_op(new, base=old.meta.version))
        assert builder.on_volume_change(ObjectChangeEvent(action=Action.UPDATE, table=Table.VOLUME, old=old, new=new))
        message = builder.next_message(state)
        assert message is not None
        return message

    state = stored(volume(publication_on(N1, PublicationState.PENDING_PUBLISH)))
    write(
        state,
        *(create(Secret(id=SecretId(each), spec=SecretSpec(annotations=Annotations(name=each)))) for each in "ab"),
    )
    builder = AssignmentsBuilder(N1, state)
    builder.next_message(state)
    assert [secret.id for secret in change(PublicationState.PUBLISHED, "a").secrets] == ["a"]
    rotated = change(PublicationState.PUBLISHED, "b")
    assert ([secret.id for secret in rotated.secrets], rotated.removed_secrets) == (["b"], ("a",))
    assert [each.secrets[0].secret_id for each in rotated.volumes] == ["b"]
    leaving = change(PublicationState.PENDING_NODE_UNPUBLISH, "b")
    assert (leaving.removed_volumes, leaving.removed_secrets) == (("v",), ())
    assert change(PublicationState.PENDING_UNPUBLISH, "b").removed_secrets == ("b",)


def test_volume_is_published_only_to_nodes_whose_tasks_use_it() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=1)
    swarm.settle()
    (task,) = swarm.state.tasks.values()
    assert task.node_id is not None
    assert task.status.state is TaskState.RUNNING
    use = VolumeUse(volume_id=VolumeId("v"), source="data", target="/data")
    with pytest.raises(FailedPrecondition):
        remove_volume(_with(task, use), VolumeId("v"), force=False)

    def planned(state: StoreState) -> tuple[Publication, ...]:
        loop, pending = ClusterVolumeLoop(lambda: task.id), PendingState(state)
        plan = loop.plan(pending, run_to_completion(loop.load(pending)), 1.0)
        return plan.steps[0].puts[0].publications if plan.steps else ()  # type: ignore[union-attr]

    used = _with(task, use)
    assert planned(used) == (Publication(node_id=task.node_id),)
    unused = stored(
        volume(publication_on(N1, PublicationState.PUBLISHED), publication_on(N2, PublicationState.PENDING_PUBLISH))
    )
    assert {each.state for each in planned(unused)} == {PublicationState.PENDING_UNPUBLISH}, (
        "the volume must be unpublished from removed nodes"
    )


def test_tasks_are_stopped_when_volume_is_drained() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=1)
    swarm.settle()
    (task,) = swarm.state.tasks.values()
    state = _with(task, VolumeUse(volume_id=VolumeId("v"), source="data", target="/data"))
    stored_volume = state.volumes[VolumeId("v")]

    def stop_reasons() -> list[str]:
        loop, pending = ClusterVolumeLoop(lambda: task.id), PendingState(state)
        puts = [
            obj for step in loop.plan(pending, run_to_completion(loop.load(pending)), 1.0).steps for obj in step.puts
        ]
        return [obj.reason for obj in puts if isinstance(obj, Task) and obj.desired_state > TaskState.RUNNING]

    assert stop_reasons() == []
    drained = _replace(stored_volume, spec=_replace(stored_volume.spec, availability=VolumeAvailability.DRAIN))
    write(state, build_update_op(drained, base=stored_volume.meta.version))
    assert stop_reasons() == ["volume data is being drained"]


def _with(task: Task, use: VolumeUse) -> StoreState:
    """Return a state with a volume, a node, and a task that uses the volume on that node."""
    assert task.node_id is not None
    spec = SpecVersion(
        id=build_spec_version_id(task.service_id, task.spec_version),
        service_id=task.service_id,
        version=task.spec_version,
        annotations=Annotations(name="web"),
        task=TaskSpec(),
    )
    state = StoreState()
    write(
        state,
        create(volume()),
        create(Node(id=task.node_id)),
        create(spec),
        create(_replace(task, volumes=(use,))),
    )
    return state
