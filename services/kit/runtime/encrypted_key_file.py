"""Keys on a manager's disk that are encrypted with the cluster's unlock key: Raft's data keys and the node's private
key.

Invariants:

- A wrong unlock key is always detected, because the encryption is authenticated.
- A key file is replaced atomically.
"""

from __future__ import annotations

from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmbus.kit.errors import DataLoss, PermissionDenied

KEY_BYTES = 32
KEYS_MAX = 8
"""Maximum number of data keys: the newest, and older ones that still encrypt data.

At this limit, no new key is added.
"""
NONCE_BYTES = 12
_MAGIC = b"SWARMKEY1"
_TAG_BYTES = 16
_OVERHEAD_BYTES = len(_MAGIC) + NONCE_BYTES + _TAG_BYTES


def encrypted_file_size(key_bytes: int) -> int:
    return _OVERHEAD_BYTES + key_bytes


def is_encrypted(content: bytes) -> bool:
    """Return whether a key file requires an unlock key."""
    return content.startswith(_MAGIC)


def parse_plaintext_keys(content: bytes, path: Path) -> tuple[bytes, ...]:
    """Return the keys in an unencrypted file, newest first. Raises DataLoss."""
    if not content or len(content) % KEY_BYTES or len(content) > KEYS_MAX * KEY_BYTES:
        raise DataLoss(f"{path} is not a data key: it has {len(content)} bytes instead of {KEY_BYTES}")
    return tuple(content[at : at + KEY_BYTES] for at in range(0, len(content), KEY_BYTES))


def encrypt_keys(keys: bytes, unlock_key: bytes, nonce: bytes) -> bytes:
    """Return the contents of a key file with these data keys encrypted. ``nonce`` must be 12 new random bytes."""
    return _MAGIC + nonce + AESGCM(unlock_key).encrypt(nonce, keys, _MAGIC)


def decrypt_keys(content: bytes, unlock_key: bytes) -> bytes:
    """Decrypt a key file and return its data keys. Raises PermissionDenied for a wrong unlock key."""
    if (len(content) - _OVERHEAD_BYTES) % KEY_BYTES or len(content) <= _OVERHEAD_BYTES:
        raise DataLoss(f"the encrypted data key has an invalid length of {len(content)} bytes")
    nonce, sealed = content[len(_MAGIC) :][:NONCE_BYTES], content[len(_MAGIC) + NONCE_BYTES :]
    try:
        return AESGCM(unlock_key).decrypt(nonce, sealed, _MAGIC)
    except InvalidTag:
        raise PermissionDenied("the provided key is not the manager's unlock key") from None
