"""Gives the dashboard's service form its values, in swarmctl's syntax, and applies the form's changes to a spec.

A new service is a change to an empty spec. See ``form_changes.py`` for the invariant.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import ConfigId, NetworkId, SecretId, ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.scaling_specs import Autoscale, ScaleTarget
from swarmbus.kit.model.spec_edits import replace_container, replace_task
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.syntax import scaling_syntax
from swarmbus.kit.model.syntax.value_parsing import parse_duration_s, parse_int, reject_value
from swarmbus.kit.model.workloads.scaling import REQUESTS, with_autoscale, with_fixed_replicas
from swarmbus.spec.flags.swarm import ObjectIdsByName
from swarmbus.spec.value_types import BYTES, COMMAND, CPUS, NUMBER, SECONDS, TEXT, SettingValueType
from swarmbus.web.core.form_changes import Cells, Changes, Values, apply_row_changes, check_field_names, edit_cell
from swarmbus.web.core.port_form import apply_port_changes, read_port_values
from swarmbus.web.core.spec_changes import format_exactly
from swarmbus.web.core.to_docker import get_current_replicas

_EMPTY: Final = Service(id=ServiceId(""), spec=specs.ServiceSpec(annotations=specs.Annotations()))
_NEW_VALUES: Final = {"what": "image", "name": "", "stack": "", "life": "always", "network": "", "reach": "inside"}
_UNSET_CHECK: Final = specs.HealthCheck(interval_s=0.0, timeout_s=0.0, retries=0, start_interval_s=0.0)
"""A check that inherits everything from the image."""
_PLAIN_FIELDS: Final[Mapping[str, tuple[str, SettingValueType]]] = {
    "image": ("container.image", TEXT),
    "Entry point": ("container.command", COMMAND),
    "Arguments": ("container.args", COMMAND),
    "CPU limit": ("resources.limits.nano_cpus", CPUS),
    "Memory limit": ("resources.limits.memory_bytes", BYTES),
    "CPU reservation": ("resources.reservations.nano_cpus", CPUS),
    "Memory reservation": ("resources.reservations.memory_bytes", BYTES),
    "Interval": ("container.health_check.interval_s", SECONDS),
    "Timeout": ("container.health_check.timeout_s", SECONDS),
    "Retries": ("container.health_check.retries", NUMBER),
    "Start period": ("container.health_check.start_period_s", SECONDS),
    "Maximum per node": ("placement.max_replicas", NUMBER),
}
"""The fields that each set one value of the task template. Empty text unsets the value."""
_CHECK_FIELDS: Final = {"HTTP": "checkPath", "TCP": "checkPort", "CMD": "checkCommand", "CMD-SHELL": "checkCommand"}
_SHELL_SYNTAX: Final = re.compile(r"[$|&;<>*?`()]")
_LITERAL_TEXT: Final = re.compile(r"\{\{.*?\}\}|\\.|'[^']*'", re.DOTALL)
_HTTP_TARGET: Final = re.compile(r"(http://(localhost|127\.0\.0\.1)?)?(:[\w.-]+)?(/\S*)?")


def read_form_values(service: Service | None) -> Values:
    """Return the values of the form for a service, or for a new one."""
    spec = (service or _EMPTY).spec
    task = _with_health_check(spec).task
    container, autoscale, schedule = task.container, _get_autoscale(service or _EMPTY), _get_schedule(spec)
    plain = ((name, attrgetter(path)(task), kind) for name, (path, kind) in _PLAIN_FIELDS.items())
    values: Values = {
        "what": "program" if task.driver == "process" else "image",
        "life": "always" if isinstance(spec.mode, specs.Replicated) else "often" if schedule else "",
        "command": _format_command(task),
        **{name: format_exactly(kind, value) if value else "" for name, value, kind in plain},
        "replicas": str(get_current_replicas(service or _EMPTY) or 0),
        "sizing": "fixed" if spec.autoscale is None else "pinned" if autoscale.is_pinned else "auto",
        "min": str(autoscale.min_replicas),
        "max": str(autoscale.max_replicas),
        "targets": [[each.metric, scaling_syntax.format_target_value(each)] for each in autoscale.targets],
        "delay": format_exactly(SECONDS, autoscale.scale_down_delay_s),
        "canary": scaling_syntax.format_canary_steps(spec.update.canary) if spec.update.canary else "",
        "often": "cron" if schedule else "day",
        "day": "0",
        "time": "03:00",
        "cron": schedule.cron if schedule else "30 2 * * mon-fri",
        "zone": schedule.time_zone if schedule else "UTC",
        **read_port_values(spec),
        **{f"secret:{each.secret_name}": "on" for each in container.secrets},
        **{f"config:{each.config_name}": "on" for each in container.configs},
        "volumes": [[each.source, each.target] for each in container.mounts if _is_named_volume(each)],
        "env": [list(line.partition("=")[::2]) for line in container.env],
        **_read_check_values((container.health_check or _UNSET_CHECK).test),
        "constraints": [[each] for each in task.placement.constraints],
        "spreads": [[each.descriptor] for each in task.placement.preferences],
    }
    return values if service else {**values, **_NEW_VALUES}


def apply_form_changes(service: Service | None, changes: Changes, known: ObjectIdsByName) -> specs.ServiceSpec:
    """Return a service's spec with a form's changes, or the spec of a new service. Raises InvalidArgument."""
    values = read_form_values(service)
    check_field_names(changes, {**{name: "" for name in changes if name.startswith(("secret:", "config:"))}, **values})
    text = {name: each.strip() for name, each in {**values, **changes}.items() if isinstance(each, str)}
    spec = _build_empty_spec(text, known) if service is None else service.spec
    spec = _apply_task_changes(spec, changes, text)
    spec = _apply_reference_changes(_apply_list_changes(spec, changes), changes, known)
    spec = apply_port_changes(spec, changes, text)
    if isinstance(spec.mode, specs.Replicated):
        spec = _apply_scaling_changes(spec, _get_autoscale(service or _EMPTY), changes, text)
    elif isinstance(spec.mode, specs.ReplicatedJob | specs.GlobalJob) and (schedule := spec.mode.schedule):
        if changes.keys() & {"often", "day", "time", "cron"}:
            schedule = replace(schedule, cron=_build_cron(text))
        if "zone" in changes:
            schedule = replace(schedule, time_zone=text["zone"] or "UTC")
        spec = replace(spec, mode=replace(spec.mode, schedule=schedule))
    return spec


def _build_empty_spec(text: Mapping[str, str], known: ObjectIdsByName) -> specs.ServiceSpec:
    name, stack, network = text["name"], text["stack"], text["network"]
    annotations = specs.Annotations(name=name)
    if stack:
        annotations = specs.Annotations(name=f"{stack}_{name.removeprefix(f'{stack}_')}", labels={STACK_LABEL: stack})
    networks = [NetworkId(_find_id(known.networks, "network", network))] if network else []
    task = specs.TaskSpec(
        driver="process" if text["what"] == "program" else "docker",
        networks=tuple(specs.NetworkAttachmentConfig(target=each) for each in networks),
    )
    schedule = specs.CronSchedule(cron=_build_cron(text)) if text["life"] == "often" else None
    mode = specs.Replicated() if text["life"] == "always" else specs.ReplicatedJob(schedule=schedule)
    return specs.ServiceSpec(annotations=annotations, task=task, mode=mode)


def _replace_nested(parent: Any, path: str, value: object) -> Any:
    name, _, rest = path.partition(".")
    return replace(parent, **{name: _replace_nested(getattr(parent, name), rest, value) if rest else value})


# -- Command, resources, and health check


def _apply_task_changes(spec: specs.ServiceSpec, changes: Changes, text: Mapping[str, str]) -> specs.ServiceSpec:
    task = _with_health_check(spec).task
    before = task.container.health_check
    for name, (path, kind) in _PLAIN_FIELDS.items():
        if name in changes:
            task = _replace_nested(task, path, kind.parse(text[name] or ("" if kind in (TEXT, COMMAND) else "0"), name))
    if "command" in changes:
        path = "container.command" if task.driver == "process" else "container.args"
        task = _replace_nested(task, path, _parse_command(task, text["command"]))
    if changes.keys() & {"check", *_CHECK_FIELDS.values()} and text["check"] != "kept":
        task = _replace_nested(task, "container.health_check.test", _parse_check(text))
    check = task.container.health_check
    check = spec.task.container.health_check if check == before else None if check == _UNSET_CHECK else check
    return replace_container(replace(spec, task=task), health_check=check)


def _with_health_check(spec: specs.ServiceSpec) -> specs.ServiceSpec:
    return replace_container(spec, health_check=spec.task.container.health_check or _UNSET_CHECK)


def _needs_shell(task: specs.TaskSpec, line: str) -> bool:
    """Return whether a native process runs this line through ``sh -c``, which wouldn't pass on separate arguments."""
    is_whole_command = task.driver == "process" and not task.container.args
    return is_whole_command and bool(_SHELL_SYNTAX.search(_LITERAL_TEXT.sub("", line)))


