"""Tests that a health check with unspecified (zero) times is equivalent to one with the defaults."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.cli.formatting.spec_views import format_task_template_fields
from swarmbus.kit.model.specs import ContainerSpec, HealthCheck, TaskSpec
from swarmbus.kit.model.workloads.spec_equivalence import are_task_specs_equivalent

WITH_DEFAULTS = HealthCheck(test=("CMD", "true"))
UNSPECIFIED = replace(WITH_DEFAULTS, interval_s=0.0, timeout_s=0.0, retries=0, start_interval_s=0.0)


def task_with_check(check: HealthCheck) -> TaskSpec:
    return TaskSpec(container=ContainerSpec(image="nginx", health_check=check))


def test_omitting_default_health_check_timings_does_not_replace_tasks() -> None:
    assert are_task_specs_equivalent(task_with_check(WITH_DEFAULTS), task_with_check(UNSPECIFIED))
    assert not are_task_specs_equivalent(
        task_with_check(WITH_DEFAULTS), task_with_check(replace(UNSPECIFIED, interval_s=1.0))
    )


def test_task_spec_comparison_treats_unset_health_check_times_as_defaults() -> None:
    assert format_task_template_fields(task_with_check(UNSPECIFIED)) == format_task_template_fields(
        task_with_check(WITH_DEFAULTS)
    )
