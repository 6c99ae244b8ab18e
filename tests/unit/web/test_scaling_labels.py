"""Tests how autoscaling, metric commands, and canary steps appear in Docker's API and in the dashboard's plans."""

from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.client.watch import ObjectChange
from swarmbus.dispatcher.core.permissions.reserved_labels import service_label_denial
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Meta, Service, UpdateStatus
from swarmbus.kit.model.scaling_specs import Autoscale, CanaryStatus, CanaryStep, ScaleStatus, ScaleTarget
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Annotations, Replicated, ServiceSpec
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.state.tables import Table
from swarmbus.spec.docker.from_docker import parse_service_spec
from swarmbus.spec.docker.scaling_labels import CANARY, DELAY, MAX, METRIC, MIN, PINNED, TARGET, iter_scaling_warnings
from swarmbus.spec.docker.to_docker import service_spec
from swarmbus.spec.scaling_warnings import find_scaling_warnings
from swarmbus.web.core.attachments import NetworkAddressFormatter
from swarmbus.web.core.events import build_docker_event
from swarmbus.web.core.spec_changes import describe_change_effects, diff_service_specs
from swarmbus.web.core.to_docker import is_awaiting_canary_result, service_to_json

LABELS = {
    "team": "shop",
    MIN: "2",
    MAX: "10",
    f"{TARGET}cpu": "70%",
    f"{TARGET}shop_redis.jobs": "100",
    DELAY: "30m",
    f"{METRIC}jobs": "redis-cli -a hush llen jobs",
    CANARY: "5%,50%:manual",
}


def parse(labels: dict[str, str], old: ServiceSpec | None = None, replicas: int = 3) -> ServiceSpec:
    template = {"ContainerSpec": {"Image": "shop:1"}}
    mode = {"Replicated": {"Replicas": replicas}}
    return parse_service_spec({"Name": "web", "Labels": labels, "TaskTemplate": template, "Mode": mode}, old)


def without(*names: str) -> dict[str, str]:
    return {name: value for name, value in LABELS.items() if name not in names}


def running(spec: ServiceSpec, replicas: int) -> Service:
    return Service(id=ServiceId("s"), spec=spec, scale=ScaleStatus(replicas=replicas))


def inspect(service: Service) -> dict[str, Any]:
    """Return a service as a Go client would send it back, with sorted keys."""
    return json.loads(json.dumps(service_to_json(service, NetworkAddressFormatter(())), sort_keys=True))


def test_scaling_labels_become_fields_and_are_not_stored() -> None:
    spec = parse(LABELS)
    targets = (ScaleTarget(metric="cpu", value=70, is_percent=True), ScaleTarget(metric="shop_redis.jobs", value=100))
    assert spec.autoscale == Autoscale(min_replicas=2, max_replicas=10, targets=targets, scale_down_delay_s=1800)
    assert spec.update.canary == (CanaryStep(percent=5), CanaryStep(percent=50, is_manual=True))
    assert (spec.metrics, spec.mode) == ({"jobs": "redis-cli -a hush llen jobs"}, Replicated(replicas=10))
    assert (spec.annotations.labels, service_label_denial(spec, None)) == ({"team": "shop"}, "")


@pytest.mark.parametrize("labels", [LABELS, {MIN: "0", MAX: "1", DELAY: "5m", PINNED: "false", CANARY: "none"}, {}])
def test_scaling_labels_round_trip(labels: dict[str, str]) -> None:
    assert service_spec(parse(labels))["Labels"] == labels


def test_writing_autoscaled_spec_back_changes_nothing() -> None:
    targets = (ScaleTarget(metric="rps", value=0.1), ScaleTarget(metric="memory", value=1_500_001))
    spec = parse(LABELS)
    spec = replace(
        spec,
        autoscale=Autoscale(max_replicas=10, targets=targets, scale_down_delay_s=61.23456789),
        update=replace(spec.update, canary=(CanaryStep(percent=5, duration_s=1.23456789, is_manual=True),)),
    )
    assert parse_service_spec(inspect(running(spec, 7))["Spec"], spec) == spec


def test_docker_replicas_and_events_show_current_count() -> None:
    spec = parse(LABELS)
    before, after = running(spec, 3), replace(running(spec, 7), previous_spec=parse({**LABELS, MAX: "5"}))
    shown = inspect(after)
    assert [shown[key]["Mode"]["Replicated"]["Replicas"] for key in ("Spec", "PreviousSpec")] == [7, 5]
    event = build_docker_event(ObjectChange(table=Table.SERVICE, action="update", object=after, old=before, version=1))
    assert event["Actor"]["Attributes"] == {"name": "web", "replicas.old": "3", "replicas.new": "7"}


