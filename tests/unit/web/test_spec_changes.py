"""Tests the dashboard's change previews and version history."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.kit.messages.control import ObjectEvent, ObjectEvents
from swarmbus.kit.model.ids import NodeId, SecretId, ServiceId
from swarmbus.kit.model.ingress_specs import HttpConfig, IngressConfig
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    CronSchedule,
    EndpointSpec,
    FileTarget,
    GlobalJob,
    HealthCheck,
    Mount,
    Placement,
    PortConfig,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    SecretReference,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import MountType, UpdateOrder
from swarmbus.kit.state.tables import Table, encode_object
from swarmbus.web.core.spec_changes import (
    build_spec_history,
    describe_change_effects,
    diff_service_specs,
)
from tests.support.inputs.changed_fields import changed_fields

OLD = service_spec("web", image="web:1", env={"A": "1", "B": "2"}, replicas=3, ports=["8080:80"])
WEB = Service(id=ServiceId("s"), spec=OLD)
REPLACED = (
    "3 tasks, 1 at a time; each old task stops before the new one starts. If new tasks fail, the update is paused."
)


def with_task(**fields: Any) -> ServiceSpec:
    return replace(OLD, task=replace(OLD.task, **fields))


def with_container(**fields: Any) -> ServiceSpec:
    return with_task(container=replace(OLD.task.container, **fields))


@pytest.mark.parametrize(
    ("new", "changes"),
    [
        (OLD, []),
        (with_container(image="web:2"), [("Image", "web:1", "web:2")]),
        (with_container(env=("A=1", "B=3", "C=4")), [("Environment", "B=2", "B=3\nC=4")]),
        (with_container(env=("B=2", "A=1")), [("Environment", "A=1\nB=2", "B=2\nA=1")]),
        (replace(OLD, mode=Replicated(replicas=4)), [("Tasks", "3", "4")]),
        (with_container(stop_grace_period_s=90), [("Stop grace period", "10s", "1m30s")]),
        (with_task(driver_options={"x": "y"}, force_update=1), [("Driver options", "", "x=y"), ("Restarts", "", "1")]),
    ],
)
def test_spec_diff_lists_only_changed_fields(new: ServiceSpec, changes: list[tuple[str, str, str]]) -> None:
    assert [(each["field"], each["before"], each["after"]) for each in diff_service_specs(OLD, new)] == changes


def test_spec_diff_lists_every_field_next_to_another_change() -> None:
    port = PortConfig(target_port=80, ingress=IngressConfig(http=HttpConfig()))
    secret = SecretReference(secret_id=SecretId("s"), secret_name="key", target=FileTarget(name="key"))
    parts: list[tuple[Any, Any]] = [
        (OLD, lambda spec: spec),
        (port, lambda each: replace(OLD, endpoint=EndpointSpec(ports=(each,)))),
        (Mount(target="/data"), lambda each: with_container(mounts=(each,))),
        (secret, lambda each: with_container(secrets=(each,))),
        (HealthCheck(), lambda each: with_container(health_check=each)),
        (CronSchedule(cron="@daily"), lambda each: replace(OLD, mode=GlobalJob(schedule=each))),
    ]
    for part, build in parts:
        for path, changed in changed_fields(part, without={"spelled_out"}):
            assert len(diff_service_specs(build(part), add_labels(build(changed), {"other": "change"}))) > 1, path


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (OLD, "No changes."),
        (with_container(image="web:2"), f"Replaces {REPLACED}"),
        (replace(OLD, mode=Replicated(replicas=5)), "Starts 2 tasks. No other tasks are affected."),
        (replace(OLD, mode=Replicated(replicas=2)), "Stops 1 task. No other tasks are affected."),
        (replace(with_container(image="web:2"), mode=Replicated(replicas=4)), f"Starts 1 task. Replaces {REPLACED}"),
        (
            with_task(placement=Placement(constraints=("node.role==worker",))),
            "Replaces only the tasks on nodes that don't satisfy the new constraints.",
        ),
        (
            replace(with_container(image="x"), update=UpdateConfig(parallelism=0, order=UpdateOrder.START_FIRST)),
            "Replaces 3 tasks, all at once; each new task starts before the old one stops. If new tasks fail, the update"
            " is paused.",
        ),
    ],
)
def test_preview_describes_effect_on_tasks(new: ServiceSpec, expected: str) -> None:
    assert " ".join(describe_change_effects(WEB, new)) == expected


def test_preview_describes_new_service() -> None:
    assert describe_change_effects(None, OLD) == [
        "Starts a new service with 3 tasks.",
        "Published on port 8080 of every node.",
    ]
    chosen = {each["field"]: each["after"] for each in diff_service_specs(None, OLD)}
    assert chosen == {"Name": "web", "Image": "web:1", "Environment": "A=1\nB=2", "Ports": "8080:80", "Tasks": "3"}


def test_preview_describes_website_and_job() -> None:
    site = service_spec("shop", image="shop:1", ports=["published=443,target=80,host=shop.example.org,tls=auto"])
    leads = "Available at https://shop.example.org. The certificate is issued automatically."
    assert describe_change_effects(None, site) == ["Starts a new service with 1 task.", leads]
    job = replace(OLD, endpoint=EndpointSpec(), mode=ReplicatedJob(schedule=CronSchedule(cron="30 2 * * *")))
    assert describe_change_effects(None, job) == ["Runs every night at 02:30 (UTC), each time to completion."]
    assert {"field": "Schedule", "before": "", "after": "30 2 * * *"} in diff_service_specs(None, job)


def test_spec_diff_formats_lists_and_quantities() -> None:
    secret = SecretReference(secret_id=SecretId("s"), secret_name="key", target=FileTarget(name="key"))
    mount = Mount(type=MountType.VOLUME, source="data", target="/data")
    new = with_task(
        container=replace(OLD.task.container, secrets=(secret,), mounts=(mount,)),
        resources=ResourceRequirements(limits=Resources(nano_cpus=500_000_000, memory_bytes=64 << 20)),
    )
    assert {each["field"]: each["after"] for each in diff_service_specs(OLD, new)} == {
        "Secrets": "key",
        "Mounts": "data at /data",
        "Limit: cpus": "0.5",
        "Limit: memory": "64MiB",
    }


def test_version_history_lists_only_spec_changes_newest_first() -> None:
    second = replace(WEB, spec=with_container(image="web:2"), spec_version=2)
    moved = replace(second, previous_spec_version=1)

    def step(at: float, new: Service, old: Service | None) -> ObjectEvents:
        before = b"" if old is None else encode_object(old)
        event = ObjectEvent(
            action="update" if old else "create", table=Table.SERVICE, object=encode_object(new), old=before
        )
        return ObjectEvents(version=int(at), events=(event,), actor="user 0 on n1d", at=at)

    steps = [step(1.0, WEB, None), step(2.0, second, WEB), step(3.0, moved, second)]
    history = build_spec_history(moved, steps, {NodeId("n1d"): "alpha"})
    image = {"field": "Image", "before": "web:1", "after": "web:2"}
    assert history == [
        {"version": 2, "at": 2.0, "by": "root on alpha", "changes": [image]},
        {"version": 1, "at": 1.0, "by": "root on alpha", "changes": []},
    ]


def test_version_history_falls_back_to_previous_spec() -> None:
    second = replace(WEB, spec=with_container(image="web:2"), spec_version=2, previous_spec=OLD)
    (history,) = build_spec_history(second, (), {})
    assert (history["version"], len(history["changes"])) == (2, 1)


def test_image_change_shows_tags_without_digests() -> None:
    old, new = (
        ServiceSpec(
            annotations=Annotations(name="web"),
            task=TaskSpec(container=ContainerSpec(image=f"shop:{tag}@sha256:{tag * 64}")),
        )
        for tag in "41"
    )
    assert diff_service_specs(old, new) == [{"field": "Image", "before": "shop:4", "after": "shop:1"}]


def test_health_check_is_one_value() -> None:
    old = service_spec("web", image="x")
    container = replace(old.task.container, health_check=HealthCheck(test=("HTTP", "/")))
    new = replace(old, task=replace(old.task, container=container))
    assert {"field": "Health check", "before": "", "after": "HTTP /"} in diff_service_specs(old, new)
