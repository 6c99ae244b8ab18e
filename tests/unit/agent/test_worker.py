"""Tests for the set of assigned tasks, with their templates and dependencies."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.task_bundle import NodeFacts
from swarmbus.agent.core.worker import (
    AddTask,
    AssignmentTracker,
    ChangeDesiredState,
    MissingDependency,
    RemoveAssignedTask,
    ResyncAssignments,
)
from swarmbus.agent.drivers.process.spec import PreparedTaskResources, build_taskd_spec
from swarmbus.kit.messages.session import AssignedTask, Assignments, PortAccess
from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.objects import Config, Secret, SpecVersion, Task
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    EndpointSpec,
    FileTarget,
    Platform,
    PortConfig,
    SecretReference,
    SecretSpec,
)
from swarmbus.kit.model.states import PublishMode, TaskState
from tests.support.fakes.scripted_dispatcher import NODE, make_spec, make_task, task_id

NODE_FACTS = NodeFacts(id=NODE, hostname="h", platform=Platform())


def message(
    *tasks: Task,
    follows: int | None = None,
    becomes: int,
    specs: tuple[SpecVersion, ...] = (),
    removed: tuple[int, ...] = (),
) -> Assignments:
    return Assignments(
        full=follows is None,
        applies_to=follows or 0,
        results_in=becomes,
        tasks=tuple(AssignedTask(task=task) for task in tasks),
        removed_tasks=tuple(map(task_id, removed)),
        specs=specs,
    )


def test_full_assignment_set_adds_new_tasks_and_removes_missing_ones() -> None:
    spec = make_spec()
    worker = AssignmentTracker([(make_task(1), spec), (make_task(2), spec)])
    complete_before = worker.complete
    assert worker.apply(message(make_task(2), make_task(3), becomes=1, specs=(spec,))) == [
        RemoveAssignedTask(task_id(1)),
        AddTask(make_task(3), spec),
    ]
    assert (complete_before, worker.complete) == (False, True)
    assert task_id(2) in worker


def test_incremental_assignments_apply_in_order_and_only_desired_state_changes_reach_task() -> None:
    spec = make_spec()
    worker = AssignmentTracker()
    worker.apply(message(make_task(1), becomes=1, specs=(spec,)))
    stop = make_task(1, desired=TaskState.SHUTDOWN)
    assert worker.apply(message(make_task(1, state=TaskState.RUNNING), follows=1, becomes=2)) == []
    assert worker.apply(message(stop, follows=2, becomes=3)) == [ChangeDesiredState(stop)]
    assert worker.apply(message(follows=3, becomes=4, removed=(1, 9))) == [RemoveAssignedTask(task_id(1))]


def test_assignments_after_sequence_gap_are_ignored_until_full_resync() -> None:
    spec = make_spec()
    worker = AssignmentTracker()
    worker.apply(message(make_task(1), becomes=1, specs=(spec,)))
    for follows in (2, 3):
        actions = worker.apply(message(follows=follows, becomes=follows + 1, removed=(1,)))
        assert [type(action) for action in actions] == [ResyncAssignments]
    assert task_id(1) in worker
    assert worker.apply(message(make_task(1), becomes=3, specs=(spec,))) == []
    assert worker.apply(message(follows=3, becomes=4, removed=(1,))) == [RemoveAssignedTask(task_id(1))]


def test_agent_caches_task_spec_only_while_task_uses_it() -> None:
    old, new = make_spec(version=1), make_spec(version=2)
    worker = AssignmentTracker()
    worker.apply(message(make_task(1, version=1), becomes=1, specs=(old,)))
    worker.apply(message(make_task(2, version=2), follows=1, becomes=2, specs=(new,), removed=(1,)))
    assert worker.apply(message(make_task(3, version=2), follows=2, becomes=3)) == [
        AddTask(make_task(3, version=2), new)
    ]
    assert [type(a) for a in worker.apply(message(make_task(4, version=1), follows=3, becomes=4))] == [
        ResyncAssignments
    ]
    assert task_id(4) not in worker


def test_task_receives_only_secrets_and_configs_that_it_references() -> None:
    target = FileTarget(name="f")
    container = ContainerSpec(
        secrets=(SecretReference(secret_id=SecretId("s1"), secret_name="one", target=target),),
        configs=(ConfigReference(config_id=ConfigId("c1"), config_name="conf", target=target),),
    )
    spec = make_spec(container=container)
    worker = AssignmentTracker([(make_task(1), spec)])
    with pytest.raises(MissingDependency, match="secret one, config conf not delivered yet"):
        worker.build_task_bundle(make_task(1), spec, NODE_FACTS)
    assert worker.build_task_bundle(make_task(1), spec, NODE_FACTS, partial=True).payloads == ()
    secrets = tuple(
        Secret(id=SecretId(name), spec=SecretSpec(annotations=Annotations(name=name), data=b"x"))
        for name in ("s1", "s2")
    )
    config = Config(id=ConfigId("c1"), spec=ConfigSpec(annotations=Annotations(name="conf"), data=b"y"))
    worker.apply(Assignments(full=True, applies_to=0, results_in=1, secrets=secrets, configs=(config,)))
    bundle = worker.build_task_bundle(make_task(1), spec, NODE_FACTS)
    assert [(each.kind, each.data, each.sensitive) for each in bundle.payloads] == [
        ("secret", b"x", True),
        ("config", b"y", False),
    ]
    assert "data" not in repr(bundle)
    worker.apply(Assignments(full=False, applies_to=1, results_in=2, removed_secrets=("s1",), removed_configs=("c1",)))
    with pytest.raises(MissingDependency, match="secret one, config conf"):
        worker.build_task_bundle(make_task(1), spec, NODE_FACTS)


def test_agent_does_not_run_task_that_leader_already_recorded_as_finished() -> None:
    """A host that was restored from a snapshot has a task that hadn't started at that time."""
    spec = make_spec()
    worker = AssignmentTracker([(make_task(desired=TaskState.COMPLETE), spec)])
    over = make_task(desired=TaskState.COMPLETE, state=TaskState.COMPLETE)
    (change,) = worker.apply(message(over, becomes=1, specs=(spec,)))
    assert isinstance(change, ChangeDesiredState)
    assert change.task.desired_state is TaskState.SHUTDOWN
    assert worker.desired_state(over.id) is TaskState.SHUTDOWN


