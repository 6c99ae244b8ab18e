"""Identifies the stored values of databases that viewers must not see, and those that all users need."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.objects_part import DataStoreType, ObjectsPart

LOCK_KIND: Final = "swarmbus-engine-locks"

# Every process loads this module, so it doesn't import the records for these names. Tests compare them.
PART: Final = ObjectsPart(
    data_stores=(
        DataStoreType(
            label="swarmbus.database.name", internal_secret_suffixes=("-archiver-password", ".member-password")
        ),
    ),
    sensitive_labels=("swarmbus.database.remote-backup",),
    shared_resource_kinds=(LOCK_KIND,),
)
