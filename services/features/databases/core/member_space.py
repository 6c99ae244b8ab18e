"""Decides when a primary hands over because its disk is full.

A target has eight times the space at which a primary hands over. So the role stays if all disks are full, and returns only
after space has been freed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from swarmbus.features.databases.core.member_record import MemberNote
from swarmbus.features.databases.core.server_tuning import MIB
from swarmbus.features.databases.records import MEMBERS
from swarmbus.features.databases.task_contract import Standby

FULL_BYTES: Final = 32 * MIB
"""A disk with less free space is full. This is two WAL segments."""
FULL_S: Final = 5.0
"""How long a disk must stay full. By then, a failed query has deleted its temporary files, and the notes are current."""
_TARGET_FREE_BYTES_MIN: Final = 8 * FULL_BYTES


def choose_standby_with_space(standbys: Sequence[Standby], notes: Mapping[int, MemberNote]) -> int | None:
    """Return the slot to which a primary with a full disk hands over, if any.

    Both standbys must be synchronous, because the former primary may be unable to vote or to confirm commits.
    """
    slots = [each.slot for each in standbys if each.is_synchronous and each.slot in notes]
    if len(slots) < MEMBERS - 1:
        return None
    slot = max(slots, key=lambda each: notes[each].free_bytes)
    return slot if notes[slot].free_bytes >= _TARGET_FREE_BYTES_MIN else None