def test_written_replicas_apply_only_when_service_is_pinned() -> None:
    old = parse(LABELS)
    ignored, pinned = parse(LABELS, old, 5), parse({**LABELS, PINNED: "true"}, old, 5)
    assert (ignored, pinned.mode) == (old, Replicated(replicas=5))

    def list_warnings(spec: ServiceSpec, written: int | None) -> list[str]:
        return list(iter_scaling_warnings(old, spec, written_replicas=written, current_replicas=7))

    assert "the replica count 5 is ignored, because web autoscales in the range 2..10" in list_warnings(ignored, 5)[0]
    assert list_warnings(ignored, 7) == list_warnings(ignored, None) == list_warnings(pinned, 5) == []
    assert parse(LABELS, pinned) == old


def test_removing_scaling_labels_removes_settings_with_warnings() -> None:
    old = parse(LABELS)
    new = parse(without(MAX, CANARY, f"{METRIC}jobs"), old, 7)
    assert new == parse({"team": "shop"}, replicas=7)
    assert len(list(iter_scaling_warnings(old, new, written_replicas=7, current_replicas=7))) == 3


def test_stored_label_with_scaling_name_stays_ordinary_until_it_changes() -> None:
    labels = {MAX: "plenty", CANARY: "5%", f"{METRIC}owner": "id", "swarmbus.autoscale.enabled": "yes"}
    old = replace(parse({}), annotations=Annotations(name="web", labels=labels))
    assert parse_service_spec(service_spec(old, defaults=False), old) == old
    assert "has labels that have no effect" in next(find_scaling_warnings([old], ()))
    changed = parse({**labels, CANARY: "10%"}, old)
    assert (changed.update.canary, changed.metrics) == ((CanaryStep(percent=10),), {})
    assert service_label_denial(parse({}, old), old) == ""
    assert "cannot set the reserved" in service_label_denial(old, None)
    assert CANARY not in changed.annotations.labels
    both = replace(parse(LABELS), annotations=old.annotations)
    assert parse_service_spec(service_spec(both, defaults=False), both) == both


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ({MIN: "2"}, f"needs the label {MAX}"),
        ({MAX: "ten"}, MAX),
        ({MAX: "1", "swarmbus.autoscale.minimum": "0"}, "is not an autoscaling label"),
        ({MAX: "1", PINNED: "maybe"}, "must be true or false"),
        ({MAX: "2", f"{TARGET}rps": "-1"}, "must be a positive number"),
        ({MAX: "1", DELAY: "soon"}, DELAY),
        ({CANARY: "5"}, "percentage"),
    ],
)
def test_invalid_scaling_label_is_rejected(labels: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        parse(labels)


def test_metric_command_is_redacted_for_anonymous_clients() -> None:
    labels = inspect(redact_for_role(UserRole.VIEWER, running(parse(LABELS), 2)))["Spec"]["Labels"]
    assert labels == {**LABELS, f"{METRIC}jobs": "(withheld)"}


def test_dashboard_plan_describes_autoscaling_and_canary() -> None:
    service = running(parse(LABELS), 7)
    smaller = parse({**LABELS, MAX: "5"}, service.spec)
    assert diff_service_specs(service.spec, smaller) == [{"field": "Max replicas", "before": "10", "after": "5"}]
    assert describe_change_effects(service, smaller)[:2] == ["Autoscales in the range 2..5.", "Stops 2 tasks."]
    restarted = replace(service.spec, task=replace(service.spec.task, force_update=1))
    canary, replacement = describe_change_effects(service, restarted)
    assert "as a canary first (5%, 50%:manual)" in canary
    assert replacement.startswith("Replaces 7 tasks")


def test_docker_cli_keeps_waiting_during_canary_and_just_after_its_rollback() -> None:
    def is_waiting(labels: dict[str, str], status: UpdateStatus, now: float) -> bool:
        service = replace(running(parse(labels), 2), meta=Meta(updated_at=100.0), update_status=status)
        return is_awaiting_canary_result(service, now)

    rolled_back = UpdateStatus(state=UpdateState.ROLLBACK_COMPLETED)
    assert is_waiting(LABELS, UpdateStatus(state=UpdateState.UPDATING, canary=CanaryStatus()), 900.0)
    assert not is_waiting(LABELS, UpdateStatus(state=UpdateState.UPDATING), 100.0)
    assert [is_waiting(LABELS, rolled_back, now) for now in (100.5, 103.0)] == [True, False]
    assert not is_waiting({}, rolled_back, 100.5)