def _parse_command(task: specs.TaskSpec, line: str) -> tuple[str, ...]:
    argv: tuple[str, ...] = COMMAND.parse(line, "Command")
    return ("sh", "-c", line) if _needs_shell(task, line) else argv


def _format_command(task: specs.TaskSpec) -> str:
    match argv := task.container.command if task.driver == "process" else task.container.args:
        case ("sh", "-c", line) if _needs_shell(task, line):
            return line
        case _:
            return shlex.join(argv)


def _read_check_values(test: tuple[str, ...]) -> dict[str, str]:
    values = dict.fromkeys(_CHECK_FIELDS.values(), "")
    match test:
        case ():
            return {**values, "check": "default"}
        case ("NONE", *_):
            return {**values, "check": "NONE"}
        case ("CMD", *argv) if argv:
            return {**values, "check": "CMD", "checkCommand": shlex.join(argv)}
        case (kind, target) if kind in _CHECK_FIELDS:
            return {**values, "check": kind, _CHECK_FIELDS[kind]: target}
        case _:
            return {**values, "check": "kept"}


def _parse_check(text: Mapping[str, str]) -> tuple[str, ...]:
    """A node rejects an invalid target only when it starts the task, which is after the previous task has stopped."""
    kind = text["check"]
    if kind not in _CHECK_FIELDS:
        return () if kind == "default" else (kind,)
    target = text[_CHECK_FIELDS[kind]]
    if kind == "HTTP":
        target = f":{target}" if target[:1].isdecimal() else target or "/"
        if not _HTTP_TARGET.fullmatch(target):
            hint = "enter a path, such as /health or :8080/health"
            reject_value("Health check", "always connects to the task itself", target, hint)
    elif kind == "TCP":
        if not re.fullmatch(r":?[\w.-]*", target):
            reject_value("Check port", "must be a port number or name", target)
    elif not target:
        reject_value("Check command", "is required", target)
    return (kind, *COMMAND.parse(target, "Check command")) if kind == "CMD" else (kind, target)


