"""Finds the settings that are unfit for production and that no variable of the project controls."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from swarmbus.features.applications.detection.needs.model import Site, VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.python_databases import build_trial_variables, receives_address
from swarmbus.features.applications.detection.needs.python_evaluator import Evaluator
from swarmbus.features.applications.detection.needs.python_program import Program
from swarmbus.features.applications.detection.needs.python_values import NONE, Value, collect_reads, walk_values
from swarmbus.features.applications.detection.needs.variable_names import map_database_variables
from swarmbus.features.applications.detection.python import HOSTS_VARIABLE, KEY_VARIABLE, OVERRIDE_VARIABLE
from swarmbus.features.releases.interface.attachments import DatabaseKind, DatabaseNeed

_TRIAL_HOST: Final = "trial.example.net"
_DEVELOPMENT_HOST: Final = re.compile(r"[\w-]*|127\.0\.0\.1|0\.0\.0\.0|::1|host\.docker\.internal")
"""Matches the developer's own host, and the name of a Compose service."""
_NEEDS_MYSQL: Final = re.compile(r"\.(?:raw|cursor|extra)\(|RunSQL|RawSQL|django_mysql|managed\W+False")
"""Matches SQL that may work only in MySQL, and models for tables that already exist there."""


def find_fixed_database(program: Program, env: Mapping[str, str], run: Evaluator, site: Site) -> DatabaseNeed | None:
    """Return the need for PostgreSQL if the settings have the address of a development server."""
    database = run.settings.get("DATABASES", NONE).get("default")
    engine, host = database.get("ENGINE"), database.get("HOST")
    if not _may_replace_database(env, site):
        return None
    if not host.is_known or host.reads or not _DEVELOPMENT_HOST.fullmatch(host.text):
        return None
    source = f"DATABASES in {_find_settings_file(program, run)}"
    if engine.text == "django.db.backends.mysql" and _is_portable(program, run):
        source += "; it replaces MySQL, and starts empty"
    elif "postg" not in engine.text:
        return None
    variables = map_database_variables(DatabaseKind.POSTGRES, sorted(collect_reads([database])))
    return DatabaseNeed(DatabaseKind.POSTGRES, source, {**variables, "DATABASE_URL": "{url}"})


def has_fixed_part(program: Program, env: Mapping[str, str], need: DatabaseNeed, site: Site) -> bool:
    """Return whether the variables of a PostgreSQL database control only a part of its address in the settings."""
    if need.kind is not DatabaseKind.POSTGRES or need.variables.keys() & env or not _may_replace_database(env, site):
        return False
    database = program.evaluate({**env, **build_trial_variables(need)}).settings.get("DATABASES", NONE).get("default")
    is_split = "{host}" in need.variables.values() and "{url}" not in need.variables.values()
    return is_split and "postg" in database.get("ENGINE").text and not receives_address(database)


def _may_replace_database(env: Mapping[str, str], site: Site) -> bool:
    # If the application has worked, the server in its settings has its data.
    return "DATABASES" in _list_overridden(env) if OVERRIDE_VARIABLE in env else not site.has_worked


def _is_portable(program: Program, run: Evaluator) -> bool:
    has_one = len(run.settings["DATABASES"].data) == 1
    return has_one and not any(_NEEDS_MYSQL.search(program.modules.read(each)) for each in program.files)


def list_override_variables(
    program: Program, env: Mapping[str, str], own: Collection[VariableNeed], host: str, *, has_fixed_database: bool
) -> Iterator[VariableNeed]:
    """Yield the variables that override settings. ``own`` has the needs for the variables that the project reads."""
    run = _evaluate_with_own(program, env, own)
    names = [*_list_unfit_settings(run, host), *(["DATABASES"] if has_fixed_database else [])]
    listed = _list_overridden(env) if OVERRIDE_VARIABLE in env else names
    source = _find_settings_file(program, run)
    if "SECRET_KEY" in listed:
        yield VariableNeed(KEY_VARIABLE, VariableRole.SECRET, source)
    if "ALLOWED_HOSTS" in listed:
        yield VariableNeed(HOSTS_VARIABLE, VariableRole.HOST, source, "{host}")
    if names and OVERRIDE_VARIABLE not in env:
        yield VariableNeed(OVERRIDE_VARIABLE, VariableRole.PRODUCTION, source, ",".join(names))


def warn_about_flask_key(program: Program, env: Mapping[str, str], own: Collection[VariableNeed]) -> Iterator[str]:
    """Yield a warning if a Flask application's key is a literal."""
    if program.manage_script or "flask" not in program.packages:
        return
    key = _evaluate_with_own(program, env, own).settings.get("SECRET_KEY", NONE)
    if (key.text or isinstance(key.data, bytes)) and not key.reads:
        yield (
            "Flask's secret key is in the source code, so its readers can forge sessions\n"
            '  hint: edit the code to read os.environ["SECRET_KEY"]; the next deployment then offers to generate a key'
        )


def _evaluate_with_own(program: Program, env: Mapping[str, str], own: Collection[VariableNeed]) -> Evaluator:
    trial = {
        each.name: each.value.replace("{host}", _TRIAL_HOST).replace("{url}", f"https://{_TRIAL_HOST}") or "trial"
        for each in own
        if each.role in {VariableRole.SECRET, VariableRole.HOST}
    }
    return program.evaluate({**env, **trial})


def _list_overridden(env: Mapping[str, str]) -> list[str]:
    return env[OVERRIDE_VARIABLE].replace(",", " ").split()


def _find_settings_file(program: Program, run: Evaluator) -> str:
    return program.modules.find(program.find_settings_module(run)) or program.manage_script


def _list_unfit_settings(run: Evaluator, host: str) -> Iterator[str]:
    debug, key = run.settings.get("DEBUG", NONE), run.settings.get("SECRET_KEY", NONE)
    if debug.is_known and debug.data and not debug.reads:
        yield "DEBUG"
    is_literal = isinstance(key.data, str) and not key.reads
    if any(re.fullmatch(r"django_(?:on_)?heroku\.settings", each.name) for each in run.calls):
        # The package accepts every host. It also reads SECRET_KEY, which may be set already.
        if is_literal and run.environment.read(Value("SECRET_KEY"), NONE).data is None:
            yield "SECRET_KEY"
        return
    if is_literal:
        yield "SECRET_KEY"
    hosts = run.settings.get("ALLOWED_HOSTS", Value([]) if "INSTALLED_APPS" in run.settings else NONE)
    if isinstance(hosts.data, list) and not any(_may_accept(each, host) for each in walk_values([hosts])):
        yield "ALLOWED_HOSTS"


def _may_accept(entry: Value, host: str) -> bool:
    pattern = entry.text.lower()
    if not entry.is_known or pattern == "*" or _TRIAL_HOST in pattern:
        return True
    return bool(host) and (pattern == host or (pattern.startswith(".") and f".{host}".endswith(pattern)))
