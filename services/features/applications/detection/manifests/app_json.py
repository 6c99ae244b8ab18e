"""Reads Heroku's ``app.json``."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from swarmbus.features.applications.detection.manifests.commands import convert_command, is_migration
from swarmbus.features.applications.detection.manifests.fields import (
    IN_STACK_FILE,
    REPLICAS_MAX,
    IgnoredSettings,
    format_release_remedy,
    format_run_remedy,
    get_list,
    get_number,
    get_table,
    get_text,
    list_tables,
)
from swarmbus.features.applications.detection.manifests.model import (
    APP_NAME,
    AppManifest,
    DeclaredVariable,
    SecretFormat,
)
from swarmbus.features.applications.detection.source_tree import read_json_object
from swarmbus.kit.errors import InvalidArgument
from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseNeed

APP_JSON: Final = "app.json"
_DATABASES: Final = {
    "heroku-postgresql": (DatabaseKind.POSTGRES, "DATABASE_URL"),
    "heroku-redis": (DatabaseKind.REDIS, "REDIS_URL"),
    "rediscloud": (DatabaseKind.REDIS, "REDISCLOUD_URL"),
    "redistogo": (DatabaseKind.REDIS, "REDISTOGO_URL"),
    "openredis": (DatabaseKind.REDIS, "OPENREDIS_URL"),
    "jawsdb": (DatabaseKind.MYSQL, "JAWSDB_URL"),
    "jawsdb-maria": (DatabaseKind.MYSQL, "JAWSDB_MARIA_URL"),
    "cleardb": (DatabaseKind.MYSQL, "CLEARDB_DATABASE_URL"),
    "mongolab": (DatabaseKind.MONGODB, "MONGODB_URI"),
    "ormongo": (DatabaseKind.MONGODB, "ORMONGO_URL"),
}
"""The add-ons that are databases, each with the variable in which Heroku stores its address."""
_SCHEDULE_REMEDY: Final = "add a line such as `cleanup: 30 2 * * * COMMAND` to the Procfile"
_ADDON_REMEDIES: Final = {
    "scheduler": _SCHEDULE_REMEDY,
    **dict.fromkeys(("papertrail", "logentries", "logdna", "logtail"), f"use `swarmctl logs {APP_NAME}_web`"),
}
_REMEDIES: Final = {"cron": _SCHEDULE_REMEDY, "healthchecks": f"use healthcheck {IN_STACK_FILE}"}
_READ_KEYS: Final = frozenset({"env", "addons", "formation", "scripts", "buildpacks"})
_IRRELEVANT_KEYS: Final = frozenset({
    "$schema", "name", "description", "keywords", "website", "repository", "logo", "image", "stack", "success_url",
    "environments", "version", "author", "license",
})  # fmt: skip  # several items per line
_BUILT_LANGUAGE: Final = re.compile(r"\b(?:python|nodejs|go|static|poetry)\b")


def read_app_json(directory: Path) -> AppManifest:
    """Return a directory's ``app.json``. Raises InvalidArgument."""
    data, ignored = read_json_object(directory / APP_JSON), IgnoredSettings(APP_JSON)
    if data.keys().isdisjoint({*_READ_KEYS, *_REMEDIES}):
        return AppManifest()  # Other tools, such as Expo, also use this file name.
    if not isinstance(data.get("env") or {}, dict):
        raise InvalidArgument.at("env", "is not an object")
    databases = tuple(_read_addons(data.get("addons"), ignored))
    variables = tuple(_read_variables(data.get("env") or {}, ignored))
    release = _read_scripts(get_table(data.get("scripts")), ignored)
    for buildpack in (get_text(each.get("url")) for each in list_tables(data.get("buildpacks"))):
        if not _BUILT_LANGUAGE.search(buildpack):
            ignored.add(f"the buildpack {buildpack}", "install its programs on the nodes, or use a Dockerfile")
    ignored.add_others(get_table(data), _READ_KEYS | _IRRELEVANT_KEYS, _REMEDIES)
    return AppManifest(
        variables=variables,
        warnings=ignored.warnings,
        databases=databases,
        file=APP_JSON,
        secret_format=SecretFormat.HEX,
        release=release,
        replicas=dict(_read_formation(data.get("formation"))),
    )


def _read_variables(declared: Mapping[str, Any], ignored: IgnoredSettings) -> Iterator[DeclaredVariable]:
    for name, entry in declared.items():
        fields = entry if isinstance(entry, dict) else {"value": entry}
        value, generator = fields.get("value"), fields.get("generator")
        text = json.dumps(value) if isinstance(value, list | dict) else get_text(value)
        if generator and generator != "secret":
            ignored.reject(f"env.{name}", "the only supported generator is secret")
        elif ignored.accept_variable(name, text):
            yield DeclaredVariable(name, text, bool(generator), fields.get("required") is not False)


def _read_addons(addons: object, ignored: IgnoredSettings) -> Iterator[DatabaseNeed]:
    taken = set()
    for entry in get_list(addons):
        fields = get_table(entry) or {"plan": entry}
        addon, alias = get_text(fields.get("plan")).partition(":")[0], get_text(fields.get("as")).upper()
        if addon not in _DATABASES:
            remedy = f"get it from its provider, and set its variables with `swarmctl env set {APP_NAME} NAME=VALUE`"
            ignored.add(f"the add-on {addon!r}", _ADDON_REMEDIES.get(addon, remedy))
            continue
        kind, default = _DATABASES[addon]
        variable = (
            f"{alias}_{default.rpartition('_')[2]}" if re.fullmatch(r"[A-Z]\w{0,63}", alias, re.ASCII) else default
        )
        if variable in taken:
            ignored.add(f"the second add-on for {variable}", 'give it another name with "as"')
            continue
        taken.add(variable)
        version = get_number(get_table(fields.get("options")).get("version")) if kind is DatabaseKind.POSTGRES else 0
        name = "" if variable == default else alias.lower().replace("_", "-")
        yield DatabaseNeed(kind, f"{addon} in {APP_JSON}", {variable: "{url}"}, name=name, major_version=version or 0)


def _read_scripts(scripts: Mapping[str, Any], ignored: IgnoredSettings) -> str:
    """Return the release line. Heroku runs ``postdeploy`` only once, so it becomes one only if it is safe to repeat."""
    release = ""
    dokku = {f"dokku.{name}": value for name, value in get_table(scripts.get("dokku")).items()}
    for name, entry in {**scripts, **dokku}.items():
        line = convert_command(get_text(get_table(entry).get("command", entry)))
        if not line or name in {"pr-predestroy", "test", "test-setup"}:
            continue
        if name == "postdeploy" and is_migration(line):
            release = line
        elif name in dokku:
            ignored.add(f"scripts.{name}", format_release_remedy(line))
        else:
            ignored.add(f"scripts.{name}", format_run_remedy(line))
    return release


def _read_formation(formation: object) -> Iterator[tuple[str, int]]:
    listed = {get_text(each.get("process")): each for each in list_tables(get_list(formation))}
    for name, entry in (listed or get_table(formation)).items():
        quantity = get_number(get_table(entry).get("quantity"))
        if quantity is not None and (quantity or name != "web"):
            yield name, min(quantity, REPLICAS_MAX)
