"""A server's settings and warnings, for different amounts of memory and disk space."""

from __future__ import annotations

import pytest

from swarmbus.features.databases.core import server_tuning as tuning
from swarmbus.features.databases.core.server_tuning import GIB, MIB, Disk

DISK = Disk(total_bytes=100 * GIB, free_bytes=80 * GIB)


@pytest.mark.parametrize(("limit", "buffers"), [(0, "1024MB"), (GIB, "256MB"), (64 * GIB, "4096MB"), (MIB, "8MB")])
def test_shared_buffers_follow_limit_or_share_of_host(limit: int, buffers: str) -> None:
    memory = tuning.choose_memory_bytes(limit, 16 * GIB)
    assert tuning.build_postgres_settings(memory, DISK, GIB)["shared_buffers"] == buffers


@pytest.mark.parametrize(("host_mib", "buffers"), [(960, None), (1960, "64MB"), (2048, "64MB"), (3900, None)])
def test_unreserved_buffers_are_capped_only_on_small_host(host_mib: int, buffers: str | None) -> None:
    memory = tuning.choose_memory_bytes(0, host_mib * MIB)
    assert tuning.limit_unreserved_buffers(memory).get("shared_buffers") == buffers


def test_small_shared_memory_directory_is_not_used() -> None:
    assert tuning.build_postgres_settings(GIB, DISK, 64 * MIB)["dynamic_shared_memory_type"] == "mmap"


def test_wal_limit_shrinks_with_free_space_but_not_because_of_wal() -> None:
    assert tuning.choose_retained_wal_bytes(DISK, 0) == 10 * GIB
    assert tuning.choose_retained_wal_bytes(Disk(total_bytes=100 * GIB, free_bytes=4 * GIB), 0, 10 * GIB) == 2 * GIB
    assert tuning.choose_retained_wal_bytes(Disk(total_bytes=100 * GIB, free_bytes=3 * GIB), GIB) == 2 * GIB
    assert tuning.choose_retained_wal_bytes(Disk(total_bytes=GIB, free_bytes=0), 0) == 64 * MIB
    assert tuning.choose_retained_wal_bytes(DISK, 0, 10 * GIB - MIB) == 10 * GIB - MIB


def test_warnings_precede_limits() -> None:
    assert not [*tuning.find_disk_warnings(DISK), *tuning.find_wal_warnings("shop", 4 * GIB, 10 * GIB)]
    warnings = (
        *tuning.find_disk_warnings(Disk(total_bytes=100 * GIB, free_bytes=9 * GIB)),
        *tuning.find_wal_warnings("shop", 5 * GIB, 10 * GIB),
        *tuning.find_valkey_warnings({"used_memory": "95", "maxmemory": "100", "aof_last_write_status": "err"}),
    )
    assert [each.code for each in warnings] == ["disk-filling", "wal-retained", "memory-filling", "write-failed"]


def test_wal_between_checkpoints_fits_into_almost_full_disk() -> None:
    disk = tuning.Disk(total_bytes=200 * GIB, free_bytes=700 * MIB)
    assert "max_wal_size" not in tuning.build_postgres_settings(GIB, disk, GIB)
    limits = tuning.format_wal_limits(tuning.choose_retained_wal_bytes(disk, 0))
    assert limits == "max_slot_wal_keep_size = 350MB\nmax_wal_size = 175MB\n"
