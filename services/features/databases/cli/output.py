"""Formats the status of databases for ``db ls``, ``db inspect``, and ``db create``."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from swarmbus.cli.formatting.inspect_views import format_field_lines
from swarmbus.cli.formatting.output import Row, TableCell, TextStyle
from swarmbus.features.databases.core.definitions import has_archiver, list_member_volumes
from swarmbus.features.databases.core.replication import Replication, Survival, describe_members, describe_survival
from swarmbus.features.databases.core.specs import get_address
from swarmbus.features.databases.task_contract import Period
from swarmbus.features.databases.workflows.status import (
    DatabaseState,
    DatabaseStatus,
    describe_missing_periods,
    is_archive_with_only_copy,
)
from swarmbus.kit.model.syntax.time_format import format_age, format_size, format_time_ago, format_timestamp
from swarmbus.kit.model.text import format_count

HEADER: Final = ("NAME", "ENGINE", "NODE", "STATE", "SIZE", "RESTORABLE", "BACKUPS")
_STYLES: Final = {DatabaseState.READY: TextStyle.PLAIN, DatabaseState.UNAVAILABLE: TextStyle.BAD}


def build_table(statuses: Sequence[DatabaseStatus], now: float) -> tuple[tuple[str, ...], list[Row]]:
    """Return the header and the rows. The columns for members and public ports appear only if a database has some."""
    header: tuple[str, ...] = HEADER
    rows = [build_row(each, now) for each in statuses]
    if any(each.replication is not None for each in statuses):
        header += ("STANDBYS", "SURVIVES FAILURE")
        rows = [(*row, *_summarize_replication(each.replication)) for row, each in zip(rows, statuses, strict=True)]
    if any(each.definition.is_public for each in statuses):
        header += ("PUBLIC PORT",)
        ports = (str(each.definition.port) if each.definition.is_public else "-" for each in statuses)
        rows = [(*row, port) for row, port in zip(rows, ports, strict=True)]
    return header, rows


def merge_warnings(statuses: Sequence[DatabaseStatus]) -> Iterator[str]:
    """Yield the warnings, and only once those that differ in nothing but the database's name."""
    groups: dict[str, dict[str, str]] = {}
    for status in statuses:
        name = re.compile(rf"(?<![\w-])(?<!swarmctl ){re.escape(status.name)}(?![\w-])")
        for text in status.warnings:
            groups.setdefault(name.sub("NAME", text), {})[status.name] = text
    for shared, texts in groups.items():
        yield from [f"for each of {', '.join(texts)}: {shared}"] if len(texts) > 1 else texts.values()


def _summarize_replication(replication: Replication | None) -> Row:
    if replication is None:
        return "-", "no"
    standbys = (
        f"{each.node or each.slot} ({each.role if each.lag_bytes is None else f'lag {format_size(each.lag_bytes)}'})"
        for each in replication.members
        if each.slot != replication.primary_slot
    )
    style = TextStyle.PLAIN if replication.survives_failure is Survival.YES else TextStyle.WAITING
    return ", ".join(standbys), TableCell(replication.survives_failure.value, style)


def build_row(status: DatabaseStatus, now: float) -> Row:
    return (
        status.name,
        _format_engine(status),
        status.node or "-",
        TableCell(status.state.value, _STYLES.get(status.state, TextStyle.WAITING)),
        format_size(status.size_bytes) if status.size_bytes else "-",
        _summarize_periods(status, now),
        _format_backups(status),
    )


def _format_engine(status: DatabaseStatus) -> str:
    return f"{status.definition.engine}:{status.version or status.definition.instance.major_version}"


def _summarize_periods(status: DatabaseStatus, now: float) -> str:
    if not has_archiver(status.definition):
        return f"as of {format_time_ago(status.copied_at, now)}" if status.copied_at else "-"
    if not status.restorable:
        return describe_missing_periods(status)
    last, gaps = status.restorable[-1], len(status.restorable) - 1
    text = f"{format_age(max(0.0, now - last.start))} ago to {format_age(max(0.0, now - last.end))} ago"
    return f"{text}, and {gaps} earlier" if gaps else text


