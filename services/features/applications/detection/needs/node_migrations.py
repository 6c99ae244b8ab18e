"""Chooses the command that applies a Node.js application's migrations. A risky command has a warning."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.command_tokens import list_command_lines
from swarmbus.features.applications.detection.needs.data_risks import DESTRUCTIVE_TERMS
from swarmbus.features.applications.detection.needs.model import Migration
from swarmbus.features.applications.detection.needs.source_text import read_source_text
from swarmbus.features.applications.detection.node import PACKAGE_JSON, NodePackage, split_build_script

_SCRIPTS_MAX: Final = 50
_PRISMA_WITHOUT_GENERATION: Final = 7
_APPLYING_COMMAND: Final = re.compile(
    r"\b(?:prisma migrate deploy|migrate:latest|sequelize(?:-cli)? db:migrate|drizzle-kit migrate|migration:(?:run|up)"
    r"|(?:node-pg-migrate|db-migrate|migrate-mongo|dbmate)\b[^;&|]{0,200} up|payload migrate|kysely migrate latest)(?![\w:-])"
)
_SCRIPT_NAME: Final = re.compile(
    r"(?:(?:db|database)[:_-])?(?:run[:_-])?migrat(?:e|ions?)(?:[:_-](?:db|up|run|latest|deploy|apply|prod|production))*"
)
_UNSAFE_TERM: Final = re.compile(
    rf"(?i)(?<![a-z])(?:{DESTRUCTIVE_TERMS}|dev|development|local|test|staging"
    r"|push|sync|rm|make|create|new|watch|nodemon|docker|studio|wrangler)(?![a-z])"
    r"|migration:generate|drizzle-kit generate"
)
_UNSAFE_CODE: Final = re.compile(
    r"(?i)\bdrop (?:table|schema|database)|\btruncate\b|\bdelete from\b|force: *true|\.(?:drop\w*|rollback|deleteMany)\("
)
_FILE_COMMAND: Final = re.compile(
    r"\b(?:node|tsx|ts-node|bun)\b[^;&|]{0,200}? ([\w./-]{0,200}(?i:migrat)[\w./-]{0,200}) *$"
)
_STARTUP_MIGRATION: Final = re.compile(
    r"\.migrate\s*\.latest\(|migrationsRun: *true|\.runMigrations\(|migrationsFolder"
)
_TOOLS: Final = (
    ("knex", ("knexfile.js", "knexfile.ts", "knexfile.cjs", "knexfile.mjs"), "knex migrate:latest"),
    ("sequelize-cli", ("migrations", ".sequelizerc"), "sequelize db:migrate"),
    ("drizzle-kit", ("drizzle.config.ts", "drizzle.config.js", "drizzle.config.mjs"), "drizzle-kit migrate"),
    ("node-pg-migrate", ("migrations",), "node-pg-migrate up"),
    ("db-migrate", ("database.json",), "db-migrate up"),
)
"""For each tool: its package, the paths of which one shows that it is set up, and its command."""


def find_node_migration(
    directory: Path, package: NodePackage, commands: Iterable[str], sources: Mapping[str, str], prisma_schema: str
) -> Migration | None:
    """Return the migration, unless one of the application's commands or its server code already runs it."""
    started = "\n".join(list_command_lines(directory, commands, [package.scripts]))
    if re.search(r"(?i)migrat|\b(?:db|drizzle-kit) push\b", started) or any(
        "migrat" not in path.lower() and _STARTUP_MIGRATION.search(text) for path, text in sources.items()
    ):
        return None
    names = [name for name, line in package.scripts.items() if "migrat" in f"{name} {line}"][:_SCRIPTS_MAX]
    for name in sorted(names, key=lambda each: (not re.search("prod|deploy", each), len(each))):
        if command := _find_script_command(directory, package, name):
            return Migration(command, f"the {name} script in {PACKAGE_JSON}")
    if prisma_schema:
        return _find_prisma_migration(directory, package, prisma_schema)
    for tool, paths, command in _TOOLS:
        found = next((each for each in paths if (directory / each).exists()), "")
        if found and package.depends_on(tool) and _has_migrations(directory, command):
            return Migration(command, found)
    return _find_unchecked_migration(directory, package)


