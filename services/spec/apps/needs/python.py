"""Finds the needs of a Python application."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from swarmbus.spec.apps.needs.model import AppNeeds, Migration, VariableNeed
from swarmbus.spec.apps.needs.python_databases import (
    build_trial_variables,
    find_main_database,
    find_mongodb,
    find_redis,
    list_sqlite_files,
)
from swarmbus.spec.apps.needs.python_evaluator import Evaluator
from swarmbus.spec.apps.needs.python_program import Program, find_program
from swarmbus.spec.apps.needs.python_values import NONE
from swarmbus.spec.apps.needs.python_variables import find_production_variables, list_variables

_MIGRATES: Final = re.compile(r"(?:manage\.py|django-admin|-m django) +migrate\b|\b(?:db|alembic|aerich)\b.* upgrade\b")
_MIGRATION_CALL: Final = re.compile(r"flask_migrate\.upgrade|alembic\.command\.upgrade")


def detect_python_needs(directory: Path, processes: Mapping[str, str], env: Mapping[str, str]) -> AppNeeds | None:
    """Return the needs of a Python application, or None if the processes run no Python program."""
    if (program := find_program(directory, processes)) is None:
        return None
    production = find_production_variables(program, env)
    env = {**env, **{each.name: each.value for each in production if each.is_required}}
    run = unattached = program.evaluate(env, is_deep=True)
    main = find_main_database(program, env, run)
    if main is not None and main.variables:
        env = {**build_trial_variables(main), **env}
        run = program.evaluate(env, is_deep=True)
    databases = tuple(filter(None, (main or find_mongodb(program, run), find_redis(program, env, run))))
    variables: dict[str, VariableNeed] = {}
    for each in (*production, *list_variables(program, env, run)):
        if not any(each.name in database.variables for database in databases):
            variables.setdefault(each.name, each)
    return AppNeeds(
        databases=databases,
        variables=tuple(variables.values()),
        migration=None if _MIGRATES.search(program.commands) else _find_migration(program, run),
        sqlite_files=list_sqlite_files(program, unattached),
    )


def _find_migration(program: Program, run: Evaluator) -> Migration | None:
    modules = program.modules
    if program.manage_script:
        has_none = run.settings and not run.settings.get("DATABASES", NONE).data
        return (
            None
            if has_none
            else _build_migration(modules.root, "python manage.py migrate --noinput", program.manage_script)
        )
    if any(_MIGRATION_CALL.fullmatch(each.name) for each in run.calls):
        return None
    for root in dict.fromkeys((modules.root, "")):
        script = posixpath.join(root, "migrations/env.py")
        if "flask-migrate" in program.packages and modules.has_file(script) and program.entries:
            file, name = program.entries[0]
            module = file.removeprefix(f"{root}/").removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            # Unlike the option --app, the variable also works before Flask 2.2.
            target = shlex.quote(f"{module}:{name}" if name else module)
            return _build_migration(root, f"FLASK_APP={target} python -m flask db upgrade", script)
        if modules.has_file(config := posixpath.join(root, "alembic.ini")):
            return _build_migration(root, "python -m alembic upgrade head", config)
        if "[tool.aerich]" in modules.read(config := posixpath.join(root, "pyproject.toml")):
            return _build_migration(root, "aerich upgrade", config)
    return None


def _build_migration(root: str, command: str, source: str) -> Migration:
    return Migration(f"cd {shlex.quote(root)} && {command}" if root else command, source)
