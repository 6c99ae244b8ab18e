"""Adds the operations of databases to the leader."""

from __future__ import annotations

from typing import Final

from swarmbus.operations.stored.kinds import OperationsPart

PART: Final = OperationsPart(
    kinds={
        "database.create": f"{__package__}.workflows.changes:CREATION",
        "database.update": f"{__package__}.workflows.changes:CHANGE",
        "database.rm": f"{__package__}.workflows.removal:REMOVAL",
        "database.restore": f"{__package__}.workflows.restore:RESTORE",
        "database.promote": f"{__package__}.workflows.promote:PROMOTION",
        "database.upgrade": f"{__package__}.workflows.upgrade:UPGRADE",
        "database.adopt": f"{__package__}.workflows.adoption:ADOPTION",
        "database.rotate": f"{__package__}.workflows.rotation:ROTATION",
        "database.move-archiver": f"{__package__}.workflows.archiver_moves:MOVE_ARCHIVER",
        "database.switch-archive": f"{__package__}.workflows.archiver_moves:SWITCH_ARCHIVE",
        "database.expire-archive": f"{__package__}.workflows.archiver_moves:EXPIRE_ARCHIVE",
        "database.update-backup-job": f"{__package__}.workflows.operator_backups:UPDATE_JOB",
    }
)
