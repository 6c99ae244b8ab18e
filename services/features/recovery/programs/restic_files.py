"""Encrypts and decrypts key files and snapshot files, as restic's design document specifies them."""

from __future__ import annotations

import hashlib
import hmac
from compression import zstd
from typing import Any, Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

from swarmbus.features.volume_backups.core.branches import Snapshot

_BLOCK: Final = 16
_COMPRESSED: Final = b"\x02"
_SNAPSHOT_BYTES_MAX: Final = 1 << 20
_SCRYPT_BYTES_MAX: Final = 128 << 20
_SCRYPT_PASSES_MAX: Final = 100


class _KeyFile(msgspec.Struct, frozen=True, kw_only=True, rename={"cost": "N"}):
    kdf: str
    cost: int
    r: int
    p: int
    salt: bytes
    data: bytes


class _Mac(msgspec.Struct, frozen=True):
    k: bytes
    r: bytes


class Key(msgspec.Struct, frozen=True):
    encrypt: bytes
    mac: _Mac

    def seal(self, plaintext: bytes, nonce: bytes) -> bytes:
        ciphertext = self._transform(plaintext, nonce)
        return nonce + ciphertext + Poly1305.generate_tag(self._derive_mac_key(nonce), ciphertext)

    def open(self, sealed: bytes) -> bytes:
        """Raises ValueError."""
        nonce, ciphertext, tag = sealed[:_BLOCK], sealed[_BLOCK:-_BLOCK], sealed[-_BLOCK:]
        try:
            Poly1305.verify_tag(self._derive_mac_key(nonce), ciphertext, tag)
        except InvalidSignature:
            raise ValueError("the file has another key") from None
        return self._transform(ciphertext, nonce)

    def _transform(self, data: bytes, nonce: bytes) -> bytes:
        return Cipher(algorithms.AES(self.encrypt), modes.CTR(nonce)).encryptor().update(data)

    def _derive_mac_key(self, nonce: bytes) -> bytes:
        return self.mac.r + Cipher(algorithms.AES(self.mac.k), modes.CTR(nonce)).encryptor().update(bytes(_BLOCK))


def unwrap_key(content: bytes, password: str) -> Key:
    """Return the master key in a key file. Raises ValueError."""
    file = msgspec.json.decode(content, type=_KeyFile)
    if file.p > _SCRYPT_PASSES_MAX or min(file.cost, file.r, file.p) < 1 or file.cost * file.r > _SCRYPT_BYTES_MAX:
        raise ValueError("the key file has invalid parameters")
    return msgspec.json.decode(_derive_key(file, password).open(file.data), type=Key)


def wrap_key(key: Key, password: str) -> bytes:
    """Return a key file, which is the same in each call. The password must be random, because it isn't stretched."""
    plaintext = msgspec.json.encode(key)
    salt = hmac.digest(password.encode(), plaintext, "sha512")
    file = _KeyFile(kdf="scrypt", cost=2, r=1, p=1, salt=salt, data=b"")
    sealed = _derive_key(file, password).seal(plaintext, salt[:_BLOCK])
    return msgspec.json.encode(msgspec.structs.replace(file, data=sealed))


def _derive_key(file: _KeyFile, password: str) -> Key:
    derived = hashlib.scrypt(
        password.encode(), salt=file.salt, n=file.cost, r=file.r, p=file.p, maxmem=_SCRYPT_BYTES_MAX, dklen=64
    )
    return Key(derived[:32], _Mac(derived[32:48], derived[48:]))


def decode_snapshot(content: bytes, key: Key) -> Snapshot:
    """Raises ValueError."""
    text = key.open(content)
    if text.startswith(_COMPRESSED):
        try:
            text = zstd.ZstdDecompressor().decompress(text[1:], _SNAPSHOT_BYTES_MAX)
        except zstd.ZstdError as error:
            raise ValueError(str(error)) from None
    fields = msgspec.json.decode(text, type=dict[str, Any])
    return msgspec.convert({**fields, "id": hashlib.sha256(content).hexdigest()}, Snapshot)
