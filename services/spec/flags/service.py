"""Builds a spec from the flags of ``service create`` or ``service update``.

Creating a service applies the flags to an empty spec. All errors, both in the flags and in the resulting spec, are
found before any request is sent.
"""

from __future__ import annotations

import argparse

from msgspec.structs import replace

from swarmbus.client.random_name import ENTROPY_BYTES, random_name
from swarmbus.kit.model import parsing
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    Global,
    GlobalJob,
    PortConfig,
    Replicated,
    ReplicatedJob,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.syntax.scaling_syntax import (
    is_replica_range,
)
from swarmbus.kit.model.validation.validate import validate_service_spec
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.flags.lists import apply_list_flags, check_port_removals
from swarmbus.spec.flags.scalars import apply_scalar_flags
from swarmbus.spec.flags.scaling import apply_autoscale_flags
from swarmbus.spec.flags.swarm import ObjectIdsByName, apply_cluster_reference_flags
from swarmbus.spec.registry import add_registry_auth

NO_KNOWN_IDS = ObjectIdsByName()
MODES: dict[str, type[ServiceMode]] = {
    "replicated": Replicated,
    "global": Global,
    "replicated-job": ReplicatedJob,
    "global-job": GlobalJob,
}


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
    spec: ServiceSpec,
    flags: argparse.Namespace,
    known: ObjectIdsByName = NO_KNOWN_IDS,
    allocated: tuple[PortConfig, ...] = (),
) -> ServiceSpec:
    """Return the spec with the ``service update`` flags applied. Raises InvalidArgument with all errors.

    ``allocated`` has the service's ports with the numbers that the cluster chose.
    """
    reading = ErrorCollector()
    check_port_removals(reading, (*spec.endpoint.ports, *allocated), flags)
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
    spec = replace_task(spec, container=container)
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
    return _apply_replica_flags(reading, MODES.get(mode, Replicated)(), flags)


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
