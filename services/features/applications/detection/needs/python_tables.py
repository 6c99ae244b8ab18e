"""Finds the command that creates the tables of a Python application that has no migrations.

The application's own command, such as ``flask init-db``, is never used, because it often drops the tables first.
"""

from __future__ import annotations

import ast
import json
import posixpath
import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from swarmbus.features.applications.detection.needs.model import Migration
from swarmbus.features.applications.detection.needs.python_evaluator import Evaluator
from swarmbus.features.applications.detection.needs.python_program import Program
from swarmbus.features.applications.detection.needs.python_values import NONE, Function, Unknown, walk_values
from swarmbus.features.applications.detection.source_tree import find_source_files

_CREATES_TABLES: Final = re.compile(r".*\.(?:create_all|executescript)")
_CREATES_ON_REQUEST: Final = re.compile(r"before_(?:app_)?(?:first_)?request\b[^@]{0,300}create_all\(")
_RUNS_SETUP: Final = re.compile(r"create_all|(?:init|create|setup)[-_ ]?(?:db|database|tables)|db[-_ ](?:init|create)")
_CREATES_IF_MISSING: Final = re.compile(r"(?i)create\s+table\s+if\s+not\s+exists|\.create_all\(")
_CHANGES_DATA: Final = re.compile(
    r"(?i)\b(?:drop|alter|truncate|insert|replace|update|delete|remove|unlink|rmtree|add|input|run|open)(?:_all)?\b"
    r"|create\s+(?:table|index)\s+(?!\s|if\b)"
)
_MIGRATIONS: Final = ("migrations", "alembic")
_ANY_TABLE: Final = "select 1 from sqlite_master"
_PLAIN_PATH: Final = re.compile(r"\w[\w./-]{0,200}")
_DJANGO_MODEL: Final = re.compile(r"(?m)^class \w+\([\w., ]{0,200}\b(?:Model|Abstract(?:Base)?User)\b")
_DJANGO_LABEL: Final = re.compile(r"""(?m)^ +label *= *["'](\w+)""")
_DJANGO_APPS_MAX: Final = 20
_HELPERS_MAX: Final = 10


def find_table_creation(program: Program, run: Evaluator, sqlite_files: Sequence[str]) -> Migration | None:
    """Return a command that creates only missing tables, or None if the application's startup creates them.

    ``sqlite_files`` must be empty if the application may use a database server.
    """
    if _RUNS_SETUP.search(program.commands) or any(_CREATES_TABLES.fullmatch(each.name) for each in run.calls):
        return None
    return _find_models(program, run) or _find_schema_file(program, sqlite_files) or _find_function(program, run)


def format_django_table_creation(program: Program, run: Evaluator) -> str:
    """Return a command that also creates the missing tables of the models without migrations, if there are any."""
    if re.search(r"makemigrations|syncdb", program.commands) or "MIGRATION_MODULES" in run.settings:
        return ""
    if not (labels := list(dict.fromkeys(_list_unmigrated_apps(program, run)))[:_DJANGO_APPS_MAX]):
        return ""
    # The tables that these models refer to must exist first, but Django's other tables refer to the user's.
    first = ', "auth"' if run.settings.get("AUTH_USER_MODEL", NONE).text.partition(".")[0] in labels else ""
    lines = (
        "from django.conf import settings",
        "from django.core.management import call_command as run",
        "from django.db.migrations.loader import MigrationLoader",
        "files = MigrationLoader(None, load=False); files.load_disk()",
        # Otherwise, --run-syncdb skips an app with an empty package of migrations. Those added later still run.
        f"apps = set({json.dumps(labels)}) - set(dict(list(files.disk_migrations)))",
        "settings.MIGRATION_MODULES = dict.fromkeys(apps)",
        f'run("migrate"{first}, interactive=False, fake_initial=True)',
        'run("migrate", interactive=False, run_syncdb=True)',
    )
    return f"python manage.py shell -c {shlex.quote('; '.join(lines))}"


def _list_unmigrated_apps(program: Program, run: Evaluator) -> Iterator[str]:
    modules = program.modules
    for entry in walk_values([run.settings.get("INSTALLED_APPS", NONE)]):
        name = entry.text.partition(".apps.")[0] if entry.text.rpartition(".")[2][:1].isupper() else entry.text
        if not (file := modules.find(f"{name}.models")) or not _DJANGO_MODEL.search(modules.read(file)):
            continue
        directory = posixpath.dirname(file.removesuffix("/__init__.py"))
        if not any((modules.directory / directory / "migrations").glob("[!_]*.py")):
            label = _DJANGO_LABEL.search(modules.read(posixpath.join(directory, "apps.py")))
            yield label[1] if label else name.rpartition(".")[2]


