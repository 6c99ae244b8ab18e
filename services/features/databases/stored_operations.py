"""Adds the operations of databases to the leader."""

from __future__ import annotations

from typing import Final

from swarmbus.features.databases.workflows.adoption import ADOPTION
from swarmbus.features.databases.workflows.archiver_moves import EXPIRE_ARCHIVE, MOVE_ARCHIVER, SWITCH_ARCHIVE
from swarmbus.features.databases.workflows.changes import CHANGE, CREATION
from swarmbus.features.databases.workflows.promote import PROMOTION
from swarmbus.features.databases.workflows.removal import REMOVAL
from swarmbus.features.databases.workflows.restore import RESTORE
from swarmbus.features.databases.workflows.rotation import ROTATION
from swarmbus.features.databases.workflows.upgrade import UPGRADE
from swarmbus.operations.stored.kinds import OperationsPart

PART: Final = OperationsPart(
    kinds=(
        CREATION,
        CHANGE,
        REMOVAL,
        RESTORE,
        PROMOTION,
        UPGRADE,
        ADOPTION,
        ROTATION,
        MOVE_ARCHIVER,
        SWITCH_ARCHIVE,
        EXPIRE_ARCHIVE,
    )
)
