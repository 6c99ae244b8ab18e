"""Explains how to finish a restore, a promotion, or an upgrade that no stored operation continues."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from typing import assert_never

from swarmbus.features.databases.core.definitions import has_same_volumes
from swarmbus.features.databases.records import Database, Engine, Operation


def describe_unfinished(database: Database, databases: Iterable[Database]) -> str:
    """Return a line about the operation that a database is part of, or an empty string. It may still be in progress."""
    pending, name = database.unfinished, database.name
    if pending is None:
        return ""
    other = shlex.quote(pending.other)
    match pending.operation:
        case Operation.RESTORE | Operation.FORK:
            flags = {"--as": name, "--at": pending.at, "--instance": pending.instance}
            given = "".join(f" {flag} {shlex.quote(value)}" for flag, value in flags.items() if value)
            # Valkey starts over, so it needs flags that the mark doesn't record, such as --from.
            command = (
                "it again" if database.engine is Engine.VALKEY else f"`swarmctl db {pending.operation} {other}{given}`"
            )
            return f"{name} is an unfinished {pending.operation} of {other}: if its command has exited, run {command}"
        case Operation.PROMOTE:
            command = f"swarmctl db promote {name} --replace {other}"
            return f"the promotion of {name} is unfinished: run `{command}`" if database.is_stopped else ""
        case Operation.UPGRADE:
            command = f"swarmctl db upgrade {other} --version {database.instance.major_version}"
            text = f"the upgrade of {other} is unfinished: if its command has exited, run `{command}`"
            if any(
                each.name == pending.other and has_same_volumes(each.instance, database.instance) for each in databases
            ):
                return text
            return (
                f"{text}. To keep the old version instead, run `swarmctl db rm {name}` and `swarmctl db start {other}`"
            )
        case _:
            assert_never(pending.operation)
