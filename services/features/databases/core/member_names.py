"""Names the members of a database, and the files that mark their volumes.

The Patroni plugin and every single server load this module, so it imports almost nothing.
"""

from __future__ import annotations

from typing import Final

MEMBER_NAMES: Final = ("member_1", "member_2", "member_3")
"""Each slot's name in Patroni, which is also that of its replication slot and of its connection to the primary."""
SEED_NAME: Final = MEMBER_NAMES[0]
ANY_MEMBER: Final = f"ANY 1 ({','.join(MEMBER_NAMES)})"
"""The value of ``synchronous_standby_names`` wherever Patroni would choose ``*`` or nothing."""
MARKER_FILE: Final = "member.json"
"""The file in a member's volume with its ``Marker``. It is outside the data directory, so backups don't have it."""
UNUSABLE_FILE: Final = "needs-clone"
"""Exists in a member's volume while its copy must neither start nor vote, such as during a rewind."""
RETIRED_FILE: Final = "retired-generations"
"""The file in slot 1's volume with a line for each generation whose data a single server has taken over."""


def get_member_name(slot: int) -> str:
    return MEMBER_NAMES[slot - 1]
