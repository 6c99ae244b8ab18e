"""Tests the permissions for autoscaling settings, metric commands, and promoting or aborting an update."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.messages.control import UPDATE_SERVICE, UpdateServiceRequest
from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.ingress_specs import HttpConfig, IngressConfig
from swarmbus.kit.model.objects import CanaryStatus, Secret, Service, Task, TaskStatus, UpdateStatus
from swarmbus.kit.model.scaling_specs import Autoscale, CanaryStep, ScaleTarget
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Mount,
    PortConfig,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, TaskState, UpdateState
from swarmbus.kit.model.workloads.scaling import with_autoscale, with_fixed_replicas
from tests.support.components.user_requests import Manager, build_account, build_spec, build_state, send
from tests.support.running import run_async

OPERATOR = User(name="otto", role=UserRole.OPERATOR, public_key=b"o" * 32, ends_at=1.0)
VOLUME = Mount(type=MountType.VOLUME, source="site_data", target="/data")
PLAIN = ServiceSpec(
    annotations=Annotations(name="site_web", labels={STACK_LABEL: "site"}),
    task=TaskSpec(container=ContainerSpec(image="nginx")),
)
NATIVE = replace(PLAIN, task=TaskSpec(driver="process", container=ContainerSpec(command=("serve",), mounts=(VOLUME,))))
WEB = ServiceId("web")


def scale_on(spec: ServiceSpec, metric: str) -> ServiceSpec:
    return with_autoscale(spec, Autoscale(max_replicas=5, targets=(ScaleTarget(metric=metric, value=1),)))


def build_service(
    current: ServiceSpec, previous: ServiceSpec | None, state: UpdateState = UpdateState.UPDATING
) -> Service:
    if previous is None:
        return Service(id=WEB, spec=current)
    status = UpdateStatus(state=state)
    return Service(
        id=WEB, spec=current, spec_version=2, previous_spec=previous, previous_spec_version=1, update_status=status
    )


def check_update(current: ServiceSpec, previous: ServiceSpec | None = None, **fields: Any) -> None:
    stored = build_service(current, previous, UpdateState.PAUSED if "resume" in fields else UpdateState.UPDATING)
    if "promote" in fields:
        stored = replace(stored, update_status=replace(stored.update_status, canary=CanaryStatus()))
    old = build_spec_version(replace(stored, spec=previous or current, spec_version=1))
    task = Task(id="old", service_id=WEB, spec_version=1, status=TaskStatus(state=TaskState.RUNNING))
    running = (old, task) if "abort" in fields else ()
    send(OPERATOR, UPDATE_SERVICE, UpdateServiceRequest(service_id=WEB, version=0, **fields), stored, *running)


def check_stack_update(previous: ServiceSpec | None = None, **fields: Any) -> None:
    others = (
        ServiceSpec(annotations=Annotations(name="prod_queue", labels={STACK_LABEL: "prod"})),
        ServiceSpec(annotations=Annotations(name="site_admin")),
    )
    services = [Service(id=ServiceId(each.annotations.name), spec=each) for each in others]
    request = UpdateServiceRequest(service_id=WEB, version=0, **fields)
    send(replace(OPERATOR, stacks=("site",)), UPDATE_SERVICE, request, build_service(PLAIN, previous), *services)


def test_operator_can_autoscale_pin_promote_and_abort_admin_only_service() -> None:
    autoscaled = scale_on(NATIVE, "cpu")
    check_update(NATIVE, spec=autoscaled)
    check_update(autoscaled, spec=with_fixed_replicas(autoscaled, 3))
    check_update(NATIVE, NATIVE, promote=True, promote_fully=True)
    stable = replace(NATIVE, metrics={"n": "id"})
    check_update(NATIVE, stable, abort=True)
    check_update(NATIVE, stable, abort=True, rollback=True)
    rollback = UpdateServiceRequest(service_id=WEB, version=0, rollback=True)
    for state in (UpdateState.COMPLETED, UpdateState.ROLLBACK_STARTED):
        with pytest.raises(PermissionDenied):
            send(OPERATOR, UPDATE_SERVICE, rollback, build_service(NATIVE, stable, state))


@pytest.mark.parametrize("flag", [None, "promote", "promote_fully", "abort", "pause", "resume"])
@pytest.mark.parametrize(
    "change", [{"metrics": {"n": "id"}}, {"update": UpdateConfig(canary=(CanaryStep(percent=5),))}]
)
def test_operator_cannot_change_metric_or_canary_steps_of_admin_only_service(flag: str | None, change: dict) -> None:
    flags = {flag: True} if flag else {}
    with pytest.raises(PermissionDenied, match="you can only scale"):
        check_update(NATIVE, NATIVE, spec=replace(scale_on(NATIVE, "cpu"), **change), **flags)
    with pytest.raises(PermissionDenied, match="you can only scale"):
        check_update(PLAIN, NATIVE, spec=replace(PLAIN, **change), **flags)
    check_update(PLAIN, PLAIN, spec=replace(PLAIN, **change), **flags)


def test_operator_cannot_gain_volume_of_admin_only_service_by_aborting_its_update() -> None:
    previous = replace(PLAIN, task=TaskSpec(container=ContainerSpec(image="nginx", mounts=(VOLUME,))))
    with pytest.raises(PermissionDenied, match="you can only scale"):
        check_update(NATIVE, previous, abort=True)


def test_operator_cannot_abort_update_that_removes_host_access() -> None:
    root = Mount(type=MountType.BIND, source="/", target="/host")
    mounted = replace(NATIVE, task=replace(NATIVE.task, container=replace(NATIVE.task.container, mounts=(root,))))
    for current, previous, setting in ((PLAIN, NATIVE, "driver process"), (NATIVE, mounted, "mount of /")):
        with pytest.raises(PermissionDenied, match=f"would restore a version that has host access .{setting}"):
            check_update(current, previous, abort=True)
    check_update(mounted, NATIVE, abort=True)


@pytest.mark.parametrize("task_state", [TaskState.RUNNING, TaskState.SHUTDOWN])
@pytest.mark.parametrize("capabilities", [(), ("ALL",)])
def test_restart_does_not_end_protection_of_old_task(task_state: TaskState, capabilities: tuple[str, ...]) -> None:
    """The restart replaces the rollback target, so only the task still refers to the privileged spec."""
    current = build_spec("site_web", capability_add=capabilities)
    task = Task(id="old", service_id=WEB, spec_version=1, status=TaskStatus(state=task_state))
    version = build_spec_version(Service(id=WEB, spec=NATIVE, spec_version=1))
    state = build_state(build_account(OPERATOR), build_service(current, NATIVE), version, task)
    restarted = replace(current, task=replace(current.task, force_update=1))
    run_async(
        Manager(state).send(OPERATOR, UPDATE_SERVICE, UpdateServiceRequest(service_id=WEB, version=0, spec=restarted))
    )
    changes = [(None, build_spec("site_own", mounts=(VOLUME,)))]
    if not capabilities:
        changes.append((state.services[WEB], build_spec("site_web", "8000")))
    for old, spec in changes:
        with pytest.raises(PermissionDenied) if task_state is TaskState.RUNNING else nullcontext():
            PermissionCheck(OPERATOR, state).check_change(old, Service(id="new", spec=spec))


def with_http(spec: ServiceSpec, **options: Any) -> ServiceSpec:
    port = PortConfig(target_port=80, published_port=80, ingress=IngressConfig(http=HttpConfig(**options)))
    return replace(spec, endpoint=EndpointSpec(ports=(port,)))


@pytest.mark.parametrize("state", [UpdateState.UPDATING, UpdateState.PAUSED, UpdateState.COMPLETED])
def test_operator_cannot_use_resources_of_privileged_spec_that_abort_would_restore(state: UpdateState) -> None:
    stable = with_http(NATIVE, hosts=("admin.test",), basic_auth_secret="users", forward_auth="login:80/")
    services = [Service(id=WEB, spec=PLAIN, previous_spec=stable, update_status=UpdateStatus(state=state))]
    own = replace(PLAIN, annotations=Annotations(name="own"))
    specs = (
        replace(own, task=TaskSpec(container=ContainerSpec(image="nginx", mounts=(VOLUME,)))),
        with_http(own, hosts=("admin.test",)),
        replace(own, annotations=Annotations(name="login")),
    )
    users = Secret(id="users", spec=SecretSpec(annotations=Annotations(name="users")))
    check = PermissionCheck(OPERATOR, build_state(*services, users))
    for change in (
        *((None, Service(id="new", spec=spec)) for spec in specs),
        (users, replace(users, id="2", number=2)),
    ):
        with nullcontext() if state is UpdateState.COMPLETED else pytest.raises(PermissionDenied, match="only admins"):
            check.check_change(*change)


@pytest.mark.parametrize("metric", ["prod_queue.jobs", "PROD_queue.jobs", "site_admin.jobs", "site_ADMIN.jobs", "x.y"])
def test_stack_user_cannot_scale_on_metric_of_other_stack(metric: str) -> None:
    check_stack_update(spec=scale_on(PLAIN, "site_queue.jobs"))
    with pytest.raises(InvalidArgument, match="service not found in stack site"):
        check_stack_update(spec=scale_on(PLAIN, metric))
    with pytest.raises(InvalidArgument, match="service not found in stack site"):
        check_stack_update(scale_on(PLAIN, metric), abort=True)


def test_viewer_sees_metric_names_but_no_commands() -> None:
    spec = replace(PLAIN, metrics={"jobs": "redis-cli -a hunter2 llen jobs"})
    seen = redact_for_role(UserRole.VIEWER, Service(id=WEB, spec=spec, previous_spec=spec))
    assert list(seen.spec.metrics) == ["jobs"]
    assert "hunter2" not in repr(seen)


@pytest.mark.parametrize(
    "mount",
    [
        replace(VOLUME, source="site_{{.Service.Labels.disk}}"),
        replace(VOLUME, type=MountType.BIND, source="/srv/{{.Service.Labels.disk}}"),
        replace(VOLUME, volume_driver_options={"device": "{{.Service.Labels.disk}}"}),
    ],
)
def test_operator_cannot_redirect_mount_with_label_that_its_template_reads(mount: Mount) -> None:
    current = build_spec("site_web", mounts=(mount,))
    labels = {**current.annotations.labels, "disk": "other"}
    with pytest.raises(PermissionDenied, match="you can only scale and restart it"):
        check_update(current, spec=replace(current, annotations=replace(current.annotations, labels=labels)))
