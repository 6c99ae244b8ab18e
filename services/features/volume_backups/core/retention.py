"""Decides which snapshots a retention policy deletes. This module does no I/O.

Invariants:

- A writer deletes snapshots only from its own branch.
- The branch's head remains, and so does its newest snapshot that is neither empty nor inconsistent.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Final

from swarmbus.features.volume_backups.core.branches import Snapshot, group_branches
from swarmbus.features.volume_backups.records import INCONSISTENT
from swarmbus.kit.errors import FailedPrecondition

_PERIOD_FORMATS: Final = {"hourly": "%F %H", "daily": "%F", "weekly": "%G %V", "monthly": "%Y %m", "yearly": "%Y"}
_HOURS: Final = {"h": 1, "d": 24, "m": 31 * 24, "y": 366 * 24}


def list_expired_snapshots(
    snapshots: Sequence[Snapshot], written: Snapshot, keep: Sequence[str], own_tag: str = ""
) -> list[Snapshot]:
    """Return the snapshots of one series to delete after a backup. Raises FailedPrecondition for an invalid policy.

    ``keep`` has flags such as ``--keep-daily=7``. With ``own_tag``, they apply only to the snapshots with that tag.
    """
    branch = next((each for each in group_branches(snapshots) if each.head == written), None)
    if branch is None or not keep:
        return []
    own = [each for each in reversed(branch.snapshots) if not own_tag or own_tag in (each.tags or ())]
    restorable = (each for each in own if not each.lineage.is_empty and INCONSISTENT not in (each.tags or ()))
    retained = {
        written,
        next(restorable, written),
        *(*_apply_rule(flag, own, written) for flag in keep),
    }
    # Concurrent writers are distinguished by their snapshots of the same number, and by the successors of those.
    positions = Counter((x.branch, x.number) for x in {each.lineage for each in snapshots} if x.number)
    contested = {(name, number + step) for (name, number), count in positions.items() if count > 1 for step in (0, 1)}
    return [
        each for each in own if each not in retained and (each.lineage.branch, each.lineage.number) not in contested
    ]


def _apply_rule(flag: str, newest_first: Sequence[Snapshot], head: Snapshot) -> Iterable[Snapshot]:
    """Return the snapshots that one flag keeps."""
    kind, _, value = flag.removeprefix("--keep-").partition("=")
    if kind == "within" and re.fullmatch(r"(\d+[hdmy])+", value):
        hours = sum(int(count) * _HOURS[unit] for count, unit in re.findall(r"(\d+)(\w)", value))
        return (each for each in newest_first if each.created_at > head.created_at - hours * 3600)
    if kind not in {"last", *_PERIOD_FORMATS} or not value.isdecimal() or not int(value):
        raise FailedPrecondition(f"{flag} is not a valid retention rule")
    periods: dict[str, Snapshot] = {}
    for each in newest_first:
        period = each.id if kind == "last" else datetime.fromisoformat(each.time).strftime(_PERIOD_FORMATS[kind])
        periods.setdefault(period, each)
    return list(periods.values())[: int(value)]
