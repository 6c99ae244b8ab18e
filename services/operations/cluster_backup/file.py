"""The backup file format that ``swarmctl backup`` uses: a header line with the parameters, followed by encrypted parts.

The key is derived from a passphrase with scrypt (RFC 7914). Each file has a unique salt, so a key is never used for
more than one file. Each part is encrypted with AES-256-GCM, using the part's index as the nonce. The authenticated
associated data consists of the index, a flag that marks the last part, and the header.

Invariant: any modification, truncation, reordering, or appended data is detected, and no content is returned from such
a file.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import IO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.backup import BackupItem
from swarmbus.kit.runtime.text_files import read_stream
from swarmbus.kit.wire import codec

FORMAT = "swarmbus-backup"
PASSPHRASE_VARIABLE = "SWARMBUS_BACKUP_PASSPHRASE"
NONINTERACTIVE_CHARS_MIN = 8
"""The minimum length of a passphrase from a file or the environment.

It is lower than that of a typed one, so that scheduled backups with a short passphrase get a warning instead of failing.
"""
SALT_BYTES = 16
COST = 1 << 17
"""The scrypt cost for new files. Each passphrase guess takes 128 MiB of memory and a few tenths of a second."""
_COST_MAX = 1 << 20
_BLOCKS = 8
_KEY_BYTES = 32
_HEADER_BYTES_MAX = 1024
_FILE_BYTES_MAX = 16 << 30
"""Maximum size of a backup file. A real backup is smaller, because a manager holds all of its content in memory."""
_LENGTH = struct.Struct(">I")
_POSITION = struct.Struct(">Q?")
_NONCE = struct.Struct(">IQ")


def encrypt_backup(parts: Sequence[BackupItem], passphrase: str, salt: bytes, *, cost: int = COST) -> bytes:
    """Return the encrypted file content. ``salt`` must be newly generated."""
    assert parts, "a backup contains at least the cluster settings"
    header = json.dumps({"format": FORMAT, "version": 1, "kdf": "scrypt", "cost": cost, "salt": salt.hex()}).encode()
    cipher = AESGCM(_derive_encryption_key(passphrase, salt, cost))
    content = [header, b"\n"]
    for number, part in enumerate(parts):
        last = number == len(parts) - 1
        data = cipher.encrypt(_NONCE.pack(0, number), codec.encode(part), _POSITION.pack(number, last) + header)
        content += [_LENGTH.pack(len(data)), data]
    return b"".join(content)


def read_backup(stream: IO[bytes]) -> bytes:
    """Return a backup's bytes. The header is checked first, so that a wrong file is rejected without being read.

    Raises FailedPrecondition and OSError.
    """
    header = stream.readline(_HEADER_BYTES_MAX + 1)
    _read_header(header)
    return header + read_stream(stream, _FILE_BYTES_MAX)


def decrypt_backup(content: bytes, passphrase: str) -> tuple[BackupItem, ...]:
    """Decrypt a file and return its parts.

    Raises FailedPrecondition if the passphrase is wrong or the file was modified.
    """
    header = content[: _HEADER_BYTES_MAX + 1].partition(b"\n")[0]
    salt, cost = _read_header(header)
    cipher = AESGCM(_derive_encryption_key(passphrase, salt, cost))
    ciphertexts = list(_split_parts(content[len(header) + 1 :]))
    parts = []
    for number, ciphertext in enumerate(ciphertexts):
        last = number == len(ciphertexts) - 1
        try:
            data = cipher.decrypt(_NONCE.pack(0, number), ciphertext, _POSITION.pack(number, last) + header)
        except InvalidTag:
            raise FailedPrecondition(_describe_decryption_failure(number)) from None
        parts.append(codec.decode(BackupItem, data))
    return tuple(parts)


def _describe_decryption_failure(number: int) -> str:
    if number == 0:
        return "the passphrase is wrong, or the file was modified or truncated"
    return f"the file was modified or truncated: part {number + 1} failed verification"


def _read_header(header: bytes) -> tuple[bytes, int]:
    try:
        fields = json.loads(header)
        known = fields["format"] == FORMAT
        version, salt, cost = int(fields["version"]), bytes.fromhex(fields["salt"]), int(fields["cost"])
    except ValueError, KeyError, TypeError:
        raise FailedPrecondition("the file is not a cluster backup") from None
    if not known:
        raise FailedPrecondition("the file is not a cluster backup")
    if version != 1:
        raise FailedPrecondition(f"the file has format version {version}, but this swarmctl supports only version 1")
    if not 2 <= cost <= _COST_MAX or cost & (cost - 1):
        raise FailedPrecondition("the file's header was modified")
    return salt, cost


def _split_parts(data: bytes) -> Iterator[bytes]:
    offset = 0
    while offset < len(data):
        if offset + _LENGTH.size > len(data):
            raise FailedPrecondition("the file is truncated")
        (size,) = _LENGTH.unpack_from(data, offset)
        offset += _LENGTH.size
        if size > codec.BYTES_MAX or offset + size > len(data):
            raise FailedPrecondition("the file was modified or truncated")
        yield data[offset : offset + size]
        offset += size
    if not data:
        raise FailedPrecondition("the file is truncated: it has no content")


@lru_cache(1)  # Cache the last key, because a new backup is decrypted immediately to verify it, and scrypt is slow.
def _derive_encryption_key(passphrase: str, salt: bytes, cost: int) -> bytes:
    return Scrypt(salt=salt, length=_KEY_BYTES, n=cost, r=_BLOCKS, p=1).derive(passphrase.encode())
