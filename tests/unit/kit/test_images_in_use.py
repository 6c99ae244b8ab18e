"""Tests the warning that tasks of one service run different images."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import SpecVersion, Task, TaskStatus
from swarmbus.kit.model.specs import Annotations, ContainerSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.images_in_use import describe_running_images

SERVICE = ServiceId("web")
ONE, TWO = "1" * 64, "2" * 64
OPEN, FIRST, SECOND = range(3)
SPECS = [
    SpecVersion(
        id=build_spec_version_id(SERVICE, number),
        service_id=SERVICE,
        version=number,
        annotations=Annotations(name="web"),
        task=TaskSpec(container=ContainerSpec(image=image)),
    )
    for number, image in enumerate(("shop:1", f"shop:1@sha256:{ONE}", f"shop:1@sha256:{TWO}"))
]


def task(version: int, digest: str = "", state: TaskState = TaskState.RUNNING) -> Task:
    message = f"started, image {digest[:12]}" if digest else "started"
    status = TaskStatus(state=state, message=message)
    return Task(
        id=TaskId("t"),
        service_id=SERVICE,
        spec_version=version,
        node_id=NodeId("n"),
        desired_state=TaskState.RUNNING,
        status=status,
    )


@pytest.mark.parametrize(
    ("tasks", "expected"),
    [
        ([task(FIRST), task(FIRST), task(SECOND)], "shop:1 (111111111111) × 2, shop:1 (222222222222) × 1"),
        ([task(OPEN, TWO), task(OPEN, ONE), task(OPEN, TWO)], "shop:1 (222222222222) × 2, shop:1 (111111111111) × 1"),
        ([task(OPEN, ONE), task(FIRST)], ""),
        ([task(OPEN), task(FIRST)], ""),
        ([task(FIRST), task(SECOND, state=TaskState.FAILED)], ""),
    ],
    ids=["versions", "nodes", "the same by tag and digest", "nobody knows of one", "one has ended"],
)
def test_image_mismatch_is_reported_when_running_tasks_use_different_images(tasks: list[Task], expected: str) -> None:
    assert describe_running_images(tasks, SPECS) == expected
