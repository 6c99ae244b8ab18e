"""Applies the flags for secrets, configs, networks, dependencies, schedules, and backoff to a spec.

Users specify secrets, configs, and networks by name, but specs refer to them by ID. ``fetch_known_ids`` fetches the IDs
before the spec is built.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.model import parsing, specs
from swarmbus.kit.model.ids import ConfigId, NetworkId, SecretId
from swarmbus.kit.model.networking.network_rules import ENGINE_BUILTIN_NETWORKS
from swarmbus.kit.model.states import DependencyCondition, Overlap
from swarmbus.spec.error_collector import ErrorCollector

SCHEDULE_FLAGS = ("schedule", "schedule_time_zone", "schedule_overlap", "schedule_missed_window", "schedule_keep")


class ObjectIdsByName(Struct, frozen=True):
    """IDs of the secrets, configs, and networks that the flags refer to, keyed by name."""

    secrets: Mapping[str, str] = field(default_factory=dict)
    configs: Mapping[str, str] = field(default_factory=dict)
    networks: Mapping[str, str] = field(default_factory=dict)


async def fetch_known_ids(client: Client, flags: argparse.Namespace) -> ObjectIdsByName:
    """Fetch the IDs for the names in the flags. Unknown names are reported later, when the spec is built."""
    secrets = await client.secrets.list() if flags.secret_add else ()
    configs = await client.configs.list(bare=True) if flags.config_add else ()
    networks = await client.networks.list() if flags.network_add or flags.network_rm else ()
    return ObjectIdsByName(
        networks={each.name: each.id for each in networks},
        secrets={each.name: each.id for each in secrets if each.superseded_by is None},
        configs={each.name: each.id for each in configs if each.superseded_by is None},
    )


def apply_cluster_reference_flags(
    reading: ErrorCollector, spec: specs.ServiceSpec, flags: argparse.Namespace, known: ObjectIdsByName
) -> specs.ServiceSpec:
    container = _apply_secret_and_config_flags(reading, spec.task.container, flags, known)
    return replace(
        spec,
        task=replace(
            spec.task,
            container=container,
            networks=apply_network_flags(reading, spec.task, flags, known.networks),
        ),
        mode=_apply_schedule_flags(reading, spec.mode, flags),
        depends_on=_apply_dependency_flags(reading, spec.depends_on, flags),
    )


def _apply_dependency_flags(
    reading: ErrorCollector, old: tuple[specs.Dependency, ...], flags: argparse.Namespace
) -> tuple[specs.Dependency, ...]:
    by_key = {each.service: each for each in old if each.service not in flags.depends_on_rm}
    by_key.update(
        {each.service: each for each in reading.parse_each(_parse_dependency, flags.depends_on_add, "--depends-on")}
    )
    return tuple(by_key.values())


def _parse_dependency(value: str, path: str) -> specs.Dependency:
    service, _, condition = value.partition(":")
    if not condition:
        return specs.Dependency(service=service)
    return specs.Dependency(service=service, condition=parsing.parse_enum(DependencyCondition, condition, path))


def _apply_schedule_flags(
    reading: ErrorCollector, mode: specs.ServiceMode, flags: argparse.Namespace
) -> specs.ServiceMode:
    given = [name for name in SCHEDULE_FLAGS if getattr(flags, name) is not None]
    if not given:
        return mode
    if not isinstance(mode, specs.ReplicatedJob | specs.GlobalJob):
        reading.add_error("--schedule", "applies only to replicated-job and global-job services")
        return mode
    if flags.schedule == "":
        return replace(mode, schedule=None)
    old = mode.schedule or specs.CronSchedule(cron=flags.schedule or "")
    schedule = replace(
        old,
        cron=old.cron if flags.schedule is None else flags.schedule,
        time_zone=old.time_zone if flags.schedule_time_zone is None else flags.schedule_time_zone,
        overlap=reading.parse_or_default(
            parsing.make_enum_parser(Overlap), flags.schedule_overlap, "--schedule-overlap", old.overlap
        ),
        missed_window_s=reading.parse_or_default(
            parsing.parse_duration_s, flags.schedule_missed_window, "--schedule-missed-window", old.missed_window_s
        ),
        keep_last=reading.parse_or_default(parsing.parse_int, flags.schedule_keep, "--schedule-keep", old.keep_last),
    )
    return replace(mode, schedule=schedule)


def _apply_secret_and_config_flags(
    reading: ErrorCollector, container: specs.ContainerSpec, flags: argparse.Namespace, known: ObjectIdsByName
) -> specs.ContainerSpec:
    secrets = [each for each in container.secrets if each.secret_name not in flags.secret_rm]
    for name, target in reading.parse_each(_parse_file_reference, flags.secret_add, "--secret"):
        found = _resolve_object_id(reading, known.secrets, name, "--secret")
        secrets = [each for each in secrets if (each.secret_name, each.target.name) != (name, target.name)]
        secrets.append(specs.SecretReference(secret_id=SecretId(found), secret_name=name, target=target))
    configs = [each for each in container.configs if each.config_name not in flags.config_rm]
    for name, target in reading.parse_each(_parse_file_reference, flags.config_add, "--config"):
        found = _resolve_object_id(reading, known.configs, name, "--config")
        configs = [
            each for each in configs if (each.config_name, each.target and each.target.name) != (name, target.name)
        ]
        configs.append(specs.ConfigReference(config_id=ConfigId(found), config_name=name, target=target))
    return replace(container, secrets=tuple(secrets), configs=tuple(configs))


def _resolve_object_id(reading: ErrorCollector, ids: Mapping[str, str], name: str, path: str) -> str:
    if name not in ids:
        reading.add_error(path, f"no such {path.removeprefix('--')}", name)
    return ids.get(name, "unknown")


def _parse_file_reference(value: str, path: str) -> tuple[str, specs.FileTarget]:
    """Read ``NAME`` or ``source=NAME,target=FILE,uid=…,gid=…,mode=0400``."""
    if "=" not in value:
        return value, specs.FileTarget(name=value)
    fields = dict(parsing.pair(part, path) for part in value.split(","))
    source = fields.pop("source", fields.pop("src", ""))
    if not source:
        parsing.reject_value(path, "must specify a source", value, "for example, source=NAME,target=FILE")
    default_target = specs.FileTarget(name=fields.pop("target", source))
    mode = fields.pop("mode", None)
    target = replace(
        default_target,
        uid=fields.pop("uid", default_target.uid),
        gid=fields.pop("gid", default_target.gid),
        mode=default_target.mode if mode is None else _parse_octal_mode(mode, path),
    )
    for unknown in fields:
        parsing.reject_value(
            path, f"has an unknown field {unknown!r}", value, "valid fields are source, target, uid, gid, and mode"
        )
    return source, target


def _parse_octal_mode(value: str, path: str) -> int:
    try:
        return int(value, 8)
    except ValueError:
        parsing.reject_value(path, "is not an octal mode", value, "for example, 0400")


def apply_network_flags(
    reading: ErrorCollector, task: specs.TaskSpec, flags: argparse.Namespace, ids: Mapping[str, str]
) -> tuple[specs.NetworkAttachmentConfig, ...]:
    """Return a task's networks with the additions and removals applied. ``ids`` maps network names to IDs."""
    by_key = {each.target: each for each in task.networks}
    for name in flags.network_rm:
        by_key.pop(NetworkId(ids.get(name, name)), None)
    for name, attachment in reading.parse_each(_parse_network_attachment, flags.network_add, "--network"):
        target = NetworkId(ids.get(name, name))
        if name in ENGINE_BUILTIN_NETWORKS:
            hint = f"use --driver-opt network={name}"
            reading.add_error("--network", "is a built-in engine network, not a cluster network", name, hint)
        elif target not in ids.values():
            reading.add_error("--network", "no such network", name, "see `swarmctl network ls`")
        else:
            by_key[target] = replace(attachment, target=target)
    return tuple(by_key.values())


def _parse_network_attachment(value: str, path: str) -> tuple[str, specs.NetworkAttachmentConfig]:
    """Read ``NAME`` or ``name=NAME,alias=OTHER,driver-opt=KEY=VALUE``."""
    if "=" not in value:
        return value, specs.NetworkAttachmentConfig(target=NetworkId(value))
    name, aliases, options = "", [], {}
    for part in value.split(","):
        key, given = parsing.pair(part, path)
        match key:
            case "name":
                name = given
            case "alias":
                aliases.append(given)
            case "driver-opt":
                option, setting = parsing.pair(given, path)
                options[option] = setting
            case "ip" | "ip6" | "mac-address" | "link-local-ip":
                parsing.reject_value(path, f"{key} can't be set: the cluster allocates an address to each task", value)
            case _:
                parsing.reject_value(
                    path, f"has an unknown field {key!r}", value, "valid fields are name, alias, and driver-opt"
                )
    if not name:
        parsing.reject_value(path, "must specify a network name", value, "for example, name=NAME,alias=OTHER")
    return name, specs.NetworkAttachmentConfig(target=NetworkId(name), aliases=tuple(aliases), driver_options=options)
