"""Tests that manual changes since the last deployment are reported with their author, their time, and whether they are
reverted.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.kit.messages.control import ObjectEvent, ObjectEvents
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.specs import Replicated, SecretReference, ServiceSpec
from swarmbus.kit.state.tables import Table, encode_object
from swarmbus.releases.workflows.planning.drift import REPLACED, STAYS, UNDONE, detect_manual_changes
from swarmbus.releases.workflows.planning.plan import (
    DeploymentPlan,
    ManualChange,
    ServiceStep,
    format_plan,
    manual_change_lines,
    plan_services,
)
from swarmbus.releases.workflows.stack.last_applied import compute_fingerprint, get_stored_fingerprint
from swarmbus.spec.stack.file import parse_stack_files

Change = Callable[[ServiceSpec], ServiceSpec]


def read(image: str = "x:1", replicas: int = 2, more: str = "") -> ServiceSpec:
    text = f"services: {{web: {{x-driver: fake, image: '{image}', deploy: {{replicas: {replicas}}}, {more}}}}}"
    (spec,) = parse_stack_files([("stack.yaml", text)], "s", {}).services
    return spec


class ServiceHistory:
    """A service with its history."""

    def __init__(self) -> None:
        self.steps: list[ObjectEvents] = []
        self.service: Service | None = None

    def write(self, actor: str, spec: ServiceSpec) -> None:
        old, new = self.service, Service(id=ServiceId("web"), spec=spec)
        event = ObjectEvent(
            action="create" if old is None else "update",
            table=Table.SERVICE,
            object=encode_object(new),
            old=b"" if old is None else encode_object(old),
        )
        at = 1e9 + 60 * len(self.steps)
        self.steps.append(ObjectEvents(version=len(self.steps) + 1, at=at, actor=actor, cause="", events=(event,)))
        self.service = new

    def deploy(self, wanted: ServiceSpec) -> ServiceStep:
        step = self.plan(wanted)
        if step.verb is not PlanAction.LEAVE:
            assert step.spec is not None
            self.write("ci", step.spec)
        return step

    def plan(self, wanted: ServiceSpec) -> ServiceStep:
        (step,) = plan_services([wanted], [] if self.service is None else [self.service], prune=False)
        return step

    def change_manually(self, actor: str, change: Change) -> None:
        assert self.service is not None
        self.write(actor, change(self.service.spec))

    def manual_changes(self, wanted: ServiceSpec) -> list[tuple[str, str, str]]:
        """Return each manually changed field, its author, and what the deployment does with it."""
        found = detect_manual_changes(self.plan(wanted), self.steps, {})
        return [(each.change.field if each.change else "?", each.by, each.becomes) for each in found]


def scaled(number: int) -> Change:
    return lambda spec: replace(spec, mode=Replicated(replicas=number))


def with_image(image: str) -> Change:
    def change(spec: ServiceSpec) -> ServiceSpec:
        return replace(spec, task=replace(spec.task, container=replace(spec.task.container, image=image)))

    return change


def test_drift_report_lists_each_changed_field_with_its_author_and_effect_of_deploy() -> None:
    history = ServiceHistory()
    history.deploy(read())
    history.change_manually("ana", scaled(5))
    history.change_manually("ben", scaled(7))
    history.change_manually("ana", with_image("x:2"))
    assert history.manual_changes(read()) == [("mode.replicas", "ben", UNDONE), ("task.container.image", "ana", UNDONE)]
    assert history.manual_changes(read("x:3")) == [
        ("mode.replicas", "ben", UNDONE),
        ("task.container.image", "ana", REPLACED),
    ]
    assert history.manual_changes(read("x:2")) == [
        ("mode.replicas", "ben", UNDONE),
        ("task.container.image", "ana", STAYS),
    ]


def test_drift_reverted_by_deployment_is_not_reported() -> None:
    history = ServiceHistory()
    history.deploy(read())
    history.change_manually("ana", scaled(5))
    history.deploy(read())
    assert history.service is not None
    assert get_stored_fingerprint(history.service.spec) == compute_fingerprint(history.service.spec)
    history.change_manually("ben", with_image("x:2"))
    assert history.manual_changes(read()) == [("task.container.image", "ben", UNDONE)]


def test_drift_report_shows_manual_rollback_as_one_image_change() -> None:
    one, two = (f"127.0.0.1:4250/shop:{number}.0123456789ab@sha256:{number * 64}" for number in "12")
    history = ServiceHistory()
    for image in (one, two):
        spec = read()
        history.deploy(replace(spec, task=replace(with_image(image)(spec).task, driver="process")))
    history.change_manually("ana", with_image(one))
    wanted = read()
    step = history.plan(replace(wanted, task=replace(with_image(two)(wanted).task, driver="process")))
    lines = format_plan(
        DeploymentPlan(stack="s", steps=(step,), by_hand=tuple(detect_manual_changes(step, history.steps, {})))
    )
    assert lines[:2] == ["~ update service s_web", "    task.container.image: shop:1 → shop:2"]
    (line_with_change,) = (line for line in lines if line.startswith("!"))
    assert "changed by ana" in line_with_change
    assert line_with_change.endswith("task.container.image: shop:2 → shop:1; this will be undone")


def test_fields_outside_stack_file_are_not_drift() -> None:
    history = ServiceHistory()
    history.deploy(read())
    assert history.service is not None
    spec = history.service.spec
    use = SecretReference(secret_id="old", secret_name="key", target=None)  # type: ignore[arg-type]
    with_secret = replace(spec, task=replace(spec.task, container=replace(spec.task.container, secrets=(use,))))
    container = with_secret.task.container
    rotated = replace(
        with_secret,
        task=replace(
            with_secret.task,
            force_update=3,
            container=replace(container, registry_auth="x", secrets=(replace(use, secret_id="new"),)),  # type: ignore[arg-type]
        ),
    )
    assert compute_fingerprint(rotated) == compute_fingerprint(with_secret) != compute_fingerprint(spec)


def test_no_drift_is_reported_when_service_was_not_changed_manually() -> None:
    history = ServiceHistory()
    step = history.deploy(read())
    assert step.spec is not None
    assert not any("swarmbus.deployed" in each.field for each in history.plan(read("x:2")).differences)
    assert history.plan(read()).verb is PlanAction.LEAVE
    assert history.manual_changes(read("x:2")) == []


def test_drift_is_reported_when_history_is_incomplete() -> None:
    history = ServiceHistory()
    history.deploy(read())
    history.change_manually("ana", scaled(5))
    del history.steps[:]
    assert history.manual_changes(read()) == [("?", "", "")]
    (line,) = manual_change_lines(DeploymentPlan(stack="s", by_hand=(ManualChange(service="s_web"),)))
    assert line == "! s_web was changed since its last deployment, but the history does not show who changed it"
