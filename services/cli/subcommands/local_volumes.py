"""Formats local volumes for ``volume ls`` and ``volume inspect``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from swarmbus.cli.formatting.filters import Keys, list_name_suffixes
from swarmbus.cli.formatting.output import Row, TableCell, TextStyle
from swarmbus.kit.messages.volumes import BACKUP_UNVERIFIED, BACKUPS_UNUSABLE, LocalVolumeEntry
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.previous_release.backup_results import parse_restore_test_failure
from swarmbus.kit.model.status.volume_availability import Nodes, get_node_display_name, get_volume_node_name
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, get_volume_reference_names
from swarmbus.kit.model.syntax.time_format import format_size, format_time_ago, format_timestamp
from swarmbus.operations.local_volumes import format_unavailable_suffix

LOCAL_HEADER = ("NAME", "ON", "PINNED", "SIZE", "USED BY", "LAST BACKUP", "RESTORE TEST")
PINNED, UNPINNED, OLD = _PIN_STATES = ("yes", "no", "old copy")


def build_volume_display_names(volumes: Iterable[LocalVolume]) -> dict[VolumeKey, str]:
    """Return each volume's display name, which includes the engine only if the name is ambiguous."""
    keys = {get_volume_key(volume.held): None for volume in volumes}
    times = Counter(key.name for key in keys)
    return {key: get_volume_reference_names(key)[times[key.name] > 1] for key in keys}


def build_rows_by_volume_name(entries: Sequence[LocalVolumeEntry], nodes: Nodes, now: float) -> list[Row]:
    """Return a row for each volume name, and separate rows for copies other than the pinned one."""
    names = build_volume_display_names(entry.volume for entry in entries)
    groups = group_values(
        ((get_volume_key(entry.volume.held), _format_pin_state(entry.volume)), entry) for entry in entries
    )
    ordered = sorted(groups.items(), key=lambda group: (names[group[0][0]], _PIN_STATES.index(group[0][1])))
    return [_build_volume_row(names[key], group, nodes, now) for (key, _), group in ordered]


def build_rows_per_node(entries: Sequence[LocalVolumeEntry], nodes: Nodes, now: float) -> list[Row]:
    """Return a row for each volume on each node, for scripts."""
    names = build_volume_display_names(entry.volume for entry in entries)
    return [_build_volume_row(names[get_volume_key(entry.volume.held)], [entry], nodes, now) for entry in entries]


def _build_volume_row(name: str, entries: Sequence[LocalVolumeEntry], nodes: Nodes, now: float) -> Row:
    volumes = [entry.volume for entry in entries]
    locations = [f"{get_volume_node_name(each, nodes)}{format_unavailable_suffix(each, nodes)}" for each in volumes]
    has_problem = any(format_unavailable_suffix(each, nodes) for each in volumes)
    users = dict.fromkeys(*entry.used_by for entry in entries)
    return (
        name,
        TableCell(", ".join(locations), TextStyle.WAITING if has_problem else TextStyle.PLAIN),
        _format_pin_state(volumes[0]),
        format_size_or_dash(sum(volume.held.size_bytes for volume in volumes)),
        ", ".join(users) or "-",
        _format_last_backup(entries[0], now),
        _restore_test_result(entries[0]),
    )


def _format_pin_state(volume: LocalVolume) -> str:
    """Return whether a volume is pinned, unpinned, or an old copy."""
    if volume.kept:
        return PINNED
    if volume.moved_to is not None:
        return OLD
    return UNPINNED


def _format_last_backup(entry: LocalVolumeEntry, now: float) -> str | TableCell:
    if entry.saved_at:
        last = format_time_ago(entry.saved_at, now)
    elif entry.backed_up_by:
        last = f"by {entry.backed_up_by}"
    elif entry.volume.kept:
        last = "never"
    else:
        last = "-"
    # Don't flag a failed restore test here, because the next column shows it.
    if entry.backup_state in {"", BACKUP_UNVERIFIED}:
        return last
    return TableCell(_append_backup_state(last, entry), TextStyle.WAITING)


def _append_backup_state(last: str, entry: LocalVolumeEntry) -> str:
    if entry.backup_state in BACKUPS_UNUSABLE:
        return entry.backup_state
    return f"{last} ({entry.backup_state})" if entry.backup_state else last


def _restore_test_result(entry: LocalVolumeEntry) -> str | TableCell:
    """Return the result of the last restore test: good, bad, or a dash."""
    if not entry.restore_test:
        return "-"
    return TableCell("bad", TextStyle.WAITING) if parse_restore_test_failure(entry.restore_test) else "good"


def format_size_or_dash(count: int) -> str:
    return format_size(count) if count else "-"


def format_local_volume_details(entry: LocalVolumeEntry, nodes: Nodes) -> Iterator[str]:
    volume, held = entry.volume, entry.volume.held
    node = get_volume_node_name(volume, nodes)
    yield f"Name:          {volume.name}"
    yield f"On node:       {node}{format_unavailable_suffix(volume, nodes)}"
    yield f"Pinned:        {_describe_pin(volume, node, nodes)}"
    yield f"Managed by:    {held.engine or 'the node'}"
    yield f"Size:          {format_size_or_dash(held.size_bytes)}"
    yield f"Created:       {format_timestamp(held.made_at)}"
    yield f"Last written:  {format_timestamp(held.written_at)}"
    yield f"Used by:       {', '.join(entry.used_by) or '-'}"
    yield f"Last backup:   {_append_backup_state(format_timestamp(entry.saved_at), entry)}"
    if entry.backed_up_by:
        yield f"Backed up by:  {entry.backed_up_by}"
    yield f"Restore test:  {entry.restore_test or '-'}"


def _describe_pin(volume: LocalVolume, node: str, nodes: Nodes) -> str:
    if volume.kept:
        return f"yes: tasks that mount this volume run on {node}, or wait for that node"
    return (
        f"no: an old copy, the data was moved to {get_node_display_name(volume.moved_to, nodes)}"
        if volume.moved_to
        else "no"
    )


def local_volume_filter_keys(nodes: Nodes) -> Keys[LocalVolumeEntry]:
    """Return the ``--filter`` keys of local volumes, which have no ID, labels, or group."""
    return {
        "id": lambda _: (),
        "name": lambda entry: list_name_suffixes(entry.volume.name),
        "label": lambda _: (),
        "driver": lambda _: ("local",),
        "group": lambda _: (),
        "node": lambda entry: (entry.volume.node_id, get_volume_node_name(entry.volume, nodes)),
        "pinned": lambda entry: ("no", "old") if entry.volume.moved_to else ("yes" if entry.volume.kept else "no",),
    }
