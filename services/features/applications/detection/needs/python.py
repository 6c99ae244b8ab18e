"""Finds the needs of a Python application."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.needs.data_risks import list_remote_kinds
from swarmbus.features.applications.detection.needs.model import AppNeeds, Migration, Site, VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.python_databases import (
    build_trial_variables,
    find_main_database,
    find_mongodb,
    find_redis,
    find_unmapped_database,
    has_remote_database,
    list_sqlite_files,
)
from swarmbus.features.applications.detection.needs.python_evaluator import Evaluator
from swarmbus.features.applications.detection.needs.python_listeners import list_listener_variables
from swarmbus.features.applications.detection.needs.python_overrides import (
    find_fixed_database,
    has_fixed_part,
    list_override_variables,
    warn_about_flask_key,
)
from swarmbus.features.applications.detection.needs.python_program import Program, find_program
from swarmbus.features.applications.detection.needs.python_tables import (
    find_table_creation,
    format_django_table_creation,
)
from swarmbus.features.applications.detection.needs.python_values import NONE
from swarmbus.features.applications.detection.needs.python_variables import find_production_variables, list_variables
from swarmbus.features.applications.detection.python import WHITENOISE_VARIABLE, lacks_static_file_server
from swarmbus.features.releases.interface.attachments import DatabaseKind

_MIGRATES: Final = re.compile(r"(?:manage\.py|django-admin|-m django) +migrate\b|\b(?:db|alembic|aerich)\b.* upgrade\b")
_SETS_ALEMBIC_URL: Final = re.compile(
    r"""set_\w+_option|os\.environ|getenv|settings|url["']\] *=|import.*\bengine\b|_UR[LI]"""
)
_MIGRATION_CALL: Final = re.compile(r"flask_migrate\.upgrade|alembic\.command\.upgrade")


def detect_python_needs(
    directory: Path, processes: Mapping[str, str], env: Mapping[str, str], site: Site
) -> AppNeeds | None:
    """Return the needs of a Python application, or None if the processes run no Python program."""
    if (program := find_program(directory, processes)) is None:
        return None
    production = find_production_variables(program, env)
    env = {**env, **{each.name: each.value for each in production if each.is_required}}
    run = unattached = program.evaluate(env, is_deep=True)
    is_built = program.manage_script and processes.get("web") and not site.is_image
    main = find_main_database(program, env, run)
    fixed = find_fixed_database(program, env, run, site) if is_built and main is None else None
    if is_built and main and has_fixed_part(program, env, main, site):
        fixed = main._replace(variables={**main.variables, "DATABASE_URL": "{url}"})
    main = fixed or main
    if main is None or not main.variables:
        main = find_unmapped_database(program, run) or main
    if main is not None and main.variables:
        env = {**build_trial_variables(main), **env}
        run = program.evaluate(env, is_deep=True)
    databases = tuple(filter(None, (main or find_mongodb(program, run), find_redis(program, env, run))))
    variables: dict[str, VariableNeed] = {}
    for each in (*production, *list_variables(program, env, run)):
        if not any(each.name in database.variables for database in databases):
            variables.setdefault(each.name, each)
    if is_built:
        overrides = list_override_variables(program, env, variables.values(), site.host, has_fixed_database=bool(fixed))
        variables |= {each.name: each for each in overrides}
    if is_built and WHITENOISE_VARIABLE not in env and lacks_static_file_server(directory, program.files):
        source = "django.contrib.staticfiles"
        variables[WHITENOISE_VARIABLE] = VariableNeed(WHITENOISE_VARIABLE, VariableRole.PRODUCTION, source, "1")
    if not site.is_image:
        variables |= {each.name: each for each in list_listener_variables(program, processes.get("web", ""), env)}
    remote = list_remote_kinds(databases, {name: x.default.text for name, x in unattached.environment.reads.items()})
    if has_remote_database(unattached):
        remote += (main.kind if main else DatabaseKind.POSTGRES,)
    sqlite_files = list_sqlite_files(program, unattached)
    return AppNeeds(
        databases=databases,
        variables=tuple(variables.values()),
        migration=_find_migration(program, program.evaluate(env), () if main else sqlite_files),
        sqlite_files=sqlite_files,
        vulnerabilities=tuple(warn_about_flask_key(program, env, variables.values())),
        remote_kinds=tuple(dict.fromkeys(remote)),
    )


def _find_migration(program: Program, run: Evaluator, sqlite_files: Sequence[str]) -> Migration | None:
    modules = program.modules
    if program.manage_script and (command := format_django_table_creation(program, run)):
        return _build_migration(modules.root, command, "models without migration files")
    if _MIGRATES.search(program.commands) or any(_MIGRATION_CALL.fullmatch(each.name) for each in run.calls):
        return None
    if program.manage_script:
        if run.settings and not run.settings.get("DATABASES", NONE).data:
            return None
        return _build_migration(modules.root, "python manage.py migrate --noinput", program.manage_script)
    for root in dict.fromkeys((modules.root, "")):
        script, option = _find_flask_migrations(program, root)
        if "flask-migrate" in program.packages and modules.has_file(script) and (entry := program.entry):
            module = entry.file.removeprefix(f"{root}/").removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            name = f"{entry.name}({entry.argument!r})" if entry.argument else entry.name
            # Unlike the option --app, the variable also works before Flask 2.2.
            target = shlex.quote(f"{module}:{name}" if name else module)
            return _build_migration(root, f"FLASK_APP={target} python -m flask db upgrade{option}", script)
        if _is_alembic_usable(program, root, config := posixpath.join(root, "alembic.ini")):
            return _build_migration(root, "python -m alembic upgrade head", config)
        if "[tool.aerich]" in modules.read(config := posixpath.join(root, "pyproject.toml")):
            return _build_migration(root, "aerich upgrade", config)
    return find_table_creation(program, run, sqlite_files)


def _find_flask_migrations(program: Program, root: str) -> tuple[str, str]:
    """Return Flask-Migrate's script, and the option for its directory if that is inside the application's package."""
    usual = posixpath.join(root, "migrations/env.py")
    scripts = {posixpath.join(posixpath.dirname(each), "migrations/env.py") for each in program.files}
    nested = [each for each in scripts if each.startswith(posixpath.join(root, "")) and program.modules.has_file(each)]
    is_ambiguous = len(nested) != 1 or not nested[0].isprintable()
    if program.modules.has_file(usual) or is_ambiguous or "current_app" not in program.modules.read(nested[0]):
        return usual, ""
    return nested[0], f" --directory {shlex.quote(posixpath.dirname(nested[0].removeprefix(f'{root}/')))}"


def _is_alembic_usable(program: Program, root: str, config: str) -> bool:
    """Return whether Alembic is configured, and not tied to the address of its author's database server."""
    if not (text := program.modules.read(config)):
        return False
    location = re.search(r"(?m)^script_location *= *(?:%\(here\)s/)?(\S+)", text)
    script = program.modules.read(posixpath.join(root, location[1] if location else "alembic", "env.py"))
    has_fixed_server = re.search(r"(?m)^sqlalchemy\.url *= *(?:postgres|mysql)", text)
    return not has_fixed_server or not script or bool(_SETS_ALEMBIC_URL.search(script))


def _build_migration(root: str, command: str, source: str) -> Migration:
    return Migration(f"cd {shlex.quote(root)} && {command}" if root else command, source)
