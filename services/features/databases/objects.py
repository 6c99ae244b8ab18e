"""Identifies the stored values of databases that viewers must not see, and those that all users need."""

from __future__ import annotations

import re
from typing import Final

from swarmbus.kit.model.objects_part import DataStoreType, ObjectsPart, OwnerType

DATABASES_KIND: Final = "swarmbus-databases"
LOCK_KIND: Final = "swarmbus-engine-locks"
DEFINITION_LABEL: Final = "swarmbus.database"
REMOTE_BACKUP_LABEL: Final = "swarmbus.database.remote-backup"
"""The labels in which version 0.5.0 stores a database (``core/label_records.py``)."""
_ARCHIVE_VOLUME: Final = re.compile(r"(.+_archive)(-[0-9a-f]{8})?")


def get_archive_series(name: str) -> str:
    """Return the name of an instance's first archive, given that of any of its archives, or else an empty string."""
    found = _ARCHIVE_VOLUME.fullmatch(name)
    return "" if found is None else found[1]


# Every process loads this module, so it doesn't import the records for these names. Tests compare them.
PART: Final = ObjectsPart(
    data_stores=(
        DataStoreType(
            label="swarmbus.database.name",
            internal_secret_suffixes=("-archiver-password", ".member-password"),
            get_volume_series=get_archive_series,
            rotation_notes={
                "-password": "this restarts database {name}; `swarmctl db rotate {name}` needs no restart",
                "-archiver-password": "this also replaces the passwords of any additional roles of database {name}",
            },
        ),
    ),
    owners=(
        OwnerType(
            kind=DATABASES_KIND,
            noun="a database",
            hint="use `swarmctl db update`, `db stop`, or `db start`",
            former_labels=(DEFINITION_LABEL, REMOTE_BACKUP_LABEL),
        ),
    ),
    sensitive_labels=(REMOTE_BACKUP_LABEL,),
    shared_resource_kinds=(LOCK_KIND,),
)
