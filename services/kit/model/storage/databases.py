"""Recognizes a database server by its task's spec.

A server assumes that it alone writes to its data directory. Its lock file can't detect a second server in another PID
namespace, so ``workloads/writers.py`` applies stricter rules to it than to other programs.

A wrong match rejects a valid change, so only certain signs count. A database's image that runs another command, as a
backup or an init service does, isn't a server.
"""

from __future__ import annotations

import itertools
import posixpath
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from swarmbus.kit.model.specs import ContainerSpec, TaskSpec, get_argv
from swarmbus.kit.model.syntax.image_names import split_image

POSTGRESQL: Final = "PostgreSQL"
COMMAND_CHARACTERS_MAX: Final = 8192
"""Only this much of a command is examined, because the leader judges every spec."""


class _Engine(NamedTuple):
    name: str
    images: str
    """The last components of its image repositories. This field and the following ones are separated by spaces."""
    servers: str
    probes: str
    """The clients that health checks run."""
    directory_flags: str
    directories: str
    """Where its images store the data."""


_ENGINES: Final = (
    _Engine(
        POSTGRESQL,
        "postgres postgresql postgis pgvector pgvecto-rs timescaledb timescaledb-ha pgautoupgrade paradedb",
        "postgres postmaster",
        "pg_isready",
        "-D",
        "/var/lib/postgresql /bitnami/postgresql /var/lib/pgsql",
    ),
    _Engine(
        "MySQL",
        "mysql mysql-server mariadb percona percona-server",
        "mysqld mysqld_safe mariadbd mariadbd-safe",
        "mysqladmin mariadb-admin",
        "--datadir",
        "/var/lib/mysql /bitnami/mysql /bitnami/mariadb",
    ),
    _Engine(
        "MongoDB",
        "mongo mongodb mongodb-community-server",
        "mongod",
        "mongosh",
        "--dbpath",
        "/data/db /bitnami/mongodb",
    ),
    _Engine(
        "Redis",
        "redis redis-stack redis-stack-server valkey keydb",
        "redis-server valkey-server keydb-server",
        "redis-cli valkey-cli",
        "--dir",
        "/bitnami/redis",
    ),
)
_WRAPPERS: Final = frozenset({"exec", "env", "sh", "bash", "ash", "dash", "tini", "dumb-init", "then", "else", "do"})
_CLIENTS: Final = frozenset({"pg_dump", "pg_dumpall", "pg_receivewal", "mysqldump", "mariadb-dump", "mongodump"})
_USER_SWITCHES: Final = frozenset({"gosu", "su-exec"})
_SEPARATORS: Final = re.compile(r"[;&|()\n]")
_REMOTE_HOST: Final = re.compile(r"\s(?:-h ?|--host[= ])(?!localhost|127\.|::1|/|\$+\{?HOSTNAME)\S")
_DATA_SUBDIRECTORY: Final = re.compile(r"(?:/(?:data|pgdata|\d+)(?:/.*)?)?")
_INIT_VARIABLE: Final = re.compile(r"(?:POSTGRES_(?:PASSWORD|HOST_AUTH)|(?:MYSQL|MARIADB)_\w*ROOT_|MONGO_INITDB_)")
_TOOL_IMAGE: Final = re.compile(r"backup|backrest|barman|dump|export|wal-?[ge]|restic|borg|upgrade|init|migrat|monitor")


class DatabaseServer(NamedTuple):
    engine: str
    directory: str
    """The data directory inside the task, or an empty string if the spec doesn't set it."""


def recognize_database(task: TaskSpec) -> DatabaseServer | None:
    """Return the database server that a task runs, judged by its command, its image, or its health check."""
    container = task.container
    arguments = get_argv(container)
    commands = list(_split_commands(arguments))
    image = split_image(container.image)[0].rpartition("/")[2]
    runs_entrypoint = not container.command and (not arguments or arguments[0].startswith("-"))
    is_client = any(command[0] in _CLIENTS for command in commands)
    probes = {command[0] for command in _split_commands(() if is_client else _get_local_probe(container))}
    for engine in _ENGINES:
        started = [command for command in commands if command[0] in engine.servers.split()]
        is_default = runs_entrypoint and (image in engine.images.split() or _is_derived_image(engine, image, container))
        if started or is_default or not probes.isdisjoint(engine.probes.split()):
            if started:
                flags: Sequence[str] = started[-1]
            elif is_default:
                flags = arguments
            else:
                flags = ()
            return (
                None
                if "--sentinel" in flags
                else DatabaseServer(engine.name, _find_directory(engine, flags, container))
            )
    return None


def guess_engine(container: ContainerSpec, path: str) -> str:
    """Return the engine that an unknown program may run on a mount's path, or an empty string."""
    directories = _list_pgdata(container)
    return POSTGRESQL if any(f"{each}/".startswith(f"{path}/") for each in directories) else find_directory_engine(path)


def find_directory_engine(path: str) -> str:
    """Return the engine whose images store their data in a directory, or an empty string."""
    tops = ((each.name, top) for each in _ENGINES for top in each.directories.split() if path.startswith(top))
    return next((name for name, top in tops if _DATA_SUBDIRECTORY.fullmatch(path.removeprefix(top))), "")


def _is_derived_image(engine: _Engine, image: str, container: ContainerSpec) -> bool:
    """Return whether an image with another name was built from an engine's image, as one with extensions is."""
    targets = (posixpath.normpath(each.target) for each in container.mounts)
    return (
        any(find_directory_engine(each) == engine.name for each in targets)
        and not _TOOL_IMAGE.search(image)
        and (any(each in image for each in engine.images.split()) or any(map(_INIT_VARIABLE.match, container.env)))
    )


def _list_pgdata(container: ContainerSpec) -> list[str]:
    return [each.removeprefix("PGDATA=") for each in container.env if each.startswith("PGDATA=")]


def _get_local_probe(container: ContainerSpec) -> Sequence[str]:
    """Return the health check's command, unless it checks a server on another host."""
    test = () if container.health_check is None else container.health_check.test[1:]
    return () if _REMOTE_HOST.search(" ".join(test)[:COMMAND_CHARACTERS_MAX]) else test


def _split_commands(arguments: Sequence[str]) -> Iterator[list[str]]:
    """Yield the commands in an argument list or in the shell script that it contains, each starting with its program."""
    for text in _SEPARATORS.split(" ".join(arguments)[:COMMAND_CHARACTERS_MAX]):
        tokens = iter(each.strip("\"'") for each in text.split())
        for token in tokens:
            program = token.rpartition("/")[2]
            if program in _USER_SWITCHES:
                next(tokens, "")
            elif not (program in _WRAPPERS or "entrypoint" in program or token.startswith("-") or "=" in token):
                yield [program, *tokens]


def _find_directory(engine: _Engine, flags: Sequence[str], container: ContainerSpec) -> str:
    tokens = [*each.split("=", 1) for each in flags]
    values = [value for flag, value in itertools.pairwise(tokens) if flag == engine.directory_flags]
    if engine.name == POSTGRESQL:
        values += _list_pgdata(container)
    return next((posixpath.normpath(each) for each in values if each.startswith("/") and "$" not in each), "")
