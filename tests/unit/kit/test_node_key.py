"""Tests the node key file, unencrypted and encrypted. During a rotation, either unlock key decrypts it."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from swarmbus.kit.bus.node_key import generate_key, is_key_file_encrypted, load_key, save_key
from swarmbus.kit.errors import DataLoss, FailedPrecondition

OLD, NEW, WRONG = (bytes([number]) * 32 for number in (1, 2, 3))


def test_unencrypted_node_key_needs_no_unlock_key(tmp_path: Path) -> None:
    key, path = generate_key(), tmp_path / "key"
    save_key(path, key, unlock_keys=())
    assert not is_key_file_encrypted(path)
    assert load_key(path, unlock_keys=()) == key
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_encrypted_node_key_opens_only_with_its_unlock_keys(tmp_path: Path) -> None:
    key, path = generate_key(), tmp_path / "key"
    save_key(path, key, (NEW, OLD))
    assert is_key_file_encrypted(path)
    assert key.secret not in path.read_bytes()
    assert load_key(path, (OLD,)) == load_key(path, (WRONG, NEW)) == key
    for unlock_keys in ((), (WRONG,)):
        with pytest.raises(FailedPrecondition, match="encrypted with the cluster's unlock key"):
            load_key(path, unlock_keys)


def test_truncated_encrypted_node_key_is_reported_as_corrupt(tmp_path: Path) -> None:
    path = tmp_path / "key"
    save_key(path, generate_key(), (NEW,))
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(DataLoss, match="corrupt"):
        load_key(path, (NEW,))
