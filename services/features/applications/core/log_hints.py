"""Turns the errors in an application's output into hints, whose commands depend on the service's databases."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from swarmbus.features.applications.core import log_errors
from swarmbus.features.applications.core.recipes import format_recipe_command
from swarmbus.features.applications.core.setup.databases import ENGINE_NAMES
from swarmbus.features.applications.core.setup.model import FIXABLE_DATABASES
from swarmbus.features.applications.detection.needs.variable_names import (
    find_database_field,
    is_generated_secret,
    map_database_variables,
)
from swarmbus.features.applications.special_variables import FIXED_PORT, LISTEN_ON_ALL, PYTHON_VERSION, RELEASE_COMMAND
from swarmbus.kit.model.attachments import Attachment, list_attachments
from swarmbus.kit.model.releases.records import HintScope
from swarmbus.kit.model.specs import ServiceSpec, get_argv
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.app_variables import get_app_variables
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.releases.core.database_needs import RECIPE_KINDS, DatabaseKind
from swarmbus.releases.core.rollout.limits import SEARCHED_LINES

LINE_LENGTH_MAX: Final = 1000
_MISSING_ENV_FILE: Final = re.compile(
    r"(?im)^(?=.*(?<!\w)\.env(?![\w.-])).*(?:not found|no such file|not exist|failed to find|error loading)"
)
_URL_REMEDIES: Final = {
    re.compile(r"asyncio extension requires an async driver"): (
        "SQLAlchemy needs an asynchronous driver in the URL",
        "postgresql+asyncpg://{user}:{password}@{host}:{port}/{name}",
    ),
    re.compile(r"(?s)\A(?>.*?sqlalchemy/dialects/postgresql/psycopg2\.py).*No module named 'psycopg2'"): (
        "if the application has psycopg 3, SQLAlchemy needs that driver in the URL",
        "postgresql+psycopg://{user}:{password}@{host}:{port}/{name}",
    ),
    re.compile(r"(?s)\A(?>.*?sqlalchemy/dialects/postgresql/psycopg\.py).*No module named 'psycopg'"): (
        "if the application has psycopg2, SQLAlchemy needs that driver in the URL",
        "postgresql+psycopg2://{user}:{password}@{host}:{port}/{name}",
    ),
    re.compile(r"DEPTH_ZERO_SELF_SIGNED_CERT|(?:Error|error): self.signed certificate(?! in)"): (
        "if the error is about the database, whose certificate is self-signed, turn off its verification",
        "{url}?sslmode=no-verify",
    ),
    re.compile(r"server does not support SSL|SSL is not enabled on the server"): (
        "if the database is from an earlier version, it doesn't accept TLS, so turn that off in the URL",
        "{url}?sslmode=disable",
    ),
}
"""The errors that another form of a PostgreSQL URL fixes, each with its explanation and that form."""
_EXPLANATIONS: Final = {
    re.compile(
        r"dialects:postgresqlql|postgres\.E005"
    ): "DATABASE_URL starts with postgresql://; check for code that expects postgres://",
    re.compile(
        r"(?s)/redis/.{0,2000}unexpected keyword argument 'ssl"
    ): "REDIS_URL has no TLS; pass TLS options only for rediss://",
    re.compile(r"cannot import name '\w+' from '[\w.]+' \(\S{0,300}site-packages/"): (
        "that package's version lacks the name; pin another, or set PYTHON_PACKAGES_DATE to a day when the code worked"
    ),
}
_PYTHON_SERVER: Final = re.compile(r"\b(?:python3?|gunicorn|uvicorn|hypercorn|waitress-serve|flask|fastapi)\b")
_INTERNAL_FRAME: Final = re.compile(r"\s+at (?:.* \()?node:.*[\d)]$| {4,}[~^]+$")
"""Matches a stack frame inside Node.js, or the markers below a line of a Python traceback."""


def is_internal_frame(line: str) -> bool:
    return len(line) <= LINE_LENGTH_MAX and bool(_INTERNAL_FRAME.match(line))


def list_log_hints(spec: ServiceSpec, lines: Sequence[str], scope: HintScope = HintScope()) -> list[str]:
    """Return the hints for errors that an application doesn't have on its developer's computer."""
    text = "\n".join(line[:LINE_LENGTH_MAX] for line in lines[-SEARCHED_LINES:])
    return list(dict.fromkeys(_Hints(spec, text, scope).list_all()))


def list_fixed_port_hints(spec: ServiceSpec, status: str) -> Iterator[str]:
    """Yield the command for a native Node.js or Python server that never accepted a connection."""
    command = " ".join(get_argv(spec.task.container))
    runs_node = spec.task.driver == "process" and re.search(r"\b(?:node|npm|npx|yarn|pnpm|tsx)\b", command)
    runs_python = spec.task.driver == "process" and _PYTHON_SERVER.search(command)
    if not (runs_node or runs_python):
        return
    app = spec.annotations.labels.get(STACK_LABEL, spec.annotations.name)
    if found := re.search(r"the task listens on port (\d+) instead", status):
        reason, name, value = "to keep the code as it is", FIXED_PORT, found[1]
    elif not runs_node and not any(each.startswith(f"{FIXED_PORT}=") for each in spec.task.container.env):
        return
    else:
        reason, name, value = "if it listens only on localhost, and other computers may use it", LISTEN_ON_ALL, "1"
    if f"{name}={value}" not in spec.task.container.env:
        yield f"{reason}, run `swarmctl env set {app} {name}={value} && swarmctl deploy --name {app}`"


class _Hints:
    def __init__(self, spec: ServiceSpec, text: str, scope: HintScope) -> None:
        self._spec = spec
        self._text = text
        self._app = spec.annotations.labels.get(STACK_LABEL, spec.annotations.name)
        self._env = parse_assignments(spec.task.container.env)
        self._deploy = scope.format_deploy_command(self._app)
        self._offered = scope.offered
        self._attached: dict[DatabaseKind, Attachment] = {}
        for each in sorted(list_attachments(spec), key=lambda each: each.prefix not in {"DATABASE", "REDIS"}):
            is_redis = each.prefix == "REDIS" or self._env.get(f"{each.prefix}_URL", "").startswith("redis")
            self._attached.setdefault(DatabaseKind.REDIS if is_redis else DatabaseKind.POSTGRES, each)

    def list_all(self) -> Iterator[str]:
        if _MISSING_ENV_FILE.search(self._text):
            yield (
                ".env is never uploaded; start the application without that file, and set its variables with "
                f"`swarmctl env set {self._app} --env-file .env`"
            )
        if "but settings are not configured" in self._text and not self._env.get("DJANGO_SETTINGS_MODULE"):
            yield f"Django has no settings module; run `swarmctl env set {self._app} DJANGO_SETTINGS_MODULE=VALUE`"
        missing = [name for name in log_errors.find_missing_variables(self._text) if not self._env.get(name)]
        yield from self._list_variable_hints(missing)
        if not any(map(find_database_field, missing)):
            yield from self._list_connection_hints()
        yield from self._list_driver_hints()
        yield from self._list_schema_hints()
        yield from (hint for pattern, hint in _EXPLANATIONS.items() if pattern.search(self._text))
        if self._spec.task.driver != "process" or self._env.get(PYTHON_VERSION):
            return
        if version := log_errors.find_older_python(self._text):
            yield (
                "if the application or its packages were written for an older Python, run "
                f"`swarmctl env set {self._app} {PYTHON_VERSION}={version} && {self._deploy}`"
            )

    def _is_offered(self, kind: DatabaseKind) -> bool:
        return FIXABLE_DATABASES.get(kind) in self._offered

    def _list_variable_hints(self, missing: Sequence[str]) -> Iterator[str]:
        fields = {name: field for name in missing if (field := find_database_field(name))}
        kinds = dict.fromkeys(each.kind for each in fields.values() if each.kind is not None)
        if any(each.kind is None for each in fields.values()) and not kinds.keys() - {DatabaseKind.REDIS}:
            kinds[DatabaseKind.POSTGRES] = None
        for kind in (each for each in kinds if not self._is_offered(each)):
            templates = map_database_variables(kind, fields)
            # An application reports only the first variable that it lacks.
            related = (each for name in templates for each in _list_related_names(name) if not self._env.get(each))
            advice = self._suggest_server(kind, templates | map_database_variables(kind, related))
            yield f"the application needs {', '.join(templates)}; {advice}"
        if others := [name for name in missing if name not in fields]:
            values = (f"{x}={'$(openssl rand -hex 32)' if is_generated_secret(x) else 'VALUE'}" for x in others)
            yield f"the application needs {', '.join(others)}; run `swarmctl env set {self._app} {' '.join(values)} && {self._deploy}`"

    def _list_connection_hints(self) -> Iterator[str]:
        down = set()
        for kind, link in self._attached.items():
            port = re.search(r"@127\.0\.0\.1:(\d+)", self._env.get(f"{link.prefix}_URL", ""))
            if log_errors.has_connection_failure(self._text, port[1] if port else link.name):
                down.add(kind)
                if (name := f"{link.prefix}_URL") in get_app_variables(self._spec):
                    yield f"nothing responds at the {name} from `env set`, which replaces the address of database {link.name}"
                else:
                    yield f"database {link.name} doesn't accept connections; run `swarmctl why {link.name}`"
        for kind in log_errors.find_unreachable_servers(self._text):
            if kind not in down and not self._is_offered(kind):
                yield self._describe_unreachable(kind)

    def _describe_unreachable(self, kind: DatabaseKind) -> str:
        if (link := self._attached.get(kind)) is None:
            return f"no {ENGINE_NAMES[kind]} database is attached; {self._suggest_server(kind, {})}"
        problem = f"the application doesn't use the address of database {link.name}"
        stored = map_database_variables(kind, get_app_variables(self._spec))
        if stored:
            unset = f"swarmctl env unset {self._app} {' '.join(stored)}"
            command = f"{self._format_attach(link, stored)} && {unset} && {self._deploy}"
            return f"{problem}, because `env set` takes precedence; run `{command}`"
        templates = map_database_variables(
            kind, _list_related_names("REDIS_HOST" if kind is DatabaseKind.REDIS else "DB_HOST")
        )
        return (
            f"{problem}; if the code has a fixed address, replace that with the variable {link.prefix}_URL, and deploy "
            f"again; if it reads other variables, name them, as in `{self._format_attach(link, templates)}`"
        )

    def _suggest_server(self, kind: DatabaseKind, templates: Mapping[str, str]) -> str:
        if kind in RECIPE_KINDS:
            return (
                f"to run {ENGINE_NAMES[kind]}, follow the steps that `{format_recipe_command(kind, self._app)}` prints"
            )
        if link := self._attached.get(kind):
            return f"run `{self._format_attach(link, templates)} && {self._deploy}`"
        name = f"{self._app}_redis --engine valkey" if kind is DatabaseKind.REDIS else f"{self._app}_db"
        default = "REDIS_URL" if kind is DatabaseKind.REDIS else "DATABASE_URL"
        flags = _format_flags(each for each in templates.items() if each[0] != default)
        return f"run `swarmctl db create {name} --attach {self._app}{flags} && {self._deploy}`"

    def _format_attach(self, link: Attachment, templates: Mapping[str, str]) -> str:
        return f"swarmctl db attach {shlex.quote(link.name)} {self._app}{_format_flags(templates.items())}"

    def _list_driver_hints(self) -> Iterator[str]:
        if link := self._attached.get(DatabaseKind.POSTGRES):
            names = (f"{link.prefix}_URL", *(name for name, text in link.templates.items() if text == "{url}"))
            for pattern, (reason, template) in _URL_REMEDIES.items():
                if pattern.search(self._text):
                    yield f"{reason}: run `{self._format_attach(link, dict.fromkeys(names, template))} && {self._deploy}`"

    def _list_schema_hints(self) -> Iterator[str]:
        link, extensions = self._attached.get(DatabaseKind.POSTGRES), {*log_errors.find_missing_extensions(self._text)}
        if link is not None and extensions:
            flags = "".join(f" --extension {each}" for each in sorted(extensions))
            yield f"run `swarmctl db update {shlex.quote(link.name)}{flags} && {self._deploy}`"
        if link is not None and (unavailable := log_errors.find_unavailable_extension(self._text)):
            yield (
                f"managed PostgreSQL doesn't have {unavailable}; run your own server, as docs/guides/databases.md "
                f"describes, and set its address with `swarmctl env set {self._app} {link.prefix}_URL=VALUE`"
            )
        if "no such table: " in self._text:
            yield "the SQLite database has no tables; create them in a Procfile line such as `web: SETUP_COMMAND && START_COMMAND`"
        elif log_errors.has_missing_table(self._text):
            yield self._describe_missing_table()

    def _describe_missing_table(self) -> str:
        if is_unscheduled_job(self._spec):
            return "the job uses a table that no migration has created yet; check the order of its commands"
        if self._env.get(RELEASE_COMMAND):
            return f"a table is missing; run `{self._deploy}`, and check that {RELEASE_COMMAND} creates it"
        return (
            "a table is missing; to run the migrations before each release, run "
            f"`swarmctl env set {self._app} {RELEASE_COMMAND}=MIGRATE_COMMAND && {self._deploy}`"
        )


def _list_related_names(name: str) -> list[str]:
    """Return the usual names for the other parts of a database's address, such as ``DB_USER`` for ``DB_NAME``."""
    found = re.fullmatch(r"(\w+?)(?:HOST|PORT|NAME|USER|PASS|PASSWORD)", name)
    if found is None or found[1].endswith(("HOST", "USER", "_DB", "_DB_")):
        return []
    password = "PASSWORD" if found[1].endswith("_") or found[1] == "PG" else "PASS"
    database = {"POSTGRES_": "DB", "PG": "DATABASE"}.get(found[1], "NAME")
    return [f"{found[1]}{part}" for part in ("HOST", "PORT", database, "USER", password)]


def _format_flags(templates: Iterable[tuple[str, str]]) -> str:
    return "".join(f" --env {shlex.quote(f'{name}={text}')}" for name, text in templates)
