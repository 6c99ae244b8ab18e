"""Identifies the stored objects of volume backups."""

from __future__ import annotations

from typing import Final

from swarmbus.features.volume_backups.records import (
    BACKUP_SERVER_SECRET,
    FILL,
    KEY,
    POLICIES_KIND,
    RESTORE_TEST_JOB_LABEL,
    SAVE,
    STORE,
)
from swarmbus.features.volume_backups.system_tasks import Backup, BackupStore, Restore
from swarmbus.kit.model.objects_part import ObjectsPart, OwnerType, SystemSecretType

PART: Final = ObjectsPart(
    system_tasks=(Backup, Restore, BackupStore),
    owners=(
        OwnerType(
            kind=POLICIES_KIND,
            noun="a backup policy",
            hint="use `swarmctl volume backup VOLUME`, or `swarmctl db update` for a database (version 0.5.0 cannot)",
        ),
    ),
    task_commands=(SAVE, FILL, STORE),
    temporary_labels=(RESTORE_TEST_JOB_LABEL,),
    system_secrets=(
        SystemSecretType(name=KEY, purpose="decrypts all volume backups"),
        SystemSecretType(name=BACKUP_SERVER_SECRET, purpose="grants access to all volume backups"),
    ),
)
