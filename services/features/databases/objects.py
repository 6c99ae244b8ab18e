"""Identifies the stored values of databases that viewers must not see, and those that all users need."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.objects_part import ObjectsPart

LOCK_KIND: Final = "swarmbus-engine-locks"

# Every process loads this module, so it doesn't import the records for ``REMOTE_BACKUP_LABEL``. A test compares the two.
PART: Final = ObjectsPart(sensitive_labels=("swarmbus.database.remote-backup",), shared_resource_kinds=(LOCK_KIND,))
