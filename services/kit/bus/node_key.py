"""Stores the node's X25519 private key in one file.

On a manager with autolock enabled, the file is encrypted with the cluster's unlock key. Otherwise, it is plaintext. The
node key is generated once, and the supervisor writes it through ``identity``.

Invariants:

- The file is replaced atomically.
- During an unlock key rotation, both the old and the new unlock key decrypt the file, so that a crash can't lock the
  user out.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarmbus.kit.errors import DataLoss, FailedPrecondition, PermissionDenied
from swarmbus.kit.runtime.encrypted_key_file import (
    KEY_BYTES,
    NONCE_BYTES,
    decrypt_keys,
    encrypt_keys,
    encrypted_file_size,
    is_encrypted,
)
from swarmbus.kit.runtime.files import write_atomic

KEY_FILE = "swarm-node.key"
_SECRET_MODE = 0o600
_COPY_BYTES = encrypted_file_size(KEY_BYTES)


@dataclass(frozen=True, slots=True)
class NodeKey:
    """An X25519 key pair, as raw bytes."""

    secret: bytes = field(repr=False)
    public: bytes


def generate_key() -> NodeKey:
    return _to_node_key(X25519PrivateKey.generate())


def derive_key_pair(secret: bytes) -> NodeKey:
    return _to_node_key(X25519PrivateKey.from_private_bytes(secret))


def is_key_file_encrypted(path: Path) -> bool:
    return path.exists() and is_encrypted(path.read_bytes())


def load_key(path: Path, unlock_keys: tuple[bytes, ...]) -> NodeKey:
    """Load the key. Raises FileNotFoundError, DataLoss, or FailedPrecondition if no unlock key decrypts it."""
    content = path.read_bytes()
    if is_encrypted(content):
        return derive_key_pair(decrypt_key(content, unlock_keys, path))
    try:
        key = serialization.load_pem_private_key(content, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise DataLoss(f"{path} cannot be read as a key: {error}") from None
    if not isinstance(key, X25519PrivateKey):
        raise DataLoss(f"{path} does not contain an X25519 key")
    return _to_node_key(key)


def save_key(path: Path, key: NodeKey, unlock_keys: tuple[bytes, ...]) -> None:
    """Replace the key file. Each of the unlock keys decrypts it. Without any, the key is stored in plaintext."""
    content = b"".join(
        encrypt_keys(key.secret, unlock_key, secrets.token_bytes(NONCE_BYTES)) for unlock_key in unlock_keys
    )
    write_atomic(path, content or _encode_key_as_pem(key), mode=_SECRET_MODE)


def decrypt_key(content: bytes, unlock_keys: tuple[bytes, ...], path: Path) -> bytes:
    """Decrypt the content of a key file; raises DataLoss, or FailedPrecondition if no unlock key matches."""
    if len(content) % _COPY_BYTES:
        raise DataLoss(f"{path} is corrupt: {len(content)} bytes is not a multiple of the encrypted key size")
    for start in range(0, len(content), _COPY_BYTES):
        for unlock_key in unlock_keys:
            with suppress(PermissionDenied):
                return decrypt_keys(content[start : start + _COPY_BYTES], unlock_key)
    raise FailedPrecondition(f"{path} is encrypted with the cluster's unlock key, and no matching key was provided")


def _encode_key_as_pem(key: NodeKey) -> bytes:
    return X25519PrivateKey.from_private_bytes(key.secret).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _to_node_key(key: X25519PrivateKey) -> NodeKey:
    raw = serialization.Encoding.Raw
    secret = key.private_bytes(raw, serialization.PrivateFormat.Raw, serialization.NoEncryption())
    return NodeKey(secret, key.public_key().public_bytes(raw, serialization.PublicFormat.Raw))
