"""Tests the default isolation of new native process services, and that existing services keep theirs."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.specs import Annotations, ContainerSpec, ServiceSpec, TaskSpec
from swarmbus.kit.model.workloads.isolation import PROCESS_ISOLATION, with_default_isolation


def spec(isolation: str, driver: str = "process") -> ServiceSpec:
    return ServiceSpec(
        annotations=Annotations(name="web"), task=TaskSpec(driver=driver, container=ContainerSpec(isolation=isolation))
    )


@pytest.mark.parametrize(
    ("specified", "before", "expected"),
    [
        ("default", None, PROCESS_ISOLATION),
        ("", None, PROCESS_ISOLATION),
        ("none", None, "none"),
        ("sandbox", None, "sandbox"),
        ("default", "default", "default"),
        ("default", "", "default"),
        ("default", PROCESS_ISOLATION, PROCESS_ISOLATION),
        ("default", "sandbox", PROCESS_ISOLATION),
        ("none", PROCESS_ISOLATION, "none"),
        (PROCESS_ISOLATION, "default", PROCESS_ISOLATION),
    ],
)
def test_default_isolation_mode_is_stored_unless_service_already_has_one(
    specified: str, before: str | None, expected: str
) -> None:
    old = None if before is None else spec(before)
    assert with_default_isolation(spec(specified), old).task.container.isolation == expected


def test_isolation_default_applies_only_to_process_driver() -> None:
    assert with_default_isolation(spec("default", "docker"), None) == spec("default", "docker")
    assert with_default_isolation(spec("default"), spec("default", "docker")) == spec(PROCESS_ISOLATION), (
        "the spec has never used the process driver"
    )
