"""Derives an application's needs from its dependency lists, its example variable files, and its Dockerfile."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.command_tokens import list_command_lines
from swarmbus.features.applications.detection.needs.dependencies import read_dependencies
from swarmbus.features.applications.detection.needs.example_variables import list_example_variables
from swarmbus.features.applications.detection.needs.model import AppNeeds, Migration, VariableRole
from swarmbus.features.applications.detection.needs.variable_names import classify_variable, map_database_variables
from swarmbus.features.applications.detection.node import read_node_package
from swarmbus.features.applications.detection.source_tree import read_source_text
from swarmbus.features.applications.detection.static_site import is_static_site
from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseNeed

_REDIS_QUEUES: Final = r"(?:django-|flask-)?rq2?|arq|bull(?:mq)?|bee-queue|hibiken/asynq"
_OTHER_QUEUES: Final = r"celery|dramatiq|huey"
"""These have several brokers, and use Redis if its driver is installed too."""
_DRIVERS: Final = {
    DatabaseKind.POSTGRES: r"psycopg.*|asyncpg|pg8000|pg|pg-promise|(?:.*/)?postgres(?:ql)?|jackc/pgx|lib/pq",
    DatabaseKind.MYSQL: r"(?:py|aio|.*/)?mysql(?:2|client|-connector-python)?|mariadb",
    DatabaseKind.MONGODB: r"(?:flask-)?pymongo|motor|mongo(?:db|ose|engine|-driver)",
    DatabaseKind.REDIS: r"(?:io|django-|channels-|.*/|.*/go-)?redis|" + _REDIS_QUEUES,
}
_SELECTOR: Final = re.compile(r"(?:DB|DATABASE)_(?:CLIENT|TYPE|DIALECT)")
_LIBRARY_VARIABLES: Final = {
    "next-auth": ("NEXTAUTH_SECRET", "NEXTAUTH_URL"),
    "better-auth": ("BETTER_AUTH_SECRET", "BETTER_AUTH_URL"),
    "express-session": ("SESSION_SECRET",),
    **dict.fromkeys(("flask-login", "flask-session", "flask-wtf"), ("SECRET_KEY",)),
    "@sveltejs/kit": ("ORIGIN",),
}
_MIGRATION_TOOLS: Final = (
    ("django", "manage.py", "python manage.py migrate --noinput"),
    ("flask-migrate", "migrations/env.py", "python -m flask db upgrade"),
    ("alembic", "alembic.ini", "python -m alembic upgrade head"),
    ("prisma", "prisma/migrations", "prisma migrate deploy"),
    ("knex", "knexfile.*", "knex migrate:latest"),
    ("sequelize-cli", "migrations", "sequelize db:migrate"),
    ("drizzle-kit", "drizzle/meta", "drizzle-kit migrate"),
)
"""For each tool: its package, the path that shows that it is set up, and its command."""


def detect_needs(directory: Path, processes: Mapping[str, str]) -> AppNeeds:
    """Return an application's declared needs, given the command of each process. Its source code isn't read."""
    if processes and is_static_site(processes.values()):
        return AppNeeds()
    entered = re.match(r"cd (\w[\w/@-]*) && ", processes.get("web", ""))
    root, prefix = (directory / entered[1], entered[0]) if entered else (directory, "")
    package = read_node_package(root)
    packages = read_dependencies(directory, None) | read_dependencies(root, package)
    if provider := re.search(
        r'datasource [^}]{0,500}provider *= *"(\w+)', read_source_text(root / "prisma/schema.prisma")
    ):
        packages[provider[1]] = "prisma/schema.prisma"
    tools, examples = {*packages, *(package.dev_dependencies if package else ())}, list_example_variables(directory)
    databases = tuple(_list_databases(packages, [each.name for each in examples]))
    variables = [each._replace(is_required=each.role is not VariableRole.OTHER) for each in examples]
    variables += (classify_variable(name, x) for x, names in _LIBRARY_VARIABLES.items() if x in tools for name in names)
    started = "\n".join(list_command_lines(root, processes.values(), [package.scripts] if package else []))
    migration = None
    for tool, path, command in (
        () if re.search(r"migrat|\b(?:db|alembic) (?:upgrade|push)", started) else _MIGRATION_TOOLS
    ):
        if tool in tools and any(root.glob(path)) and not migration:
            app = re.search(r"\b[a-z_][\w.]*:[a-z_]\w*", processes.get("web", "")) if tool == "flask-migrate" else None
            migration = Migration(prefix + (f"FLASK_APP={shlex.quote(app[0])} " if app else "") + command, path)
    kinds = tuple(each.kind for each in databases)
    return AppNeeds(databases, tuple(variables), migration, (), kinds, _has_queue(packages))


def _has_queue(packages: Iterable[str]) -> bool:
    return any(re.fullmatch(f"{_REDIS_QUEUES}|{_OTHER_QUEUES}", package) for package in packages)


def _list_databases(packages: Mapping[str, str], names: Sequence[str]) -> Iterator[DatabaseNeed]:
    """Yield the main database and Redis. A database with an alternative is optional, unless ``names`` has its address."""
    drivers = {kind: each for kind, pattern in _DRIVERS.items() for each in packages if re.fullmatch(pattern, each)}
    for kind in (each for index, each in enumerate(drivers) if not index or each is DatabaseKind.REDIS):
        variables = map_database_variables(kind, names)
        has_alternative = any("sqlite" in each for each in packages)
        has_alternative |= kind is not DatabaseKind.POSTGRES and any("sqlalchemy" in each for each in packages)
        if kind is DatabaseKind.REDIS:
            has_alternative = not _has_queue(packages)
        if variables and kind is not DatabaseKind.REDIS:
            variables |= dict.fromkeys(filter(_SELECTOR.fullmatch, names), kind.value)
        source = f"{drivers[kind]} in {packages[drivers[kind]]}"
        yield DatabaseNeed(kind, source, variables, is_optional=has_alternative and not variables)
