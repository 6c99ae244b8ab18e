"""Tests which replacements of a bind mount's source a node accepts."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.bind_sources import MISSING, SourceRecord, SourceState, check_source

ON_DISK = SourceState(identity="1:2", mount_point="/mnt/disk", entries=3, modified_at=50.0)
UNDERNEATH = SourceState(identity="9:7", mount_point="/", entries=1, modified_at=10.0)


@pytest.mark.parametrize(
    ("found", "is_accepted"),
    [
        (replace(ON_DISK, entries=0), True),
        (replace(ON_DISK, identity="5:2"), True),
        (replace(ON_DISK, identity="5:2", mount_point="/mnt/larger"), True),
        (replace(ON_DISK, identity="5:2", entries=0), False),
        (UNDERNEATH, False),
        (MISSING, False),
    ],
    ids=["emptied", "copied", "linked", "blank disk", "older files", "missing"],
)
def test_source_must_be_same_or_have_data_of_its_own(found: SourceState, is_accepted: bool) -> None:
    assert (check_source(SourceRecord(accepted=ON_DISK), found).rejected is None) == is_accepted


def test_touch_accepts_substitute_but_write_does_not() -> None:
    record = check_source(SourceRecord(accepted=ON_DISK), UNDERNEATH)
    record = check_source(record, written := replace(UNDERNEATH, entries=2, modified_at=60.0))
    assert record.rejected == written
    touched = replace(written, modified_at=70.0)
    assert check_source(record, touched) == SourceRecord(accepted=touched)


def test_source_in_run_directory_is_created_again_after_boot() -> None:
    assert not check_source(SourceRecord(accepted=replace(ON_DISK, mount_point="/run")), MISSING).is_used


def test_empty_source_is_accepted_after_boot_renumbers_its_disk() -> None:
    """XFS derives a file system's ID from its device number."""
    record = SourceRecord(accepted=(empty := replace(ON_DISK, entries=0)))
    assert check_source(record, replace(empty, identity="5:2")).rejected is None
    assert check_source(record, replace(empty, identity="5:2", mount_point="/")).rejected
    assert check_source(record, replace(empty, identity="5:2", modified_at=60.0)).rejected
