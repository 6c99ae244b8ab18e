"""Finds the settings that have changed since a migration, and the ``docker`` commands that copy them back."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Any, Final

from swarmbus.features.swarm_migration.core.data_locations import list_written
from swarmbus.features.swarm_migration.core.steps import Difference
from swarmbus.kit.model import specs
from swarmbus.kit.model.security.registry_logins import is_same_registry
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry, split_image, without_digest
from swarmbus.kit.model.text import parse_assignments
from swarmbus.spec import settings

UPDATE_COMMAND: Final = "docker service update --detach"
_ENV_ADD: Final = "--env-add="
_SECTIONS: Final[tuple[tuple[str, str, settings.SpecSectionSettings[Any]], ...]] = (
    ("task.container", "", settings.CONTAINER),
    ("task.container.health_check", "health-", settings.HEALTH),
    ("task.resources.limits", "limit-", settings.RESOURCES),
    ("task.resources.reservations", "reserve-", settings.RESOURCES),
    ("task.resources", "", settings.SWAPPING),
    ("task.restart", "restart-", settings.RESTART),
    ("task.placement", "", settings.PLACEMENT),
    ("update", "update-", settings.UPDATE),
    ("rollback", "rollback-", settings.UPDATE),
)
"""Each section's path in a spec, the prefix of its flags, and its settings."""
_SKIPPED_FIELDS: Final = frozenset({"image", "secrets", "configs", "health_check", "platforms", "isolation"})
_LIST_FLAGS: Final = frozenset({"group", "dns", "dns-search", "dns-option", "constraint"})
_MISSING_FLAGS: Final = frozenset({"open-stdin", "memory-swap", "memory-swappiness"})
"""Settings of Docker's API that ``docker service update`` can't set."""
_OWN_LABELS: Final = ("com.docker.stack.", "swarmbus.")
_HOST_CONSTRAINTS: Final = ("node.id", "node.hostname")
"""Both directions add and rewrite these constraints."""


def compare_images(old: specs.ServiceSpec, new: specs.ServiceSpec) -> Iterator[Difference]:
    before, after, name = old.task.container.image, new.task.container.image, new.annotations.name
    digests = {split_image(each)[2] for each in (before, after)} - {""}
    tags = without_digest(before), without_digest(after)
    if (tags[0] == tags[1] and len(digests) <= 1) or list_written(new):  # The plan rejects a service with data.
        return
    text = f"service {name} would return from the image {tags[1]} to "
    text += tags[0] if tags[0] != tags[1] else "an earlier digest"
    if is_in_builtin_registry(after):
        yield Difference(f"{text}; only swarmbus serves the new image, so push it to a registry first")
    else:
        login = "" if is_same_registry(old, new) else " --with-registry-auth"
        yield Difference(text, (f"{UPDATE_COMMAND}{login} --image {shlex.quote(after)} {name}",))


def compare_settings(old: specs.ServiceSpec, new: specs.ServiceSpec) -> Iterator[Difference]:
    name, flags, copied, others = new.annotations.name, list[str](), list[str](), list[str]()
    if found := _format_map_flags("label", old.annotations.labels, new.annotations.labels):
        flags, copied = found, ["label"]
    for path, prefix, section in _SECTIONS:
        parts = [attrgetter(path)(each) or section.defaults for each in (old, new)]
        for setting in (each for each in section.settings if each.field not in _SKIPPED_FIELDS):
            before, after = (_select_comparable(setting.field, getattr(each, setting.field)) for each in parts)
            if (before or None) == (after or None):
                continue
            flag = prefix + (setting.flag or setting.compose)
            found = _format_flags(setting, flag, before, after) if setting.docker else []
            (copied if found else others).append(flag)
            flags += found
    networks = [{each.target for each in spec.task.networks} for spec in (old, new)]
    if networks[0] != networks[1]:
        others += ["network"]
    if old.task.log_driver != new.task.log_driver:
        others += ["log-driver"]
    if flags:
        text = f"service {name} has changed settings: {', '.join(copied)}"
        if any(each.startswith(_ENV_ADD) for each in flags):
            text += (
                f"; set the shell variables to the values that `swarmctl service inspect --json {name}` shows, and run"
            )
        yield Difference(text, (f"{UPDATE_COMMAND} {' '.join(_quote_flags(flags, name))} {name}",))
    if others:
        yield Difference(
            f"service {name} has changed settings: {', '.join(others)}; if Docker Swarm supports them, deploy your "
            "stack file there after the return"
        )