def _format_backups(status: DatabaseStatus) -> str:
    database = status.definition
    if database.is_preview:
        return "none (preview)"
    locations = [] if database.remote_backup is None else [database.remote_backup.to]
    if status.has_cluster_backup:
        locations.append("cluster destination")
    if status.archive_node:
        locations.insert(0, status.archive_node + (" (same node)" if is_archive_with_only_copy(status) else ""))
    elif status.copied_at and not locations:
        locations.append("volume backup")
    return ", ".join(locations) or "-"


def _format_period(period: Period) -> str:
    return f"{format_timestamp(period.start)} to {format_timestamp(period.end)}"


def _list_replication_fields(replication: Replication | None) -> Iterator[tuple[str, str | tuple[str, ...]]]:
    if replication is not None:
        yield "Members", tuple(describe_members(replication))
        yield "Writes", replication.writes.value
        yield "Survives failure", describe_survival(replication)


def format_details(status: DatabaseStatus) -> Iterator[str]:
    database = status.definition
    addresses = dict.fromkeys(get_address(database, is_on_network=each) for each in (True, False))
    fields: list[tuple[str, str | tuple[str, ...]]] = [
        ("Name", status.name),
        ("Engine", _format_engine(status)),
        ("State", status.state.value),
        ("Stack", database.stack),
        ("Node", status.node),
        *_list_replication_fields(status.replication),
        ("Address", tuple(f"{host}:{port}" for host, port in addresses)),
        ("Public", f"yes, on port {database.port} of every node, without verified TLS" if database.is_public else "no"),
        ("Confined", "yes" if database.is_confined else "no"),
        ("Memory limit", format_size(database.memory_bytes) if database.memory_bytes else "none"),
        ("Constraints", database.constraints),
        ("Extensions", ", ".join(database.extensions)),
        ("Locale", database.locale),
        ("Roles", tuple(f"{name}={role.access}" for name, role in database.roles.items())),
        ("Settings", tuple(f"{name}={text}" for name, text in database.settings.items())),
        ("Password", "being rotated, so two are valid" if database.next_password_hash else ""),
        ("Attached to", ", ".join(status.attached)),
        ("Size", format_size(status.size_bytes) if status.size_bytes else ""),
        ("Connections", "" if status.connections is None else f"{status.connections} of {status.connections_max}"),
        ("Data volume", list_member_volumes(database.instance)),
        ("Backups", _format_backups(status)),
    ]
    if has_archiver(database):
        untested = "unknown" if status.is_archive_report_stale else "none yet"
        fields += [
            ("Archive volume", database.instance.archive_volume),
            ("Archive size", format_size(status.archive_size_bytes) if status.archive_size_bytes else ""),
            ("History", f"{database.history_days}d"),
            ("Restorable", tuple(map(_format_period, status.restorable)) or describe_missing_periods(status)),
            ("Restore test", format_timestamp(status.tested_at) if status.tested_at else untested),
        ]
    fields += [
        ("Last copy", format_timestamp(status.copied_at) if status.copied_at else ""),
        ("Warnings", status.warnings),
    ]
    yield from format_field_lines([(name, value) for name, value in fields if value])


def describe_new_database(status: DatabaseStatus) -> Iterator[str]:
    database, name = status.definition, status.name
    if status.state is DatabaseState.STOPPED:
        yield f"{name} is stopped: run `swarmctl db start {name}`"
        return
    state = f"ready on {status.node}" if status.node else status.state.value
    yield f"{name} is {state}: run `swarmctl db connect {name}` or `swarmctl db url {name}`"
    if status.replication is not None:
        standbys = (x.node for x in status.replication.members if x.node and x.slot != status.replication.primary_slot)
        yield f"its standbys are on {' and '.join(standbys)}"
    history = f"continuously to {status.archive_node}, with {format_count(database.history_days, 'day')} of history"
    if status.archive_node and status.restorable:
        yield f"it is backed up {history}"
    elif status.archive_node:
        yield f"its first backup is still running; after that, it is backed up {history}"
    if database.is_public:
        yield f"warning: port {database.port} is open on every node, and its connections are not encrypted"
    yield from (f"warning: {each}" for each in status.warnings)