# -- Lists


def _is_named_volume(mount: specs.Mount) -> bool:
    return mount.type is MountType.VOLUME and bool(mount.source)


def _edit_volume(old: specs.Mount | None, cells: Cells) -> specs.Mount | None:
    old = old or specs.Mount(type=MountType.VOLUME, target="")
    source = edit_cell(old.source, cells[0])
    return replace(old, source=source, target=edit_cell(old.target, cells[1]) or "/data") if source else None


def _edit_variable(old: str | None, cells: Cells) -> str:
    name, equals, value = (old or "").partition("=")
    name = edit_cell(name, cells[0])
    return name and (name + equals + value if cells[1] is None else f"{name}={cells[1]}")


def _edit_spread(_old: specs.SpreadPreference | None, cells: Cells) -> specs.SpreadPreference | None:
    return specs.SpreadPreference(descriptor=label) if (label := edit_cell("", cells[0])) else None


_LISTS: Final[Mapping[str, tuple[str, Callable[[Any, Cells], Any], int]]] = {
    "volumes": ("task.container.mounts", _edit_volume, 2),
    "env": ("task.container.env", _edit_variable, 2),
    "constraints": ("task.placement.constraints", lambda old, cells: edit_cell(old, cells[0]), 1),
    "spreads": ("task.placement.preferences", _edit_spread, 1),
}
"""The path, the function that edits an item, and the number of columns of each list."""


def _apply_list_changes(spec: specs.ServiceSpec, changes: Changes) -> specs.ServiceSpec:
    for name, (path, edit, width) in _LISTS.items():
        if name in changes:
            items = attrgetter(path)(spec)
            is_listed = _is_named_volume if name == "volumes" else lambda _: True
            items = apply_row_changes(items, changes[name], edit, width, is_listed)
            spec = _replace_nested(spec, path, tuple(filter(None, items)))
    return spec