def _quote_flags(flags: Iterable[str], service: str) -> Iterator[str]:
    """Quote flags for a shell. An environment value can be a password, so a required shell variable replaces it."""
    used = set[str]()
    for flag in flags:
        if not flag.startswith(_ENV_ADD):
            yield shlex.quote(flag)
            continue
        key = flag.removeprefix(_ENV_ADD).partition("=")[0]
        variable = re.sub(r"[^A-Za-z0-9]|^(?=[0-9])", "_", f"{service}_{key}")
        while variable in used:
            variable += "_"
        used.add(variable)
        yield f'{shlex.quote(f"{_ENV_ADD}{key}=")}"${{{variable}?}}"'


def _select_comparable(field: str, value: Any) -> Any:
    """Return a setting without the parts that the two clusters write differently for the same stack file."""
    match field:
        case "env":
            return parse_assignments(value)
        case "labels":
            return {key: text for key, text in value.items() if not key.startswith(_OWN_LABELS)}
        case "constraints":
            return frozenset(each for each in value if not each.startswith(_HOST_CONSTRAINTS))
        case "mounts":
            return frozenset((each.type, each.source, each.target, each.read_only) for each in value)
        case "capability_add" | "capability_drop":
            return frozenset(each.upper().removeprefix("CAP_") for each in value)
        case "hosts" | "ulimits":
            return frozenset(value)
        case _:
            return value


def _format_flags(setting: settings.SettingDefinition, flag: str, before: Any, after: Any) -> list[str]:
    """Return the flags of ``docker service update`` that make a change, or none if it has no such flags."""
    if flag in _LIST_FLAGS:
        removed = (f"--{flag}-rm={each}" for each in sorted({*before} - {*after}))
        return [*removed, *(f"--{flag}-add={each}" for each in sorted({*after} - {*before}))]
    match after:
        case _ if flag in _MISSING_FLAGS:
            return []
        case dict():
            return _format_map_flags(flag, before, after)
        case tuple() if setting.field in {"command", "args"}:
            return [f"--{flag}={shlex.join(after)}"]
        case ("CMD-SHELL", line) if flag == "health-cmd":
            return [f"--{flag}={line}"]
        case bool() | None:
            return [f"--{flag}={'true' if after else 'false'}"]
        case int() if setting.field == "nano_cpus":
            return [f"--{flag}={after / 1e9:g}"]
        case int() | float() | str():
            return [f"--{flag}={after}{'s' if setting.field.endswith('_s') else ''}"]
        case _:
            return []


def _format_map_flags(flag: str, before: Mapping[str, str], after: Mapping[str, str]) -> list[str]:
    keys = (key for key in sorted({*before, *after}) if before.get(key) != after.get(key))
    return [
        f"--{flag}-add={key}={after[key]}" if key in after else f"--{flag}-rm={key}"
        for key in keys
        if not (flag == "label" and key.startswith(_OWN_LABELS))
    ]


def compare_sizes(old: specs.ServiceSpec, new: specs.ServiceSpec) -> Iterator[Difference]:
    """Compare the replicas and ports. A service on standby has neither, so they can be changed only afterward."""
    name = new.annotations.name
    if new.autoscale is not None:
        yield Difference(f"service {name} would lose its autoscaling, which Docker Swarm doesn't have")
    elif isinstance(old.mode, specs.Replicated) and isinstance(new.mode, specs.Replicated):
        if old.mode.replicas != new.mode.replicas:
            text = f"service {name} would scale from {new.mode.replicas} to {old.mode.replicas}; after the return, run"
            yield Difference(text, (f"docker service scale {name}={new.mode.replicas}",))
    elif type(old.mode) is not type(new.mode):
        yield Difference(f"service {name} has another mode, which Docker Swarm can't change in an existing service")
    chosen = {each.target_port for each in new.endpoint.ports if not each.published_port}
    before, after = (
        {_format_port(x) for x in spec.endpoint.ports if x.target_port not in chosen} for spec in (old, new)
    )
    flags = [f"--publish-rm {each}" for each in sorted(before - after)]
    if flags := flags + [f"--publish-add {each}" for each in sorted(after - before)]:
        text = f"service {name} has changed ports; after the return, run"
        yield Difference(text, (f"docker service update {' '.join(flags)} {name}",))
    if ports := sorted({str(x.published_port) for x in new.endpoint.ports if x.ingress != specs.IngressConfig()}):
        yield Difference(
            f"service {name} would lose the options of port {', '.join(ports)}, such as TLS or access rules"
        )


def _format_port(port: specs.PortConfig) -> str:
    options = f"protocol={port.protocol.name.lower()},mode={port.publish_mode.name.lower()}"
    return f"published={port.published_port},target={port.target_port},{options}"
