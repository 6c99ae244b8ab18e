"""Applies repeatable flags to a spec by adding, replacing, or removing items."""

from __future__ import annotations

import argparse
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

from msgspec.structs import replace

from swarmbus.kit.model import parsing
from swarmbus.kit.model.networking.ingress import effective_port, get_certificate_hostnames, to_stored_label_key
from swarmbus.kit.model.specs import (
    ContainerSpec,
    GenericResource,
    PortConfig,
    ServiceSpec,
    SpreadPreference,
    TaskSpec,
)
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.flags.log_driver import changed_log_driver
from swarmbus.spec.flags.table_settings import add_and_remove_items
from swarmbus.spec.text_files import read_user_file


def check_port_removals(reading: ErrorCollector, ports: Sequence[PortConfig], flags: argparse.Namespace) -> None:
    """Reject a removal that matches only a published port, because that port would stay open."""
    targets = {(port.target_port, port.protocol) for port in ports}
    for removed in ErrorCollector().parse_each(parsing.port, flags.publish_rm, "--publish-rm"):
        number = removed.published_port or removed.target_port
        meant = next((port for port in ports if port.published_port == number), None)
        if meant is not None and (removed.target_port, removed.protocol) not in targets:
            suffix = "" if meant.protocol is Protocol.TCP else f"/{meant.protocol}"
            hint = f"use --publish-rm {meant.target_port}{suffix}"
            reading.add_error("--publish-rm", "takes the target port, not the published port", number, hint)


def apply_list_flags(reading: ErrorCollector, spec: ServiceSpec, flags: argparse.Namespace) -> ServiceSpec:
    """Return the spec with the additions and removals from the flags applied."""
    ports = parsing.combine_listen_addresses(chain(*reading.parse_each(parsing.ports, flags.publish_add, "--publish")))
    ports = tuple(with_existing_certificate(port, spec) for port in ports)
    removed_keys = {
        (port.target_port, port.protocol) for port in reading.parse_each(parsing.port, flags.publish_rm, "--publish-rm")
    }
    # A replaced port keeps its position, because the first port determines a native process's $PORT.
    positions = {_port_identity_key(port): index for index, port in enumerate(spec.endpoint.ports)}
    replaced = {_port_identity_key(port) for port in ports}
    remaining = (
        port
        for port in spec.endpoint.ports
        if (port.target_port, port.protocol) not in removed_keys and _port_identity_key(port) not in replaced
    )
    last = len(spec.endpoint.ports)
    merged = sorted((*remaining, *dict.fromkeys(ports)), key=lambda port: positions.get(_port_identity_key(port), last))
    return replace(
        spec,
        annotations=replace(
            spec.annotations, labels=_apply_key_value_flags(reading, spec.annotations.labels, flags, "label")
        ),
        endpoint=replace(spec.endpoint, ports=tuple(merged)),
        task=_apply_task_list_flags(reading, spec.task, flags),
        metrics=_apply_key_value_flags(reading, spec.metrics, flags, "metric"),
    )


def with_existing_certificate(port: PortConfig, spec: ServiceSpec) -> PortConfig:
    """Make ``tls=auto`` use the certificate that the service has for a host. HTTPS would fail until another is issued."""
    if not port.ingress.tls_auto or port.ingress.tls_secret:
        return port
    labels = spec.annotations.labels
    added = effective_port(port, labels).ingress
    hosts = set(get_certificate_hostnames(added))
    existing = (effective_port(each, labels).ingress for each in spec.endpoint.ports)
    secrets = [x.tls_secret for x in existing if x.tls_auto and hosts.intersection(get_certificate_hostnames(x))]
    if not secrets or added.tls_secret in secrets:
        return port
    return replace(port, ingress=replace(port.ingress, tls_secret=secrets[0]))


def _port_identity_key(port: PortConfig) -> tuple[int, int, Protocol, PublishMode]:
    """Return the key that identifies a port. One target port can be published several times."""
    return port.published_port, port.target_port, port.protocol, port.publish_mode


def _apply_task_list_flags(reading: ErrorCollector, task: TaskSpec, flags: argparse.Namespace) -> TaskSpec:
    placement = task.placement
    reserved = task.resources.reservations
    return replace(
        task,
        placement=replace(
            placement,
            preferences=add_and_remove_items(
                placement.preferences,
                reading.parse_each(_parse_placement_preference, flags.placement_pref_add, "--placement-pref"),
                reading.parse_each(_parse_placement_preference, flags.placement_pref_rm, "--placement-pref-rm"),
            ),
        ),
        resources=replace(
            task.resources,
            reservations=replace(
                reserved,
                generic=_add_and_remove_by_key(
                    reserved.generic,
                    reading.parse_each(_parse_generic_resource, flags.generic_resource_add, "--generic-resource"),
                    flags.generic_resource_rm,
                    lambda resource: resource.kind,
                ),
            ),
        ),
        driver_options=_apply_key_value_flags(reading, task.driver_options, flags, "driver_opt"),
        log_driver=changed_log_driver(reading, task.log_driver, flags),
    )


