"""Formats a service spec for the inspect output of services, tasks, and nodes.

Only settings that differ from their defaults are shown. Their labels come from the tables in ``spec/settings.py``.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Any

from swarmbus.cli.formatting.json_view import to_json_value
from swarmbus.kit.model import specs
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.syntax.flatten import flatten_json
from swarmbus.kit.model.syntax.scaling_syntax import format_canary_steps
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.driver_fields import get_non_default_fields
from swarmbus.kit.model.workloads.spec_equivalence import with_default_timings
from swarmbus.spec.settings import (
    CONTAINER,
    HEALTH,
    PLACEMENT,
    RESOURCES,
    RESTART,
    SWAPPING,
    UPDATE,
    PartT,
    SettingDefinition,
    SpecSectionSettings,
)
from swarmbus.spec.value_types import ValueShape


def format_task_template_fields(task: specs.TaskSpec) -> list[tuple[str, object]]:
    return [
        ("Driver", task.driver),
        ("Runs", _format_container_fields(task.container)),
        ("Limits", format_resource_fields(task.resources.limits)),
        ("Reservations", format_resource_fields(task.resources.reservations)),
        *format_section_settings(SWAPPING, task.resources),
        ("Placement", _format_placement_fields(task.placement)),
        ("Restart", _format_restart_policy(task.restart)),
        ("Forced updates", task.force_update or ""),
    ]


def _format_container_fields(container: specs.ContainerSpec) -> list[tuple[str, object]]:
    health = None if container.health_check is None else with_default_timings(container.health_check)
    return format_section_settings(
        CONTAINER,
        container,
        mounts=tuple(map(_format_mount, container.mounts)),
        secrets=tuple(_format_file_target(each.secret_name, each.target) for each in container.secrets),
        configs=tuple(_format_file_target(each.config_name, each.target) for each in container.configs),
        health_check=[] if health is None else format_section_settings(HEALTH, health, test=shlex.join(health.test)),
        privileges=tuple(
            f"{name.replace('_', ' ')}: {_format_compact(to_json_value(getattr(container.privileges, name)))}"
            for name in sorted(get_non_default_fields(container.privileges))
        ),
        ulimits=tuple(f"{each.name}={each.soft}:{each.hard}" for each in container.ulimits),
        registry_auth="",
    )


def _format_mount(mount: specs.Mount) -> str:
    return (
        f"{mount.type} {mount.source or '-'} at {mount.target}{_format_extra_fields(mount, 'type', 'source', 'target')}"
    )


def _format_file_target(name: str, target: specs.FileTarget | None) -> str:
    return f"{name} at -" if target is None else f"{name} at {target.name}{_format_extra_fields(target, 'name')}"


def _format_extra_fields(struct: Value, *excluded: str) -> str:
    """Format a struct's fields that are set, other than the ``excluded`` ones, as a list in parentheses."""
    others = (
        name.replace("_", "-") if value is True else f"{name.replace('_', '-')} {_format_compact(to_json_value(value))}"
        for name in sorted(get_non_default_fields(struct) - set(excluded))
        for value in (
            f"{struct.mode:o}" if name == "mode" and isinstance(struct, specs.FileTarget) else getattr(struct, name),
        )
    )
    text = ", ".join(others)
    return f" ({text})" if text else ""


def format_resource_fields(resources: specs.Resources) -> list[tuple[str, object]]:
    generic = tuple(f"{item.kind}={','.join(item.names) or item.count}" for item in resources.generic)
    return format_section_settings(RESOURCES, resources, generic=generic)


def _format_placement_fields(placement: specs.Placement) -> list[tuple[str, object]]:
    return format_section_settings(
        PLACEMENT,
        placement,
        preferences=tuple(preference.descriptor for preference in placement.preferences),
        platforms=tuple(f"{each.os}/{each.architecture}" for each in placement.platforms),
    )


def _format_restart_policy(restart: specs.RestartPolicy) -> list[tuple[str, object]]:
    return (
        [("Condition", "none")]
        if restart.condition is RestartCondition.NONE
        else format_section_settings(RESTART, restart)
    )


def format_update_config(update: specs.UpdateConfig) -> list[tuple[str, object]]:
    canary = format_canary_steps(update.canary, ", ")
    return format_section_settings(UPDATE, update, parallelism=update.parallelism or "all at once", canary=canary)


_DEDICATED_SETTINGS = (
    "annotations", "mode.type", "mode.replicas", "mode.total_completions", "endpoint.mode", "endpoint.ports",
    "update", "rollback", "autoscale", "metrics", "spelled_out", "task.driver", "task.networks", "task.force_update",
    "task.container", "task.restart", "task.resources", "task.placement",
)  # fmt: skip  # several items per line
"""Spec paths that have their own line in the inspect output, with their nested fields.

The rest go in "Other settings".
"""
_DEDICATED_PORT_SETTINGS = {"published_port", "publish_mode"}
_EMPTY_VALUES: tuple[object, ...] = (None, "", [], {})


def format_remaining_settings(spec: specs.ServiceSpec) -> Iterator[str]:
    """Yield a line for each of the service's non-default settings that the inspect output doesn't show elsewhere."""
    defaults = dict(
        flatten_json(to_json_value(specs.ServiceSpec(annotations=spec.annotations, mode=type(spec.mode)())))
    )
    for path, value in flatten_json(to_json_value(spec)):
        has_own_line = any(path == each or path.startswith(f"{each}.") for each in _DEDICATED_SETTINGS)
        if value != defaults.get(path, _EMPTY_VALUES) and value not in _EMPTY_VALUES and not has_own_line:
            yield f"{path.removeprefix('task.')}: {_format_compact(value)}"
    for port in spec.endpoint.ports:
        http = port.ingress.http
        plain = specs.IngressConfig(http=None if http is None else specs.HttpConfig())
        default = specs.PortConfig(target_port=port.target_port, protocol=port.protocol, ingress=plain)
        common = dict(flatten_json(to_json_value(default)))
        own = [
            f"{path.removeprefix('ingress.')}={_format_compact(value)}"
            for path, value in flatten_json(to_json_value(port))
            if value != common.get(path, _EMPTY_VALUES)
            and value not in _EMPTY_VALUES
            and path not in _DEDICATED_PORT_SETTINGS
        ]
        if http == specs.HttpConfig():
            own.append("http")
        if own:
            yield f"port {port.target_port}/{port.protocol}: {' '.join(own)}"


def _format_compact(value: object) -> str:
    if isinstance(value, list):
        return "; ".join(map(_format_compact, value))
    if isinstance(value, dict):
        return " ".join(
            f"{name}={_format_compact(each)}" for name, each in flatten_json(value) if each not in (*_EMPTY_VALUES, 0)
        )
    return str(value).lower() if isinstance(value, bool) else str(value)


def format_section_settings(table: SpecSectionSettings[PartT], part: PartT, **own: object) -> list[tuple[str, object]]:
    """Return (label, value) pairs. ``own`` has values that the caller formatted. Empty settings are omitted."""
    return [
        (each.page, own[each.field] if each.field in own else _format_value(each, value))
        for each in table.settings
        if (value := getattr(part, each.field)) or value != getattr(table.defaults, each.field)
    ]


def _format_value(setting: SettingDefinition, value: Any) -> object:
    match setting.kind.shape:
        case ValueShape.LIST:
            return tuple(value)
        case ValueShape.MAP:
            return tuple(setting.kind.show(pair) for pair in sorted(value.items()))
        case _:
            return setting.kind.show(value)
