"""Turns the result of ``programs/django_probe.py`` into warnings, and into the commands and edits that end them.

The result comes from the application's own process, so its types allow only short text without control characters.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Annotated, Final, Literal

from msgspec import Meta

from swarmbus.features.applications.detection.python import (
    HOSTS_VARIABLE,
    KEY_VARIABLE,
    OVERRIDE_VARIABLE,
    WHITENOISE_VARIABLE,
)
from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import HintScope, SettingsReport
from swarmbus.kit.model.specs import ServiceSpec, get_argv
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, host_script, join_remedies, suggest, swarmctl
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.app_variables import is_app_process

SERVICES_MAX: Final = 8
"""The number of services that a release checks. Each takes one of the user's exec sessions."""
_HOSTS_MAX: Final = 10
_SERVER: Final = re.compile(r"gunicorn|uvicorn|daphne|hypercorn|granian|waitress|uwsgi|manage\.py")
_DEBUG_RISK: Final = "so error pages show source code and settings to every visitor"
_NEW_KEY: Final = '"$(openssl rand -hex 32)"'

_Flag = Literal["debug", "weak_key", "rejects_host", "needs_https", "needs_build"]
OVERRIDABLE: Final[dict[_Flag, str]] = {"debug": "DEBUG", "weak_key": "SECRET_KEY", "rejects_host": "ALLOWED_HOSTS"}
_Name = Annotated[str, Meta(pattern=r"\A[A-Za-z_][A-Za-z0-9_]{0,63}\Z")]
_CONTROLS_BUILD: Final = re.compile(
    r"(?i)(?:PYTHON(?!_ENV)|PIP_|UV_|NPM_|LD_)\w*|RELEASE_COMMAND|(?:PERSISTENT_)?PATHS?"
)
"""Variables that are never suggested. An operator's code could name one, and an admin would then run its value."""
_Change = Annotated[str, Meta(pattern=r"\A(?:key|url|commas|spaces|json|=[A-Za-z0-9_.]{0,100})\Z")]
_Path = Annotated[str, Meta(pattern=r"\A[\w ./:@+-]{0,200}\Z")]


class EffectiveSettings(FrozenStruct):
    kind: Literal["django", "unloadable", "flask", "other"]
    found: frozenset[_Flag] = frozenset()
    left: frozenset[_Flag] = frozenset()
    """The state with ``changes``."""
    changes: Annotated[dict[_Name, _Change], Meta(max_length=10)] = {}
    """For each variable to set, ``=VALUE``, ``key``, ``url``, or the format of a list of hosts."""
    script: _Path = ""
    unapplied: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    is_empty: bool = False
    """Whether the default database is a SQLite file without content."""
    ignores_url: bool = False
    """Whether all databases are SQLite files, although ``DATABASE_URL`` names a PostgreSQL server."""
    missing: str = ""
    """The unset variable that the settings read last before they failed. Only a setup gets this and the next fields."""
    read: tuple[_Name, ...] = ()
    database: tuple[str, str, str, str, str] = ("", "", "", "", "")
    """The default database's engine, name, host, port, and user."""
    sqlite_file: str = ""
    uses_redis: bool = False
    lacks_file_server: bool = False

    def __post_init__(self) -> None:
        if any(map(_CONTROLS_BUILD.fullmatch, self.changes)):
            raise ValueError("a change names a variable that selects code")


def may_run_django(spec: ServiceSpec, *, is_built: bool = False) -> bool:
    """Return whether a release reads a service's settings. It runs no command in the images of other programs."""
    container = spec.task.container
    is_own = is_built or is_app_process(spec)
    has_sign = any(map(_SERVER.search, get_argv(container))) or any(
        each.startswith("DJANGO_") for each in container.env
    )
    return bool(spec.endpoint.ports) and spec.task.driver != "fake" and (is_own or has_sign)


def has_django_command(spec: ServiceSpec) -> bool:
    argv = get_argv(spec.task.container)
    return bool(spec.endpoint.ports) and any(re.search(r"\w\.[wa]sgi\b|manage\.py", each) for each in argv)