def build_container_list_fields(
    reading: ErrorCollector, container: ContainerSpec, flags: argparse.Namespace
) -> dict[str, Any]:
    """Return the container's structured list fields, keyed by field name."""
    added, dropped = _apply_capability_flags(container, flags)
    mounts = reading.parse_each(parsing.mount, flags.mount_add, "--mount")
    for target, number in Counter(
        mount.target for index, mount in enumerate(mounts) if mount not in mounts[:index]
    ).items():
        if number > 1:
            reading.add_error("--mount", "has a duplicate target", target, "remove one of the mounts")
    return {
        "env": _apply_env_flags(reading, container.env, flags),
        "mounts": _add_and_remove_by_key(
            container.mounts,
            mounts,
            flags.mount_rm,
            lambda mount: mount.target,
        ),
        "ulimits": _add_and_remove_by_key(
            container.ulimits,
            reading.parse_each(parsing.ulimit, flags.ulimit_add, "--ulimit"),
            flags.ulimit_rm,
            lambda ulimit: ulimit.name,
        ),
        "capability_add": added,
        "capability_drop": dropped,
    }


# -- Adding and removing items


def _add_and_remove_by_key[ItemT](
    old: tuple[ItemT, ...], added: Iterable[ItemT], removed: Iterable[str], key: Callable[[ItemT], str]
) -> tuple[ItemT, ...]:
    remaining = {key(item): item for item in old}
    for name in removed:
        remaining.pop(name, None)
    remaining.update({key(item): item for item in added})
    return tuple(remaining.values())


def _apply_key_value_flags(
    reading: ErrorCollector, old: Mapping[str, str], flags: argparse.Namespace, name: str
) -> dict[str, str]:
    added = reading.parse_each(parsing.pair, getattr(flags, f"{name}_add"), f"--{name.replace('_', '-')}")
    removed_keys = set(getattr(flags, f"{name}_rm"))
    if name == "label":
        added, removed_keys = (
            tuple((to_stored_label_key(key), value) for key, value in added),
            set(map(to_stored_label_key, removed_keys)),
        )
    return {key: value for key, value in {**old, **dict(added)}.items() if key not in removed_keys}


def _apply_capability_flags(
    container: ContainerSpec, flags: argparse.Namespace
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the added and dropped capabilities. Each flag removes the capability from the opposite list."""
    add, drop = (
        list(map(_normalize_capability_name, flags.cap_add)),
        list(map(_normalize_capability_name, flags.cap_drop)),
    )
    return (
        add_and_remove_items(container.capability_add, add, drop),
        add_and_remove_items(container.capability_drop, drop, [name for name in add if name not in drop]),
    )


def _normalize_capability_name(name: str) -> str:
    upper = name.upper()
    return upper if upper == "ALL" or upper.startswith("CAP_") else f"CAP_{upper}"


# -- Environment variables


def _apply_env_flags(reading: ErrorCollector, env: Iterable[str], flags: argparse.Namespace) -> tuple[str, ...]:
    """Replace variables by name, preserving their order.

    A name without a value is read from the caller's environment. Other entries are unchanged, even if a later entry
    overrides them, as a variable of ``swarmctl env`` does.
    """
    by_name: dict[str, str] = {}
    lines = [*read_env_file_lines(reading, name, "--env-file") for name in flags.env_file]
    for line in (*lines, *flags.env_add):
        name, equals, _ = line.partition("=")
        if equals or not name:
            by_name[name] = line
        elif name in os.environ:
            by_name[name] = f"{name}={os.environ[name]}"
    old = [(line.partition("=")[0], line) for line in env]
    last = {name: index for index, (name, _) in enumerate(old)}
    entries = [
        (name, by_name.pop(name, line) if last[name] == index else line) for index, (name, line) in enumerate(old)
    ]
    return tuple(line for name, line in (*entries, *by_name.items()) if name not in flags.env_rm)


def read_env_file_lines(reading: ErrorCollector, name: str, path: str) -> list[str]:
    """Return the lines of a file of environment variables, without comments."""
    lines = []
    for number, line in enumerate(
        map(str.strip, reading.parse_or_default(read_user_file, name, path, "").splitlines()), 1
    ):
        if line and not line.startswith("#"):
            lines.append(line)
            if not re.match(r"[^=\s]+(=|$)", line):
                reading.add_error(
                    f"{name}:{number}", "must have the form NAME=value", hint="remove export and the spaces around ="
                )
    return lines


# -- Value parsers


def _parse_placement_preference(value: str, path: str) -> SpreadPreference:
    kind, descriptor = parsing.pair(value, path)
    if kind != "spread" or not descriptor:
        parsing.reject_value(path, "is not a valid placement preference", value, "for example, spread=node.labels.zone")
    return SpreadPreference(descriptor=descriptor)


def _parse_generic_resource(value: str, path: str) -> GenericResource:
    kind, number = parsing.pair(value, path)
    return GenericResource(kind=kind, count=parsing.parse_int(number, path, least=1))
