"""Applies single-value flags to a spec."""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from swarmbus.kit.model import parsing
from swarmbus.kit.model.specs import (
    HealthCheck,
    Privileges,
    ResourceRequirements,
    ServiceSpec,
)
from swarmbus.kit.model.states import EndpointMode
from swarmbus.kit.model.syntax.scaling_syntax import (
    parse_canary_steps,
)
from swarmbus.kit.runtime.text_files import read_text
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.flags.lists import build_container_list_fields
from swarmbus.spec.flags.table_settings import apply_flags_to_section
from swarmbus.spec.security import apply_security_option
from swarmbus.spec.settings import CONTAINER, HEALTH, PLACEMENT, RESOURCES, RESTART, SWAPPING, UPDATE
from swarmbus.spec.value_types import YES_NO


def apply_scalar_flags(reading: ErrorCollector, spec: ServiceSpec, flags: argparse.Namespace) -> ServiceSpec:
    """Return the spec with the single-value flags applied."""
    task = spec.task
    mode = reading.parse_or_default(
        parsing.make_enum_parser(EndpointMode), flags.endpoint_mode, "--endpoint-mode", spec.endpoint.mode
    )
    canary = reading.parse_or_default(parse_canary_steps, flags.update_canary, "--update-canary", spec.update.canary)
    return replace(
        spec,
        task=replace(
            task,
            container=apply_flags_to_section(
                CONTAINER,
                reading,
                task.container,
                flags,
                image=task.container.image,  # Keep the image, which was already parsed from the positional arguments.
                privileges=_apply_security_flags(reading, task.container.privileges, flags),
                health_check=_apply_health_check_flags(reading, task.container.health_check, flags),
                **build_container_list_fields(reading, task.container, flags),
            ),
            resources=_apply_resource_flags(reading, task.resources, flags),
            restart=apply_flags_to_section(RESTART, reading, task.restart, flags, "restart-"),
            placement=apply_flags_to_section(PLACEMENT, reading, task.placement, flags),
        ),
        update=apply_flags_to_section(UPDATE, reading, spec.update, flags, "update-", canary=canary),
        rollback=apply_flags_to_section(UPDATE, reading, spec.rollback, flags, "rollback-"),
        endpoint=replace(spec.endpoint, mode=mode),
        rebalance=reading.parse_or_default(YES_NO.parse, flags.rebalance, "--rebalance", spec.rebalance),
    )


def _apply_security_flags(reading: ErrorCollector, privileges: Privileges, flags: argparse.Namespace) -> Privileges:
    for option in flags.security_opt:
        privileges = reading.parse_or_default(
            partial(apply_security_option, privileges, read=_read_file_text), option, "--security-opt", privileges
        )
    given = reading.parse_or_default(
        YES_NO.parse, flags.no_new_privileges, "--no-new-privileges", privileges.no_new_privileges
    )
    return replace(privileges, no_new_privileges=given)


def _read_file_text(name: str) -> str:
    return read_text(Path(name))


def _apply_health_check_flags(
    reading: ErrorCollector, health: HealthCheck | None, flags: argparse.Namespace
) -> HealthCheck | None:
    given = [name for name in vars(flags) if name.startswith("health_") and getattr(flags, name) is not None]
    if flags.no_healthcheck:
        if given:
            reading.add_error("--no-healthcheck", "can't be combined with other --health flags")
        return HealthCheck(test=("NONE",))
    if not given:
        return health
    old = health or HealthCheck()
    kinds = {"CMD-SHELL": flags.health_cmd, "TCP": flags.health_tcp, "HTTP": flags.health_http}
    tests = [(kind, target) for kind, target in kinds.items() if target is not None]
    if len(tests) > 1:
        reading.add_error("--health-cmd, --health-tcp, --health-http", "are mutually exclusive")
    return apply_flags_to_section(HEALTH, reading, old, flags, "health-", test=tests[0] if tests else old.test)


def _apply_resource_flags(
    reading: ErrorCollector, old: ResourceRequirements, flags: argparse.Namespace
) -> ResourceRequirements:
    return replace(
        apply_flags_to_section(SWAPPING, reading, old, flags),
        limits=apply_flags_to_section(RESOURCES, reading, old.limits, flags, "limit-"),
        reservations=apply_flags_to_section(RESOURCES, reading, old.reservations, flags, "reserve-"),
    )
