"""Derives a Django project's needs from the settings that it loads with trial values."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from swarmbus.features.applications.core.app_settings import OVERRIDABLE, EffectiveSettings
from swarmbus.features.applications.core.setup.model import AppState
from swarmbus.features.applications.detection.needs.data_risks import is_remote_address
from swarmbus.features.applications.detection.needs.model import AppNeeds, VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.variable_names import (
    classify_variable,
    is_variable_name,
    map_database_variables,
)
from swarmbus.features.applications.detection.python import (
    HOSTS_VARIABLE,
    KEY_VARIABLE,
    OVERRIDE_VARIABLE,
    WHITENOISE_VARIABLE,
)
from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseNeed

TRIAL_HOST: Final = "trial.invalid"
_SOURCE: Final = "the Django configuration"
_LOADS_MAX: Final = 40
_TRIAL: Final = {"host": TRIAL_HOST, "port": "1", "name": "trial", "user": "trial", "password": "trial"}
_HOST_FORMATS: Final = {"commas": "{host}", "spaces": "{host} {host}", "json": '["{host}"]', "url": "{url}"}
_ALWAYS_SET: Final = re.compile(r"(?:DJANGO_)?(?:SECRET_KEY|CSRF_TRUSTED_ORIGINS)")
_PLATFORM_VARIABLE: Final = re.compile(r"DYNO|RENDER|(?:IS_|ON_)?HEROKU")
Load = Callable[[Mapping[str, str]], EffectiveSettings]
"""Loads the settings with additional variables, which don't replace the application's own."""


def may_switch_database(state: AppState) -> bool:
    """Return whether a setup can create a database, and the application has no place for data that it would hide."""
    has_storage = state.has_volumes or state.has_mounts or state.persistent_paths
    has_data = state.has_worked or state.has_files
    return state.can_create_databases and not (has_storage or has_data)


def observe_needs(load: Load, declared: AppNeeds, *, has_worked: bool, may_switch: bool = False) -> AppNeeds | None:
    """Return the needs that the settings confirm, or None if no trial values make them load.

    With ``may_switch``, the needs can include a variable that makes the settings use PostgreSQL instead of SQLite.
    """
    required: dict[str, str] = {}
    plain = settings = _load_with_required(load, required, {})
    address: dict[str, str] = {}
    # Settings may read the other parts of the address only if one part is set.
    while _map_address(settings).keys() - address.keys():
        address |= _map_address(settings)
        settings = _load_with_required(load, required, {x: _fill(text, "postgresql") for x, text in address.items()})
    if plain.kind != "django":
        return None
    is_reached = "postg" in settings.database[0] and {*settings.database[1:]} <= {"", *_TRIAL.values()}
    settings = settings if is_reached else plain
    engine, _, host = plain.database[:3]
    has_file = plain.sqlite_file and {*re.split(r"[/.]", plain.sqlite_file)}.isdisjoint(required.values())
    sqlite_files = (plain.sqlite_file,) if has_file else ()
    may_switch = may_switch and "sqlite" in engine and not is_reached and _has_postgres(declared)
    for name in filter(_PLATFORM_VARIABLE.fullmatch, plain.read if may_switch else ()):
        if hosted := _observe_hosted_needs(load, declared, name):
            return hosted._replace(sqlite_files=sqlite_files)
    is_fixed = not is_reached and "postg" in engine and not has_worked and not is_remote_address(host)
    databases = [each for each in declared.databases if each.kind is DatabaseKind.MYSQL and "mysql" in engine]
    databases = [each._replace(variables=map_database_variables(each.kind, plain.read)) for each in databases]
    if is_fixed or (is_reached and (declared.databases or "sqlite" not in engine)):
        databases = [
            DatabaseNeed(DatabaseKind.POSTGRES, _SOURCE, address | ({"DATABASE_URL": "{url}"} if is_fixed else {}))
        ]
    if redis := map_database_variables(DatabaseKind.REDIS, settings.read):
        is_needed = plain.uses_redis or declared.has_queue
        databases.append(DatabaseNeed(DatabaseKind.REDIS, _SOURCE, redis, is_optional=not is_needed))
    elif declared.has_queue:  # A worker can read the address itself.
        databases += (each for each in declared.databases if each.kind is DatabaseKind.REDIS)
    variables = {each.name: each for each in _list_variables(settings, required, has_fixed_database=is_fixed)}
    is_elsewhere = "sqlite" not in engine and host not in {"", TRIAL_HOST} and (has_worked or is_remote_address(host))
    return declared._replace(
        databases=tuple(databases),
        variables=tuple(each for each in variables.values() if is_variable_name(each.name)),
        sqlite_files=sqlite_files,
        remote_kinds=tuple(DatabaseKind) if is_elsewhere else (DatabaseKind.REDIS,),
    )


def _observe_hosted_needs(load: Load, declared: AppNeeds, name: str) -> AppNeeds | None:
    """Return the needs of settings that use PostgreSQL only if they find a hosting platform's variable."""
    flag = VariableNeed(name, VariableRole.PRODUCTION, _SOURCE, "true")
    needs = observe_needs(lambda variables: load({name: flag.value, **variables}), declared, has_worked=False)
    return needs._replace(variables=(*needs.variables, flag)) if needs and _has_postgres(needs) else None