@pytest.mark.parametrize(
    ("access", "mode", "host"),
    [
        (PortAccess.MESH, PublishMode.INGRESS, "127.0.0.1"),
        (PortAccess.RESTRICTED, PublishMode.INGRESS, "127.0.0.1"),
        (PortAccess.LISTED, PublishMode.INGRESS, "0.0.0.0"),
        (PortAccess.MESH, PublishMode.HOST, "0.0.0.0"),
        (None, PublishMode.INGRESS, "0.0.0.0"),
    ],
)
def test_native_process_listens_on_loopback_when_only_its_gateway_connects(
    access: PortAccess | None, mode: PublishMode, host: str
) -> None:
    spec = replace(make_spec(), endpoint=EndpointSpec(ports=(PortConfig(target_port=80, publish_mode=mode),)))
    worker, assigned = (
        AssignmentTracker(),
        AssignedTask(task=make_task(), port_access={"80/tcp": access} if access else {}),
    )
    worker.apply(Assignments(full=True, applies_to=0, results_in=1, tasks=(assigned,), specs=(spec,)))
    bundle = worker.build_task_bundle(make_task(), spec, NODE_FACTS)
    assert (
        f"LISTEN_HOST={host}"
        in build_taskd_spec(bundle, (), PreparedTaskResources(task_dir=Path("/"), work_dir=Path("/"), files={})).env
    )
