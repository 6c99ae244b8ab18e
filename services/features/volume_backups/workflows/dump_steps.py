"""Formats the commands that load the dump in a snapshot whose database files are inconsistent."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Sequence

from swarmbus.features.volume_backups.records import DUMP_COMMAND
from swarmbus.kit.model.status.backup_messages import parse_dump_path, parse_dump_tools
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_reference_names

_LOAD_COMMANDS = {
    "psql": "psql -1 -v ON_ERROR_STOP=1",
    "pg_restore": "pg_restore -1 -d DATABASE",
    "mysql": "mysql DATABASE",
    "mariadb": "mariadb DATABASE",
    "mongorestore": "mongorestore --archive",
}


def format_dump_steps(
    restore: Sequence[str], key: VolumeKey, node: str, service: str, emptying: Sequence[str], loading: tuple[str, str]
) -> str:
    """Return the note that explains how to load a snapshot's dump. ``emptying`` frees the volume's name on the node."""
    load, adapt = loading
    commands = (
        f"{shlex.join(restore)} --as {key.name}-dump",
        f"swarmctl service update -d {_format_dump_mount(f'{key.name}-dump')} {service}",
        *emptying,
        _format_pin(key, node),
        f"swarmctl service update {service}",
        f"swarmctl exec {service} {load}",
        f"swarmctl service update --mount-rm /dump {service}",
    )
    steps = "".join(f"\n    {each}" for each in commands)
    return (
        f"nothing was restored. Stop the clients of {service}, and load the dump into an empty database{adapt}:{steps}"
    )


def format_removal(key: VolumeKey, node: str) -> str:
    return f"swarmctl volume rm --node {node} {get_volume_reference_names(key)[1]}"


def _format_pin(key: VolumeKey, node: str) -> str:
    """Return the command that gives tasks an empty volume on a node that has no copy."""
    return f"swarmctl volume pin --force {get_volume_reference_names(key)[1]} {node}"


def explain_restored_dump(
    restore: Sequence[str], key: VolumeKey, node: str, loading: tuple[str, str], *, has_other_copies: bool
) -> str:
    """Return the end of the warning about a restored volume that has both live files and a dump.

    ``restore`` is the command to repeat if the volume has the name that its service will mount, and is otherwise empty.
    """
    load, adapt = loading
    source = f"{key.name}-dump" if restore else key.name
    renaming = (
        f"{shlex.join(restore)} --as {source}",
        f"{format_removal(key, node)} --force",  # Only the files that this restore has created.
        *([_format_pin(key, node)] if has_other_copies else []),
    )
    commands = (
        *(renaming if restore else ()),
        f"# start the database as SERVICE on the node {node}, with an empty volume and no clients",
        f"swarmctl service update {_format_dump_mount(source)} SERVICE",
        f"swarmctl exec SERVICE {load}",
        "swarmctl service update --mount-rm /dump SERVICE",
    )
    steps = "".join(f"\n    {each}" for each in commands)
    return f". Don't start a server on these files. Load the dump into an empty database{adapt}:{steps}"


def _format_dump_mount(volume: str) -> str:
    return f"--mount-add type=volume,source={volume},target=/dump,readonly"


def build_load_command(report: str, hook: str) -> tuple[str, str]:
    """Return the command that loads the dump in a task's report from ``/dump``, and a remark if it needs changes."""
    path, tools = f"/dump/{parse_dump_path(report) or 'FILE'}", parse_dump_tools(report)
    simple = re.fullmatch(r"pg_dump((?: -[Udhpf] [\w./-]+| \w+)+)", hook)
    connection = "" if simple is None else re.sub(r" -f \S+", "", simple[1])
    origin = f"; the hook that wrote the dump is `{hook}`" if DUMP_COMMAND.search(hook) else ""
    remark = "" if simple and tools else f" (adapt the exec command to the dump and your database{origin})"
    if "Mongo" in report:
        guess = "mongorestore"
    elif "MySQL" in report:
        guess = "mysql"
    else:
        guess = "psql"
    client = next((each for each in tools if each in _LOAD_COMMANDS), guess)
    load, file = _LOAD_COMMANDS[client], shlex.quote(path)
    if "pg_dumpall" in hook:
        load = "psql -d postgres"  # Such a dump creates databases, which fails in a transaction.
    if path.endswith("/toc.dat"):
        return f"{load} {shlex.quote(posixpath.dirname(path))}", remark
    if path.endswith((".bson", ".bson.gz")):
        top = shlex.quote(posixpath.dirname(posixpath.dirname(path)))
        return f"mongorestore{' --gzip' if path.endswith('.gz') else ''} {top}", remark
    if tools and tools[0] not in _LOAD_COMMANDS:
        return shlex.join(("sh", "-c", f"{tools[0]} -dc {file} | {load}{connection}")), remark
    if client == "psql":
        return f"{load} -f {file}{connection}", remark
    return shlex.join(("sh", "-c", f"{load} < {file}")), remark
