"""Tests how ``db ls`` merges warnings on a terminal."""

from __future__ import annotations

from swarmbus.features.databases.cli.output import merge_warnings
from swarmbus.features.databases.core.definitions import build_instance
from swarmbus.features.databases.records import Database, Engine
from swarmbus.features.databases.workflows.status import DatabaseState, DatabaseStatus


def build_status(name: str, *others: str) -> DatabaseStatus:
    instance = build_instance(name, Engine.POSTGRES, 18, "0a0a")
    definition = Database(name=name, engine=Engine.POSTGRES, instance=instance, port=30500)
    warnings = (f"{name} has one copy: run `swarmctl db update {name}`", *others)
    return DatabaseStatus(name=name, state=DatabaseState.READY, definition=definition, warnings=warnings)


def test_warning_of_several_databases_is_printed_once() -> None:
    assert list(merge_warnings([build_status("db"), build_status("shop", "shop is full")])) == [
        "for each of db, shop: NAME has one copy: run `swarmctl db update NAME`",
        "shop is full",
    ]