def _has_postgres(needs: AppNeeds) -> bool:
    return any(each.kind is DatabaseKind.POSTGRES for each in needs.databases)


def _load_with_required(load: Load, required: dict[str, str], address: Mapping[str, str]) -> EffectiveSettings:
    """Load the settings, and add a trial value to ``required`` for each variable without which they fail."""
    while (settings := load({**required, **address})).missing not in {"", *required} and len(required) < _LOADS_MAX:
        name, need = settings.missing, classify_variable(settings.missing, _SOURCE)
        required[name] = _fill(need.value, "https") if need.role is VariableRole.HOST else "0"
        for kind in (DatabaseKind.POSTGRES, DatabaseKind.REDIS):
            required |= {x: _fill(text, kind) for x, text in map_database_variables(kind, [name]).items()}
    return settings


def _map_address(settings: EffectiveSettings) -> dict[str, str]:
    engines = (each for each in settings.read if re.search(r"(?:DB|DATABASE|SQL)_ENGINE$", each))
    found = map_database_variables(DatabaseKind.POSTGRES, settings.read)
    return found | dict.fromkeys(engines, "django.db.backends.postgresql")


def _fill(template: str, scheme: str) -> str:
    url = "https://{host}" if scheme == "https" else scheme + "://{user}:{password}@{host}:{port}/{name}"
    return template.replace("{url}", url).format_map(_TRIAL)


def _list_variables(
    settings: EffectiveSettings, required: Mapping[str, str], *, has_fixed_database: bool
) -> Iterator[VariableNeed]:
    """Yield the variables to set. A later need replaces an earlier one of the same name."""
    yield from (classify_variable(each, _SOURCE) for each in (*required, *filter(_ALWAYS_SET.fullmatch, settings.read)))
    changes = {each: "=0" for each in required if each.endswith("DEBUG")} | settings.changes
    changes |= {KEY_VARIABLE: "key"} if "weak_key" in settings.left else {}
    changes |= {HOSTS_VARIABLE: "commas"} if "rejects_host" in settings.left else {}
    changes |= {WHITENOISE_VARIABLE: "=1"} if settings.lacks_file_server else {}
    if (
        names := [name for flag, name in OVERRIDABLE.items() if flag in settings.left]
        + ["DATABASES"] * has_fixed_database
    ):
        changes[OVERRIDE_VARIABLE] = f"={','.join(names)}"
    for name, change in changes.items():
        if change in _HOST_FORMATS:
            yield VariableNeed(name, VariableRole.HOST, _SOURCE, _HOST_FORMATS[change])
        else:
            role = VariableRole.SECRET if change == "key" else VariableRole.PRODUCTION
            yield VariableNeed(name, role, _SOURCE, change.partition("=")[2])