def list_hosts(addresses: Sequence[PublishedAddress]) -> list[str]:
    """Return the hosts that visitors use, as entries of ALLOWED_HOSTS. A port's host name replaces a node's address."""
    named = [each for each in addresses if re.fullmatch(r"[^:]*[a-z][^:]*", each.host) and not each.node_address]
    hosts = (f"[{each.host}]" if ":" in each.host else each.host.removeprefix("*") for each in named or addresses)
    return list(dict.fromkeys(filter(None, hosts)))[:_HOSTS_MAX]


def format_site_url(addresses: Sequence[PublishedAddress]) -> str:
    ordered = sorted(addresses, key=lambda each: each.scheme != "https")
    return next((f"{each.scheme}://{each.authority}" for each in ordered), "")


class SettingsAdvice:
    """The problems of one Django service, and their fix."""

    def __init__(
        self,
        spec: ServiceSpec,
        addresses: Sequence[PublishedAddress],
        settings: EffectiveSettings,
        scope: HintScope = HintScope(),
    ) -> None:
        self._spec, self._settings, self._name = spec, settings, spec.annotations.name
        self._hosts, self._url = list_hosts(addresses), format_site_url(addresses)
        self._has_reported_problem = any(each.problem for each in addresses)
        self._app = shlex.quote(get_spec_stack(spec)) if is_app_process(spec) else ""
        self._offered, self._deploy = scope.offered, scope.format_deploy_command(self._app)
        self._variables = parse_assignments(spec.task.container.env)

    def build_report(self) -> SettingsReport:
        texts = {
            "debug": f"{self._name} runs Django with DEBUG = True, {_DEBUG_RISK}",
            "weak_key": f"{self._name} uses a SECRET_KEY from its source code, so its readers can forge signed data",
        }
        dangers = tuple(text for flag, text in texts.items() if flag in self._settings.found)
        is_offered = all(flag in self._offered for flag in OVERRIDABLE if flag in self._settings.found)
        return SettingsReport(
            service=self._name,
            dangers=dangers,
            **join_remedies("; ", self._suggest_steps(shows_values=False) if dangers else ()).fields,
            hints=tuple(self.list_steps()) if dangers and not is_offered else (),
            ignores_database=self._settings.ignores_url,
            warnings=(*self._list_database_warnings(), *self._list_https_warnings()),
        )

    def list_steps(self) -> Iterator[str]:
        return map(str, self._suggest_steps(shows_values=True))

    def _suggest_steps(self, *, shows_values: bool) -> Iterator[Remedy | str]:
        """Yield the steps that fix all problems, in order. Without ``shows_values``, they have no current value."""
        settings, assignments = self._settings, []
        overrides = self._list_override_changes()
        changes = overrides or ({"SECRET_KEY": "key"} if "weak_key" in settings.left else {})
        for name, change in (settings.changes | changes).items():
            old = self._variables.get(name, "") if change in {"commas", "spaces", "json"} else ""
            if old and (not shows_values or "{{" in old):  # `env set` would store a template as literal text.
                yield f"add {', '.join(self._hosts)} to the variable {name}"
            else:
                assignments.append(f"{name}={self._format_value(change, old)}")
        if "needs_https" in settings.left - settings.found:
            action = suggest("set `x-ingress: {host: NAME, tls: auto}` on port 443")
            if self._app:
                app = get_spec_stack(self._spec)
                action = suggest("run ", swarmctl("app domain add", Placeholder("HOST"), "-a", app))
            yield suggest("the production settings redirect to HTTPS, so first ", action)
        if assignments and not self._app:
            yield f"set these variables in the stack file, and deploy again: {' '.join(assignments)}"
        elif assignments:
            command = f"swarmctl env set {self._app} {' '.join(assignments)}"
            if overrides:
                command += f" && {self._deploy}"
            elif "needs_build" in settings.left - settings.found:  # Pages fail until collectstatic has run.
                command += f" --check-path none && {self._deploy}"
            yield suggest("run ", host_script(command))
        edits = {
            "debug": "write `DEBUG = False`",
            "rejects_host": f"add {', '.join(map(json.dumps, self._hosts))} to ALLOWED_HOSTS",
            "weak_key": 'write `import os; SECRET_KEY = os.environ["SECRET_KEY"]`',
        }
        if not overrides and (needed := [text for flag, text in edits.items() if flag in settings.left]):
            yield f"in the settings, {', '.join(needed)}, and deploy again"

    def _list_override_changes(self) -> dict[str, str]:
        """Return the changes that replace edits of the settings, if a build can override those."""
        settings, variables = self._settings, self._variables
        names = [name for flag, name in OVERRIDABLE.items() if flag in settings.left]
        listed = self._list_overridden()
        if not self._app or self._spec.task.driver != "process" or not set(names) - set(listed):
            return {}
        changes = {}
        if "SECRET_KEY" in names and not variables.get(KEY_VARIABLE):
            changes[KEY_VARIABLE] = "key"
        if "ALLOWED_HOSTS" in names:
            changes[HOSTS_VARIABLE] = "commas"
        if "DEBUG" in names and WHITENOISE_VARIABLE not in variables:
            changes[WHITENOISE_VARIABLE] = "=1"
        changes[OVERRIDE_VARIABLE] = "=" + ",".join(dict.fromkeys((*listed, *names)))
        return changes

    def _list_overridden(self) -> list[str]:
        known = (*OVERRIDABLE.values(), "DATABASES", "SECURE_SSL_REDIRECT")
        return [each for each in known if each in self._variables.get(OVERRIDE_VARIABLE, "")]

    def _list_https_warnings(self) -> Iterator[str]:
        """Report a redirect that the check of the ports hasn't seen, because its path is exempt or it is disabled."""
        if "needs_https" in self._settings.found and self._app and not self._has_reported_problem:
            yield f"{self._name} requires HTTPS; run `swarmctl app domain add HOST --app {self._app}`"

    def _format_value(self, change: str, old: str) -> str:
        if change == "key":
            return _NEW_KEY
        if change == "json":
            return shlex.quote(json.dumps([*re.findall(r"""["']([^"']+)["']""", old), *self._hosts]))
        if mark := {"commas": ",", "spaces": " "}.get(change):
            return shlex.quote(mark.join(filter(None, (old, *self._hosts))))
        return shlex.quote(self._url if change == "url" else change[1:])

    def _list_database_warnings(self) -> Iterator[str]:
        settings = self._settings
        script = shlex.quote(settings.script or "manage.py")
        migrate = f"run `swarmctl exec {self._name} python {script} migrate`"
        if settings.is_empty:
            yield f"the database of {self._name} has no tables\n  hint: {migrate}"
        elif settings.unapplied:
            yield f"the database of {self._name} has unapplied migrations ({settings.unapplied})\n  hint: {migrate}"


def judge_debug_page(spec: ServiceSpec, response: bytes) -> SettingsReport | None:
    """Return the report for a response that only Django's debug mode or Werkzeug's debugger sends."""
    name, app = spec.annotations.name, get_spec_stack(spec)
    if b"<code>DEBUG = True</code>" in response:
        danger = f"{name} runs Django with DEBUG = True, {_DEBUG_RISK}"
        fix: Remedy | str = "set DEBUG = False and ALLOWED_HOSTS in the settings, and deploy again"
    elif b"EVALEX" in response:
        danger = f"{name} serves Werkzeug's debugger, so error pages show source code and a console to every visitor"
        fix = "remove debug=True, --debug, or FLASK_DEBUG from the application, and deploy again"
        variables = parse_assignments(spec.task.container.env)
        if is_app_process(spec) and variables.get("FLASK_DEBUG", "").lower() not in {"", "0", "false", "no"}:
            fix = suggest("run ", swarmctl("env set", app, "FLASK_DEBUG=0"))
    else:
        return None
    return SettingsReport(service=name, dangers=(danger,), **suggest(fix).fields, hints=(str(fix),))
