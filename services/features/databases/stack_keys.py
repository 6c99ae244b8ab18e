"""Parses an entry of a stack file that has ``x-database``. Each of its keys is supported, rejected, or warned about."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from swarmbus.features.databases.core.declarations import NOUN, DeclaredDatabase, parse_declared_engine, parse_prefix
from swarmbus.features.databases.core.extensions import ALLOWED_EXTENSIONS
from swarmbus.features.databases.core.logins import parse_access
from swarmbus.features.databases.core.settings import find_setting_problems, normalize_locale
from swarmbus.features.databases.records import Access, Engine, RemoteBackup
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model import parsing
from swarmbus.kit.model.workloads.constraints import parse_constraint
from swarmbus.spec.stack import scalars
from swarmbus.spec.stack.stack_part import ServiceProvider, StackPart
from swarmbus.spec.stack.unsupported_keys import IGNORED_KEYS, SERVICE
from swarmbus.spec.stack.yaml_nodes import YamlElement
from swarmbus.spec.suggestions import did_you_mean
from swarmbus.spec.value_types import parse_bool

KEY: Final = "x-database"
KEYS: Final = ("engine", "name", "as", "extensions", "backup", "public", "ha", "roles", "settings", "locale")
BACKUP_KEYS: Final = ("to", "secrets", "keep")
HISTORY_DAYS_MAX: Final = 365
_UNSUPPORTED: Final = {
    "version": "write the major version after the engine, as in postgres:18",
}
_ENTRY_KEYS: Final = (KEY, "deploy", "mem_limit", "profiles", "extends")
_MANAGED: Final = "swarmbus sets this for a database"
_IGNORED_IN_ENTRY: Final = {
    **IGNORED_KEYS,
    **dict.fromkeys(("restart", "healthcheck", "stop_signal", "stop_grace_period", "shm_size", "logging"), _MANAGED),
    "labels": "a database has only its own labels",
    "networks": "a database has its own network, which the services that depend on it join",
    "depends_on": "a database starts before the stack's services",
    "cpus": "a database has only a memory limit",
    "mem_reservation": "a database has only a memory limit",
}
_REJECTED_IN_ENTRY: Final = {
    **SERVICE,
    **dict.fromkeys(
        ("image", "build", "command", "entrypoint", "driver", "x-driver", "user", "platform"),
        f"swarmbus chooses what a database runs; remove this key or {KEY}",
    ),
    **dict.fromkeys(
        ("environment", "env_file", "secrets", "configs"),
        "a database generates its own settings and passwords, and depends_on passes them to other services",
    ),
    "volumes": "a database has its own volumes; to copy existing data into it, use `swarmctl db import`",
    "ports": f"a database has its own port; to open that port to other hosts, set `public: true` in {KEY}",
}
_IGNORED_IN_DEPLOY: Final = {
    **dict.fromkeys(("restart_policy", "update_config", "rollback_config", "endpoint_mode"), _MANAGED),
    "labels": _IGNORED_IN_ENTRY["labels"],
}


def read_database_entry(entry: YamlElement) -> DeclaredDatabase:
    """Parse the whole entry. Errors are collected instead of raised."""
    outer = _read_keys(entry, _ENTRY_KEYS, _REJECTED_IN_ENTRY, _IGNORED_IN_ENTRY)
    element = outer[KEY]
    fields = element.as_mapping(KEYS, _UNSUPPORTED) if element.is_mapping else {"engine": element}
    if "engine" not in fields:
        element.add_error("must specify an engine", hint="add engine: postgres, or engine: valkey")
    engine, major_version = scalars.parse_field(fields, "engine", parse_declared_engine, (Engine.POSTGRES, 0))
    backup = fields["backup"].as_mapping(BACKUP_KEYS) if "backup" in fields else {}
    is_highly_available = scalars.parse_field(fields, "ha", parse_bool, False) if "ha" in fields else None
    if engine is not Engine.POSTGRES:
        ha = fields["ha"] if is_highly_available else None
        for each in filter(None, (*map(fields.get, ("extensions", "roles", "locale")), backup.get("keep"), ha)):
            each.add_error("applies only to PostgreSQL", hint="remove it")
    memory_bytes, constraints = _read_deploy_section(outer.get("deploy"))
    if "mem_limit" in outer:
        wanted = outer["mem_limit"].parse_or_default(parsing.parse_size_bytes, 0)
        memory_bytes = scalars.reconcile_legacy_limit(outer["mem_limit"], wanted, memory_bytes)
    return DeclaredDatabase(
        engine=engine,
        major_version=major_version,
        name=scalars.get_text_or_empty(fields.get("name")),
        prefix=scalars.parse_field(fields, "as", parse_prefix, ""),
        extensions=_read_extensions(fields.get("extensions")),
        remote_backup=_read_remote_backup(backup),
        history_days=scalars.parse_field(backup, "keep", _parse_days, 0),
        is_public=scalars.parse_field(fields, "public", parse_bool, False),
        is_highly_available=is_highly_available,
        memory_bytes=memory_bytes,
        constraints=constraints,
        roles=_read_roles(fields["roles"]) if "roles" in fields else None,
        settings=_read_settings(fields["settings"], engine) if "settings" in fields else None,
        locale=normalize_locale(fields["locale"].as_text()) if "locale" in fields else None,
    )


def _read_roles(element: YamlElement) -> dict[str, Access]:
    return {name: each.parse_or_default(parse_access, Access.READ) for name, each in element.as_mapping().items()}


def _read_settings(element: YamlElement, engine: Engine) -> dict[str, str]:
    fields = element.as_mapping()
    settings = {name: each.as_text() for name, each in fields.items()}
    for name, text in settings.items():
        for problem in find_setting_problems(engine, {name: text}):
            fields[name].add_error(problem.reason, text, problem.hint)
    return settings


def _read_keys(
    element: YamlElement | None, known: tuple[str, ...], rejected: Mapping[str, str], ignored: Mapping[str, str]
) -> dict[str, YamlElement]:
    """Return the known keys. The others are errors unless they are ``ignored``, even if a service can have them."""
    if element is None:
        return {}
    others = (key for key in element.as_mapping() if not key.startswith("x-") and not did_you_mean(key, known))
    return element.as_mapping(known, {**dict.fromkeys(others, "it doesn't apply to a database"), **rejected}, ignored)


def _read_deploy_section(element: YamlElement | None) -> tuple[int, tuple[str, ...]]:
    """Return the memory limit and the placement constraints."""
    deploy = _read_keys(element, ("resources", "placement", "replicas", "mode"), {}, _IGNORED_IN_DEPLOY)
    if scalars.parse_field(deploy, "replicas", parsing.parse_int, 1) != 1:
        hint = f"for standbys with automatic failover, set `ha: true` in {KEY}"
        deploy["replicas"].add_error(
            "must be 1, because a database has one primary", deploy["replicas"].as_text(), hint
        )
    if "mode" in deploy and deploy["mode"].as_text() != "replicated":
        deploy["mode"].add_error("must be replicated, because a database has one primary", deploy["mode"].as_text())
    only_memory = _IGNORED_IN_ENTRY["cpus"]
    resources = _read_keys(deploy.get("resources"), ("limits",), {}, {"reservations": only_memory})
    limits = _read_keys(resources.get("limits"), ("memory",), {}, dict.fromkeys(("cpus", "pids"), only_memory))
    ignored = dict.fromkeys(("preferences", "max_replicas_per_node"), _MANAGED)
    placement = _read_keys(deploy.get("placement"), ("constraints",), {}, ignored)
    items = placement["constraints"].items() if "constraints" in placement else []
    constraints = tuple(each.parse_or_default(_check_constraint, "") for each in items)
    return scalars.parse_field(limits, "memory", parsing.parse_size_bytes, 0), constraints


def _read_extensions(element: YamlElement | None) -> tuple[str, ...]:
    names = scalars.parse_string_list(element)
    for name in (each for each in names if each not in ALLOWED_EXTENSIONS):
        assert element is not None, "the element has the names"
        known = sorted(ALLOWED_EXTENSIONS)
        element.add_error("is not an available extension", name, did_you_mean(name, known) or f"use {', '.join(known)}")
    return tuple(dict.fromkeys(names))


def _read_remote_backup(fields: Mapping[str, YamlElement]) -> RemoteBackup | None:
    if "to" not in fields:
        if "secrets" in fields:
            fields["secrets"].add_error("needs a destination", hint="add a `to` key")
        return None
    secrets = fields["secrets"].as_mapping() if "secrets" in fields else {}
    return RemoteBackup(to=fields["to"].as_text(), secrets={name: each.as_text() for name, each in secrets.items()})


def _parse_days(text: str, path: str) -> int:
    found = re.fullmatch(r"([0-9]{1,4})([dw])", text)
    days = 0 if found is None else int(found[1]) * (7 if found[2] == "w" else 1)
    if not 1 <= days <= HISTORY_DAYS_MAX:
        raise InvalidArgument.at(path, f"must be 1 to {HISTORY_DAYS_MAX} days", text, "for example, 14d or 4w")
    return days


def _check_constraint(text: str, path: str) -> str:
    try:
        parse_constraint(text)
    except ValueError as error:
        raise InvalidArgument.at(path, f"is invalid: {error}", text) from None
    return text


PART = StackPart(
    service_providers=(
        ServiceProvider(
            key=KEY,
            noun=NOUN,
            read=read_database_entry,
            scalar_field="engine",
            planner="swarmbus.features.databases.workflows.stack_plan",
            app_setup="swarmbus.features.databases.workflows.app_setup",
        ),
    )
)