def _find_models(program: Program, run: Evaluator) -> Migration | None:
    modules, entry = program.modules, program.entry
    source = next((each.file for each in run.calls if each.name == "flask_sqlalchemy.SQLAlchemy"), "")
    if not source or entry is None or entry.file not in run.loaded:
        return None
    texts = [modules.read(each) for each in run.loaded]
    parents = (modules.root, posixpath.dirname(source))
    has_migrations = any(modules.has_file(posixpath.join(x, y, "env.py")) for x in parents for y in _MIGRATIONS)
    if has_migrations or any(map(_CREATES_ON_REQUEST.search, texts)) or not any(".Model" in each for each in texts):
        return None
    name = entry.name or ("app" if "app" in run.loaded[entry.file].names else "application")
    module = entry.file.removeprefix(f"{modules.root}/").removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    app = run.loaded[entry.file].names.get(name, NONE).data
    is_factory = isinstance(app, Function) and bool(entry.name)
    if not (is_factory or app == Unknown("flask.Flask()")) or not all(map(str.isidentifier, module.split("."))):
        return None
    if entry.is_script and "__main__" not in modules.read(entry.file):  # Importing it would start the server.
        return None
    argument = f'"{entry.argument}"' if entry.argument else ""
    lines = (
        f"from {module} import {name}",
        *([f"app = {name}({argument})"] if is_factory else [f"app = {name}"] * (name != "app")),
        "app.app_context().push()",
        # Before Flask-SQLAlchemy 3, the extension is an object that has the database.
        'db = app.extensions["sqlalchemy"]',
        'getattr(db, "db", db).create_all()',
    )
    command = f"python -c {shlex.quote('; '.join(lines))}"
    return Migration(f"cd {shlex.quote(modules.root)} && {command}" if modules.root else command, f"models in {source}")


def _find_function(program: Program, run: Evaluator) -> Migration | None:
    """Return a call of the function that creates missing tables only if the server's module runs as a script."""
    modules, entry = program.modules, program.entry
    if entry is None or entry.is_script or entry.file not in run.loaded:
        return None
    names = run.loaded[entry.file].names
    module = entry.file.removeprefix(f"{modules.root}/").removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    blocks = (x for x in modules.parse(entry.file) if isinstance(x, ast.If) and _is_main_test(x.test))
    calls = (x for each in blocks for x in ast.walk(each) if isinstance(x, ast.Call) and not (x.args or x.keywords))
    for name in (each.func.id for each in calls if isinstance(each.func, ast.Name)):
        function = names.get(name, NONE).data
        if not isinstance(function, Function) or not isinstance(function.node, ast.FunctionDef):
            continue
        text = _read_with_helpers(program, function)
        is_repeatable = _CREATES_IF_MISSING.search(text) and not _CHANGES_DATA.search(text)
        if function.node in run.uncalled and is_repeatable and all(map(str.isidentifier, module.split("."))):
            is_flask = names.get(entry.name, NONE).data == Unknown("flask.Flask()")
            context = f"m.{entry.name}.app_context().push(); " if is_flask else ""
            command = f"python -c {shlex.quote(f'import {module} as m; {context}m.{name}()')}"
            directory = f"cd {shlex.quote(modules.root)} && " if modules.root else ""
            return Migration(directory + command, f"{name} in {entry.file}")
    return None


def _is_main_test(node: ast.expr) -> bool:
    return isinstance(node, ast.Compare) and isinstance(node.left, ast.Name) and node.left.id == "__name__"


def _read_with_helpers(program: Program, function: Function) -> str:
    """Return the source of a function and of those that it calls by name, or an empty string if there are many."""
    found, texts = [function], []
    for each in found:
        if len(found) > _HELPERS_MAX:
            return ""
        texts += program.modules.read_lines(each.scope.file)[each.node.lineno - 1 : each.node.end_lineno]
        used = (each.scope.names.get(x.id, NONE).data for x in ast.walk(each.node) if isinstance(x, ast.Name))
        found += (x for x in dict.fromkeys(y for y in used if isinstance(y, Function)) if x not in found)
    return re.sub(r"(?i)\bon\s+(?:delete|update)\b", "", "\n".join(texts))


def _find_schema_file(program: Program, sqlite_files: Sequence[str]) -> Migration | None:
    """Return a command that runs the schema's script only if the database is empty."""
    found = (each.as_posix() for each in find_source_files(program.modules.directory, ".sql"))
    schemas = [each for each in found if posixpath.basename(each) == "schema.sql"]
    if len(schemas) != 1 or len(sqlite_files) != 1 or not all(map(_PLAIN_PATH.fullmatch, (*schemas, *sqlite_files))):
        return None
    if not any("schema.sql" in program.modules.read(each) for each in program.files):
        return None
    # The script runs in memory, so that a failure leaves the database empty for the next attempt.
    code = (
        f'import sqlite3, sys; db = sqlite3.connect("{sqlite_files[0]}"); '
        f'db.execute("{_ANY_TABLE}").fetchone() and sys.exit(); new = sqlite3.connect(":memory:"); '
        f'new.executescript(open("{schemas[0]}").read()); new.commit(); new.backup(db)'
    )
    parent = posixpath.dirname(sqlite_files[0])
    return Migration(f"{f'mkdir -p {parent} && ' if parent else ''}python -c {shlex.quote(code)}", schemas[0])
