"""Tests that creating a service fails, and names each field, if its driver doesn't support those fields."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.specs import Annotations, ContainerSpec, DriverConfig, Mount, Privileges, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.validation.validate import validate_service_spec
from swarmbus.kit.model.workloads.driver_fields import find_unsupported_fields

COMMAND = ("true",)


def paths(driver: str, container: ContainerSpec, **fields: object) -> list[str]:
    task = TaskSpec(driver=driver, container=container, **fields)  # type: ignore[arg-type]
    return [
        problem.path for problem in validate_service_spec(ServiceSpec(annotations=Annotations(name="a"), task=task))
    ]


def test_every_unsupported_driver_field_is_reported() -> None:
    container = ContainerSpec(
        command=COMMAND, image="nginx", tty=True, hostname="h", privileges=Privileges(seccomp_mode="unconfined")
    )
    assert paths("process", container, log_driver=DriverConfig(name="syslog")) == [
        "task.container.hostname (without isolation sandbox)",
        "task.container.privileges.seccomp_mode",
        "task.container.tty",
        "task.log_driver",
        "task.container.image",
    ]


@pytest.mark.parametrize(
    ("driver", "container", "rejected"),
    [
        ("process", ContainerSpec(command=COMMAND, isolation="sandbox", hostname="h", init=True), []),
        ("process", ContainerSpec(command=COMMAND, isolation="vm"), ["task.container.isolation"]),
        ("process", ContainerSpec(command=COMMAND, image=f"127.0.0.1:4250/a:1@sha256:{'0' * 64}"), []),
        ("docker", ContainerSpec(image="nginx", tty=True, hostname="h"), []),
        ("docker", ContainerSpec(image="nginx", isolation="sandbox"), ["task.container.isolation"]),
        ("oci", ContainerSpec(image="/srv/images/web", command=COMMAND, sysctls={"a": "b"}), []),
        ("oci", ContainerSpec(image="nginx"), ["task.container.image", "task.container.command"]),
        ("fake", ContainerSpec(isolation="any", tty=True), []),
        ("acme", ContainerSpec(isolation="any", tty=True), []),
    ],
)
def test_supported_fields_depend_on_driver(driver: str, container: ContainerSpec, rejected: list[str]) -> None:
    assert paths(driver, container) == rejected


def test_unknown_driver_option_is_reported() -> None:
    options = {"netwrok": "host", "network": "host"}
    assert paths("docker", ContainerSpec(image="nginx"), driver_options=options) == ["task.driver_options.netwrok"]


def test_unsandboxed_process_supports_only_simple_volume_mounts() -> None:
    mounts = (
        Mount(type=MountType.VOLUME, source="data", target="/data"),
        Mount(type=MountType.VOLUME, source="data", target="/seen", read_only=True),
        Mount(type=MountType.VOLUME, target="/own"),
        Mount(source="/srv", target="/srv"),
    )
    rejected = ("[1].read_only", "[2]", "[3]")
    assert paths("process", ContainerSpec(command=COMMAND, isolation="none", mounts=mounts)) == [
        f"task.container.mounts{field} (with isolation none)" for field in rejected
    ]


def test_cluster_volume_is_supported_wherever_bind_mount_is() -> None:
    mounts = (Mount(type=MountType.CLUSTER, source="data", target="/data"),)
    sandboxed = ContainerSpec(command=COMMAND, isolation="sandbox", mounts=mounts)
    assert paths("process", sandboxed) == []
    assert paths("docker", ContainerSpec(image="nginx", mounts=mounts)) == []
    assert paths("process", ContainerSpec(command=COMMAND, mounts=mounts)) == []
    task = TaskSpec(driver="docker", container=sandboxed)
    assert "container.mounts[0].type" in find_unsupported_fields(task, task.container), (
        "a volume that wasn't published can't be mounted"
    )


@pytest.mark.parametrize("driver", ["process", "oci"])
@pytest.mark.parametrize(("label", "fields"), [("swarmbus.keep", ()), ("team", ("container.mounts[0].labels",))])
def test_pin_setting_is_the_only_mount_label_that_every_driver_supports(driver, label, fields) -> None:
    container = ContainerSpec(mounts=(Mount(type=MountType.VOLUME, source="data", target="/d", labels={label: "no"}),))
    assert find_unsupported_fields(TaskSpec(driver=driver, container=container), container) == fields
