"""The compact task table returns exactly the tasks that were stored, and its indexes are correct."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, TaskId, VolumeId
from swarmbus.kit.model.objects import Meta, NetworkAddresses, PortStatus, Task, TaskStatus
from swarmbus.kit.model.specs import DriverConfig, GenericResource
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.volumes import VolumeUse
from swarmbus.kit.state import tasks as module
from swarmbus.kit.state.tasks import CompactTask, TaskTable

times = st.floats(0, 2e9)
statuses = st.builds(
    TaskStatus,
    state=st.sampled_from(TaskState),
    timestamp=times,
    message=st.sampled_from(["", "started"]),
    error=st.sampled_from(["", "exit 1"]),
    container_id=st.sampled_from(["", "c0" * 32]),
    pid=st.sampled_from([0, 4711, -1, 1 << 40]),
    exit_code=st.sampled_from([None, 0, 137]),
    ports=st.sampled_from([(), (PortStatus(target_port=80, port=20000),)]),
    applied_by=st.sampled_from(["", "m0"]),
    applied_at=times,
    ran_s=times,
)
tasks = st.builds(
    Task,
    id=st.builds(lambda number: TaskId(f"t{number}"), st.integers(0, 5)),
    meta=st.builds(Meta, version=st.integers(0, 1 << 63), created_at=times, updated_at=times),
    service_id=st.sampled_from([ServiceId("s0"), ServiceId("s1")]),
    spec_version=st.integers(1, 3),
    slot=st.integers(0, 3),
    node_id=st.sampled_from([None, NodeId("n0"), NodeId("n1")]),
    desired_state=st.sampled_from(TaskState),
    status=statuses,
    job_iteration=st.integers(0, 1),
    attempt=st.integers(0, 2),
    reason=st.sampled_from(["", "moved"]),
    generic=st.sampled_from([(), (GenericResource(kind="gpu", count=1, names=("g0",)),)]),
    volumes=st.sampled_from([(), (VolumeUse(source="data", target="/data", volume_id=VolumeId("v0")),)]),
    networks=st.sampled_from([(), (NetworkAddresses(network_id=NetworkId("net"), addresses=("10.0.0.2",)),)]),
    log_driver=st.sampled_from([None, DriverConfig(name="json-file", options={"max-size": "1m"})]),
)


@given(st.lists(st.tuples(tasks, st.booleans()), max_size=20))
def test_task_table_returns_stored_tasks(steps: list[tuple[Task, bool]]) -> None:
    table, expected = TaskTable(), dict[TaskId, Task]()
    for task, stays in steps:
        old = expected.pop(task.id, None)
        if old is not None and not stays:
            table.remove_task(old)
            old = None
        table.put([(old, task)])
        expected[task.id] = task
        assert dict(table) == expected
        assert {each.id: each for each in table.values()} == expected
        assert table.get_many([*expected, TaskId("nobody")]) == [*expected.values(), None]
        for service in ("s0", "s1"):
            own = {key: each for key, each in expected.items() if each.service_id == service}
            assert dict(table.get_service_tasks(ServiceId(service))) == own
        for node in ("n0", "n1"):
            own = {key: each for key, each in expected.items() if each.node_id == node}
            assert dict(table.get_node_tasks(NodeId(node))) == own


def running_task(number: int) -> Task:
    status = TaskStatus(state=TaskState.RUNNING, timestamp=number + 0.5, message=f"started {number % 7}", pid=number)
    return Task(id=TaskId(f"t{number}"), service_id=ServiceId("s"), spec_version=1, slot=number, status=status)


def test_task_table_snapshot_is_unaffected_by_later_writes() -> None:
    table = TaskTable()
    table.put([(None, running_task(number)) for number in range(3)])
    frozen = table.snapshot_all()
    table.remove_task(running_task(1))
    assert list(frozen) == [running_task(number) for number in range(3)]
    assert len(frozen) == 3
    assert running_task(1) in frozen


def test_task_table_deduplicates_common_fields_of_running_tasks() -> None:
    table = TaskTable()
    table.put([(None, running_task(number)) for number in range(70)])
    stored = table._stored.values()
    assert all(isinstance(each, CompactTask) for each in stored)
    assert len({id(each.form) for each in stored if isinstance(each, CompactTask)}) == 7


def test_task_table_deduplication_cache_is_bounded() -> None:
    table = TaskTable()
    for number in range(module.TEMPLATES_MAX + 10):
        task = running_task(number)
        table.put(
            [(None, Task(id=task.id, service_id=task.service_id, spec_version=1, attempt=number, status=task.status))]
        )
    assert len(table._templates) <= module.TEMPLATES_MAX
    assert [task.attempt for task in table.values()] == list(range(module.TEMPLATES_MAX + 10))
