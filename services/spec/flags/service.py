"""Builds a spec from the flags of ``service create`` or ``service update``.

Creating a service applies the flags to an empty spec. All errors, both in the flags and in the resulting spec, are
found before any request is sent.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from swarmbus.client import parsing
from swarmbus.client.random_name import ENTROPY_BYTES, random_name
from swarmbus.kit.model.languages.scaling_syntax import (
    NONE,
    is_replica_range,
    parse_canary_steps,
    parse_replica_range,
    parse_target,
)
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    Global,
    GlobalJob,
    HealthCheck,
    Privileges,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import EndpointMode
from swarmbus.kit.model.validation.validate import validate_service_spec
from swarmbus.kit.model.workloads.scaling import with_autoscale, with_replica_range
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.text_files import read_text
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.flags.lists import apply_list_flags, build_container_list_fields
from swarmbus.spec.flags.swarm import ObjectIdsByName, apply_cluster_reference_flags
from swarmbus.spec.flags.table_settings import apply_flags_to_section
from swarmbus.spec.registry import add_registry_auth
from swarmbus.spec.security import apply_security_option
from swarmbus.spec.settings import CONTAINER, HEALTH, PLACEMENT, RESOURCES, RESTART, SWAPPING, UPDATE
from swarmbus.spec.value_types import YES_NO

# Applies single-value flags to a spec.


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


# Applies the autoscaling flags to a spec: ``--replicas MIN..MAX``, ``--target``, and ``--scale-down-delay``.


def apply_autoscale_flags(reading: ErrorCollector, spec: ServiceSpec, flags: argparse.Namespace) -> ServiceSpec:
    """Return the spec with the flags applied. A fixed number of replicas turns autoscaling off."""
    if flags.replicas is not None and is_replica_range(flags.replicas):
        bounds = reading.parse_or_default(parse_replica_range, flags.replicas, "--replicas", None)
        if bounds is None:
            return spec
        spec = with_replica_range(spec, *bounds)
    elif flags.replicas is not None:
        spec = replace(spec, autoscale=None)
    if spec.autoscale is None:
        for flag, value in (("--target", flags.target), ("--scale-down-delay", flags.scale_down_delay)):
            if value:
                reading.add_error(flag, "requires a range of replicas", hint="use --replicas MIN..MAX, such as 2..10")
        return spec
    targets = spec.autoscale.targets
    if flags.target:
        given = reading.parse_each(parse_target, () if flags.target == [NONE] else flags.target, "--target")
        targets = tuple({each.metric: each for each in given}.values())
        if not targets and flags.target != [NONE]:
            reading.raise_if_errors()  # Validation would add that the range has no target, which is misleading.
    delay_s = reading.parse_or_default(
        parsing.parse_duration_s, flags.scale_down_delay, "--scale-down-delay", spec.autoscale.scale_down_delay_s
    )
    return with_autoscale(spec, replace(spec.autoscale, targets=targets, scale_down_delay_s=delay_s))


NO_KNOWN_IDS = ObjectIdsByName()
MODES = ("replicated", "global", "replicated-job", "global-job")


def build_spec_from_create_flags(flags: argparse.Namespace, known: ObjectIdsByName = NO_KNOWN_IDS) -> ServiceSpec:
    """Return the spec for ``service create``. Raises InvalidArgument with all errors."""
    reading = ErrorCollector()
    empty = ServiceSpec(
        annotations=Annotations(name=flags.name or random_name(SystemIds().generate_secret("name", ENTROPY_BYTES))),
        mode=_parse_mode_flag(reading, flags),
        task=TaskSpec(driver=flags.driver or "docker"),
    )
    return _apply_service_flags(reading, empty, flags, known)


def apply_update_flags(
    spec: ServiceSpec, flags: argparse.Namespace, known: ObjectIdsByName = NO_KNOWN_IDS
) -> ServiceSpec:
    """Return the spec with the ``service update`` flags applied. Raises InvalidArgument with all errors."""
    reading = ErrorCollector()
    forced = replace(spec.task, force_update=spec.task.force_update + bool(flags.force))
    return _apply_service_flags(
        reading, replace(spec, mode=_apply_replica_flags(reading, spec.mode, flags), task=forced), flags, known
    )


def _apply_service_flags(
    reading: ErrorCollector, base: ServiceSpec, flags: argparse.Namespace, known: ObjectIdsByName
) -> ServiceSpec:
    spec = apply_autoscale_flags(reading, apply_flags_unchecked(reading, base, flags, known), flags)
    if flags.with_registry_auth:
        spec = add_registry_auth(spec)
    reading.raise_if_errors(validate_service_spec(spec, base))
    return spec


def apply_flags_unchecked(
    reading: ErrorCollector, spec: ServiceSpec, flags: argparse.Namespace, known: ObjectIdsByName
) -> ServiceSpec:
    """Return the spec with the flags that create and update share, without validating the result."""
    container = _with_image_and_command(reading, spec.task.container, spec.task.driver, flags)
    spec = replace(spec, task=replace(spec.task, container=container))
    spec = apply_scalar_flags(reading, apply_list_flags(reading, spec, flags), flags)
    return apply_cluster_reference_flags(reading, spec, flags, known)


def _with_image_and_command(
    reading: ErrorCollector, container: ContainerSpec, driver: str, flags: argparse.Namespace
) -> ContainerSpec:
    """Read the image and command from the positional arguments: IMAGE [COMMAND…] or -- COMMAND….

    A container driver passes the command as arguments to the image's entrypoint. The process driver runs the command
    itself.
    """
    positionals = list(flags.words)
    image = flags.image
    if driver == "process":
        if image or positionals:
            reading.add_error(
                "IMAGE",
                "the process driver doesn't run images",
                image or positionals[0],
                "put the command after --: … --driver process -- COMMAND ARGUMENTS",
            )
        return container if flags.dashed is None else replace(container, command=tuple(flags.dashed), args=())
    if image is None and positionals:
        image = positionals.pop(0)
    command = (*positionals, *(flags.dashed or ()))
    if image is not None:
        container = replace(container, image=image)
    return replace(container, args=command) if command else container


def _parse_mode_flag(reading: ErrorCollector, flags: argparse.Namespace) -> ServiceMode:
    mode = flags.mode or "replicated"
    if mode not in MODES:
        reading.add_error("--mode", "is not a valid value", mode, "use " + ", ".join(MODES))
    match mode:
        case "global":
            empty: ServiceMode = Global()
        case "replicated-job":
            empty = ReplicatedJob()
        case "global-job":
            empty = GlobalJob()
        case _:
            empty = Replicated()
    return _apply_replica_flags(reading, empty, flags)


def _apply_replica_flags(reading: ErrorCollector, mode: ServiceMode, flags: argparse.Namespace) -> ServiceMode:
    if flags.max_concurrent is not None and not isinstance(mode, ReplicatedJob):
        reading.add_error("--max-concurrent", "applies only to replicated-job services", flags.max_concurrent)
    if flags.replicas is not None and is_replica_range(flags.replicas):
        return mode
    match mode:
        case Replicated():
            return Replicated(
                replicas=reading.parse_or_default(parsing.parse_int, flags.replicas, "--replicas", mode.replicas)
            )
        case ReplicatedJob():
            total = reading.parse_or_default(parsing.parse_int, flags.replicas, "--replicas", mode.total_completions)
            max_concurrent = mode.max_concurrent if flags.replicas is None else total
            return replace(
                mode,
                max_concurrent=reading.parse_or_default(
                    parsing.parse_int, flags.max_concurrent, "--max-concurrent", max_concurrent
                ),
                total_completions=total,
            )
        case _:
            if flags.replicas is not None:
                reading.add_error("--replicas", "can't be used with a global service", flags.replicas)
            return mode
