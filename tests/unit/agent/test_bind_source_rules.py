"""Tests which replacements of a bind mount's source a node accepts."""

from __future__ import annotations

from itertools import product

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
    """FAT derives a file system's ID from its device number."""
    record = SourceRecord(accepted=(empty := replace(ON_DISK, entries=0)))
    assert check_source(record, replace(empty, identity="5:2")).rejected is None
    assert check_source(record, replace(empty, identity="5:2", mount_point="/")).rejected
    assert check_source(record, replace(empty, identity="5:2", modified_at=60.0)).rejected


def test_blank_disk_is_rejected_although_it_looks_as_the_source_did_before_its_first_write() -> None:
    empty = replace(ON_DISK, entries=0, is_identity_stable=True)
    assert check_source(SourceRecord(accepted=empty), replace(empty, identity="5:2")).rejected


@pytest.mark.parametrize("first", [SourceRecord(accepted=ON_DISK), SourceRecord(used_at=40.0)])
def test_only_touch_of_rejected_directory_confirms_it_in_any_order(first: SourceRecord) -> None:
    for steps in product(("original", "bare", "blank", "touch"), repeat=4):
        states = {
            "original": ON_DISK,
            "bare": replace(UNDERNEATH, entries=0),
            "blank": replace(ON_DISK, identity="5:2", entries=0, modified_at=60.0),
        }
        record, current, confirmed = check_source(first, states["bare"]), "bare", "original"
        for step in steps:
            current = current if step == "touch" else step
            if step == "touch":
                states[current] = replace(states[current], modified_at=states[current].modified_at + 100)
            if step in {"touch", "original"}:
                confirmed = current
            record = check_source(record, states[current])
            assert (record.rejected is None) == (current == confirmed), steps
