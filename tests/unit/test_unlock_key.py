"""Tests the unlock key's text format, and key files that are encrypted with it."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.errors import DataLoss, InvalidArgument, PermissionDenied
from swarmbus.kit.model.security.unlock_key import KEY_BYTES, format_unlock_key, parse_unlock_key
from swarmbus.kit.runtime.encrypted_key_file import (
    KEYS_MAX,
    decrypt_keys,
    encrypt_keys,
    is_encrypted,
    parse_plaintext_keys,
)

KEY = bytes(range(KEY_BYTES))
OTHER = bytes(reversed(KEY))
NONCE = bytes(12)


def test_unlock_key_round_trips() -> None:
    written = format_unlock_key(KEY)
    assert written.startswith("SWMKEY-1-")
    assert "=" not in written
    assert parse_unlock_key(f" {written}\n") == KEY
    assert format_unlock_key(b"") == ""


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "must start with"),
        ("SWMTKN-1-abc", "must start with"),
        ("SWMKEY-1-", "0 bytes"),
        ("SWMKEY-1-!!!!", "invalid characters"),
        (format_unlock_key(KEY) + "AAAA", "35 bytes"),
        (format_unlock_key(KEY)[:-2], "incomplete"),
    ],
)
def test_invalid_unlock_key_is_rejected_without_echoing_it(text: str, reason: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        parse_unlock_key(text)
    assert reason in str(raised.value)
    assert not text or text not in str(raised.value)
    assert "swarmctl cluster unlock-key" in str(raised.value.problems[0].hint)


@pytest.mark.parametrize("count", [1, 2, KEYS_MAX])
def test_encrypted_keys_decrypt_only_with_correct_unlock_key(count: int) -> None:
    keys = bytes(range(32)) * count
    sealed = encrypt_keys(keys, KEY, NONCE)
    assert is_encrypted(sealed)
    assert not is_encrypted(keys)
    assert decrypt_keys(sealed, KEY) == keys
    with pytest.raises(PermissionDenied):
        decrypt_keys(sealed, OTHER)
    with pytest.raises(PermissionDenied):
        decrypt_keys(sealed[:-1] + bytes([sealed[-1] ^ 1]), KEY)


@pytest.mark.parametrize("cut", [1, 31, 68, 69])
def test_encrypted_key_file_with_invalid_length_is_corrupt(cut: int) -> None:
    with pytest.raises((DataLoss, PermissionDenied)) as raised:
        decrypt_keys(encrypt_keys(KEY, KEY, NONCE)[:-cut], KEY)
    assert isinstance(raised.value, DataLoss)


@pytest.mark.parametrize("size", [0, 31, 33, 32 * (KEYS_MAX + 1)])
def test_plaintext_key_file_with_invalid_length_is_corrupt(size: int) -> None:
    with pytest.raises(DataLoss):
        parse_plaintext_keys(bytes(size), Path("data.key"))