def _apply_reference_changes(spec: specs.ServiceSpec, changes: Changes, known: ObjectIdsByName) -> specs.ServiceSpec:
    """Add or remove secrets and configs. A service can have several references to one, each with its own target."""
    secrets, configs = spec.task.container.secrets, spec.task.container.configs
    for field, is_used in changes.items():
        noun, _, name = field.partition(":")
        target = specs.FileTarget(name=name)
        if noun == "secret" and not is_used:
            secrets = tuple(each for each in secrets if each.secret_name != name)
        elif noun == "secret" and all(each.secret_name != name for each in secrets):
            secret_id = SecretId(_find_id(known.secrets, noun, name))
            secrets += (specs.SecretReference(secret_id=secret_id, secret_name=name, target=target),)
        elif noun == "config" and not is_used:
            configs = tuple(each for each in configs if each.config_name != name)
        elif noun == "config" and all(each.config_name != name for each in configs):
            config_id = ConfigId(_find_id(known.configs, noun, name))
            configs += (specs.ConfigReference(config_id=config_id, config_name=name, target=target),)
    return replace_task(spec, container=replace(spec.task.container, secrets=secrets, configs=configs))


def _find_id(ids: Mapping[str, str], noun: str, name: str) -> str:
    if name not in ids:
        reject_value(noun.capitalize(), f"no such {noun}", name)
    return ids[name]


# -- Mode


def _get_schedule(spec: specs.ServiceSpec) -> specs.CronSchedule | None:
    return spec.mode.schedule if isinstance(spec.mode, specs.ReplicatedJob | specs.GlobalJob) else None


def _build_cron(text: Mapping[str, str]) -> str:
    if text["often"] not in {"day", "week"}:
        return "0 * * * *" if text["often"] == "hour" else text["cron"]
    hour, minute = (parse_int(part, "Time") for part in (text["time"] or "03:00").partition(":")[::2])
    return f"{minute} {hour} * * {text['day'] if text['often'] == 'week' else '*'}"


def _get_autoscale(service: Service) -> Autoscale:
    """Return a service's autoscaling settings, or those that the form suggests."""
    maximum = max(get_current_replicas(service) or 0, 10)
    return service.spec.autoscale or Autoscale(
        max_replicas=maximum, targets=(ScaleTarget(metric=REQUESTS, value=20.0),)
    )


def _edit_target(old: ScaleTarget | None, cells: Cells) -> ScaleTarget:
    before = ("", "") if old is None else (old.metric, scaling_syntax.format_target_value(old))
    return scaling_syntax.parse_target("=".join(map(edit_cell, before, cells, strict=True)), "Targets")


def _apply_scaling_changes(
    spec: specs.ServiceSpec, autoscale: Autoscale, changes: Changes, text: Mapping[str, str]
) -> specs.ServiceSpec:
    """A number of replicas without another choice pins an autoscaled service, as ``swarmctl service scale`` does."""
    if "canary" in changes:
        steps = scaling_syntax.parse_canary_steps(text["canary"] or scaling_syntax.NONE, "Canary steps")
        spec = replace(spec, update=replace(spec.update, canary=steps))
    if text["sizing"] == "fixed":
        spec = replace(spec, autoscale=None)
    elif changes.keys() & {"sizing", "min", "max", "delay", "targets"}:
        autoscale = replace(
            autoscale,
            min_replicas=parse_int(text["min"], "Minimum"),
            max_replicas=parse_int(text["max"], "Maximum"),
            targets=tuple(
                filter(None, apply_row_changes(autoscale.targets, changes.get("targets", ()), _edit_target, 2))
            ),
            is_pinned=text["sizing"] == "pinned",
        )
        if "delay" in changes:
            delay_s = parse_duration_s(
                text["delay"] or str(Autoscale(max_replicas=0).scale_down_delay_s), "Scale-down delay"
            )
            autoscale = replace(autoscale, scale_down_delay_s=delay_s)
        spec = with_autoscale(spec, autoscale)
    if changes.get("sizing") != "auto" and changes.keys() & {"sizing", "replicas"}:
        return with_fixed_replicas(spec, parse_int(text["replicas"], "Replicas"))
    return spec