def _find_unchecked_migration(directory: Path, package: NodePackage) -> Migration | None:
    """Return a command that creates the tables, but that only the user may choose."""
    if steps := split_build_script(package)[0]:
        warning = "check that this command deletes no data, because each deployment runs it"
        return Migration(" && ".join(steps), f"the {package.build_script} script in {PACKAGE_JSON}", warning)
    config = next((f"drizzle.config.{x}" for x in ("ts", "js") if (directory / f"drizzle.config.{x}").exists()), "")
    if config and package.depends_on("drizzle-kit"):
        warning = "`drizzle-kit push` can drop the tables and columns that the schema lacks"
        return Migration("drizzle-kit push", config, warning)
    return None


def _find_prisma_migration(directory: Path, package: NodePackage, schema: str) -> Migration | None:
    if not package.depends_on("prisma"):
        return None
    for path in (Path(schema).with_name("migrations"), Path("prisma/migrations")):
        if (directory / path).is_dir():
            return Migration("prisma migrate deploy", str(path))
    # Without --accept-data-loss, this command fails instead of deleting data. Prisma 7 never generates the client here.
    major = re.search(r"\d{1,3}", {**package.dependencies, **package.dev_dependencies}["prisma"])
    generates_client = major and int(major[0]) < _PRISMA_WITHOUT_GENERATION
    return Migration(f"prisma db push{' --skip-generate' if generates_client else ''}", schema)


def _find_script_command(directory: Path, package: NodePackage, name: str) -> str:
    if not re.fullmatch(r"\w[\w:.-]{0,63}", name) or not re.search(r"migrat|^(?:db|prisma):deploy$", name):
        return ""
    command = f"npm run {shlex.quote(name)}"
    lines = list_command_lines(directory, [command], [package.scripts])
    text = "\n".join(lines)
    if _UNSAFE_TERM.search(text) or not _has_migrations(directory, text):
        return ""
    if _APPLYING_COMMAND.search(text):
        return command
    if not _SCRIPT_NAME.fullmatch(name):
        return ""
    if re.fullmatch(r"node-pg-migrate(?: -[\w-]+(?:[ =][\w./-]+)?)*", package.scripts[name]):
        return f"{command} up"
    files = [found[1] for line in lines if (found := _FILE_COMMAND.search(line))]
    # A compiled file doesn't exist yet, so its source is checked.
    paths = {re.sub(r"^(?:\./)?(?:dist|build)/", top, each) for each in files for top in ("", "src/")}
    stems = {re.sub(r"\.[cm]?[jt]s$", "", each) for each in paths}
    ends = (".js", ".mjs", ".cjs", ".ts", ".mts", "/index.js", "/index.ts")
    code = "".join(read_source_text(directory / f"{stem}{end}") for stem in stems for end in ends)
    return command if code and not _UNSAFE_CODE.search(code) else ""


def _has_migrations(directory: Path, command: str) -> bool:
    """Return False if a command would fail because the repository has no generated migrations."""
    if "drizzle-kit migrate" in command and "--config" not in command:
        config = "".join(read_source_text(directory / f"drizzle.config.{end}") for end in ("ts", "js", "mjs", "json"))
        output = re.search(r"""\bout["']?: *["']([\w./-]{1,200})["']""", config)
        return (directory / (output[1] if output else "drizzle")).is_dir()
    if (
        "prisma migrate deploy" in command
        and "--schema" not in command
        and (directory / "prisma/schema.prisma").exists()
    ):
        return (directory / "prisma/migrations").is_dir()
    if command == "knex migrate:latest":
        config = "".join(read_source_text(each) for each in directory.glob("knexfile.*"))
        return "migrations" in config or (directory / "migrations").is_dir()
    return True
