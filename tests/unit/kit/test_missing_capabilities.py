"""Tests detection of Linux capabilities that a root process lacks."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.runtime.host.process_capabilities import MOUNTS, NETWORKS, OTHER_USERS, find_missing_capabilities


@pytest.mark.parametrize(
    ("held", "missing"),
    [
        ("000001ffffffffff", ()),
        ("00000000a80425fb", ("NET_ADMIN", "SYS_ADMIN")),  # a container's default capabilities
        ("0000000000000000", ("CHOWN", "KILL", "SETGID", "SETUID", "NET_ADMIN", "SYS_ADMIN")),
    ],
)
def test_missing_capabilities_are_read_from_proc_status(tmp_path: Path, held: str, missing: tuple[str, ...]) -> None:
    status = tmp_path / "status"
    status.write_text(f"Name:\tpython3\nCapInh:\t0000000000000000\nCapEff:\t{held}\n")
    assert set(MOUNTS) <= set(NETWORKS)
    assert find_missing_capabilities((*OTHER_USERS, *NETWORKS), status) == missing
