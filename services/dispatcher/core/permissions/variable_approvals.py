"""Lets an operator change some of an application's variables, while the others stay approved by an admin.

Builds receive only approved variables, so each change by an operator would otherwise remove all of them from builds.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet

import msgspec

from swarmbus.kit.model.objects import Config
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import (
    RecordEntries,
    has_trusted_approvals,
    is_app_process,
    parse_record_revision,
)
from swarmbus.kit.state.state import StoreState


def approves_nothing_new(state: StoreState, record: Config) -> bool:
    """Return whether a new variables record approves only entries that a stored one of its application approves.

    This is false without a deployed process. An operator could otherwise remove one variable of an application that
    an admin then deploys with host access.
    """
    app, claimed = record.spec.annotations.labels.get(STACK_LABEL), _read_approved(record)
    specs = (each.spec for each in state.services.values() if each.spec.annotations.labels.get(STACK_LABEL) == app)
    if claimed is None or not any(map(is_app_process, specs)):
        return False
    stored = (_read_approved(x) for x in state.configs.values() if x.spec.annotations.labels.get(STACK_LABEL) == app)
    return any(each is not None and claimed <= each for each in stored)


def _read_approved(record: Config) -> AbstractSet[tuple[str, str]] | None:
    annotations = record.spec.annotations
    if record.superseded_by is not None or not parse_record_revision(annotations):
        return None
    if not has_trusted_approvals(annotations, record.number):
        return None
    try:
        entries = msgspec.json.decode(record.spec.data, type=RecordEntries)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
    return {each for each in entries.values.items() if each[0] not in entries.unapproved}
