"""Checks which entries of an operator's variables record still have an admin's value.

Builds receive only those, so each change by an operator would otherwise remove all variables from builds. The entries
aren't approved for an admin-only process, because the operator may have removed others.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet

import msgspec

from swarmbus.kit.model.objects import Config
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import RecordEntries, parse_record_revision
from swarmbus.kit.state.state import StoreState


def keeps_only_admin_values(state: StoreState, record: Config) -> bool:
    """Return whether a new record attributes entries to an admin, and a stored one of its application does so too."""
    app, claimed = record.spec.annotations.labels.get(STACK_LABEL), _read_admin_values(record)
    stored = (each for each in state.configs.values() if each.spec.annotations.labels.get(STACK_LABEL) == app)
    return bool(claimed) and any(claimed <= _read_admin_values(each) for each in stored)


def _read_admin_values(record: Config) -> AbstractSet[tuple[str, str]]:
    if record.superseded_by is not None or not parse_record_revision(record.spec.annotations):
        return set()
    try:
        entries = msgspec.json.decode(record.spec.data, type=RecordEntries)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return set()
    untrusted = entries.limit_trust(record.spec.annotations, record.number).by_operators
    return {each for each in entries.values.items() if each[0] not in untrusted}
