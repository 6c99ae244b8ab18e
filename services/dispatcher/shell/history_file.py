"""Saves the metrics history to a file, so that it survives a restart of every manager. These functions block.

The file has a header with the format's version and a salt, followed by records. Each record is a length and an
encrypted ``HistoryCopy``, whose nonce is the record's number. The key is derived from the salt and the node's private
key, so autolock protects the file too, and a corrupt file is always detected.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import BinaryIO

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmbus.kit.errors import DataLoss
from swarmbus.kit.messages.metrics_history import HistoryCopy, SeriesCopy
from swarmbus.kit.runtime.encrypted_key_file import NONCE_BYTES
from swarmbus.kit.runtime.files import REAL_DISK, make_directory

MAGIC = b"SWARMMETRICS"
HEADER = MAGIC + b"1\n"
SALT_BYTES = 32
SERIES_PER_RECORD = 4
RECORD_BYTES_MAX = 1 << 20


def save_history(path: Path, node_secret: bytes, salt: bytes, copies: Sequence[SeriesCopy]) -> None:
    """Replace the file atomically. ``salt`` must be ``SALT_BYTES`` new random bytes. Raises OSError."""
    make_directory(path.parent)
    try:
        REAL_DISK.write_chunks_atomic(path, _encode_file(node_secret, salt, copies))
    except OSError:
        for unfinished in path.parent.glob(".tmp-*"):  # If the disk is full, the cluster store needs the space.
            unfinished.unlink()
        raise


def load_history(path: Path, node_secret: bytes) -> list[SeriesCopy]:
    """Return the saved series, or none if there is no file. Raises OSError, or DataLoss if the file is unusable."""
    if not path.exists():
        return []
    with path.open("rb") as file:
        header = file.read(len(HEADER))
        if header != HEADER:
            is_newer = header.startswith(MAGIC) and len(header) == len(HEADER)
            raise DataLoss("a newer version wrote the file" if is_newer else "the file is corrupt")
        try:
            return list(_decode_records(_create_cipher(node_secret, file.read(SALT_BYTES)), file))
        except InvalidTag, msgspec.DecodeError:
            raise DataLoss("the file is corrupt, or another node wrote it") from None


def _create_cipher(node_secret: bytes, salt: bytes) -> AESGCM:
    return AESGCM(hmac.digest(node_secret, HEADER + salt, "sha256"))


def _encode_file(node_secret: bytes, salt: bytes, copies: Sequence[SeriesCopy]) -> Iterator[bytes]:
    cipher = _create_cipher(node_secret, salt)
    yield HEADER + salt
    for number, first in enumerate(range(0, len(copies) or 1, SERIES_PER_RECORD)):
        end = first + SERIES_PER_RECORD
        record = HistoryCopy(series=tuple(copies[first:end]), more_follows=end < len(copies))
        encrypted = cipher.encrypt(number.to_bytes(NONCE_BYTES), msgspec.msgpack.encode(record), None)
        yield len(encrypted).to_bytes(4) + encrypted


def _decode_records(cipher: AESGCM, file: BinaryIO) -> Iterator[SeriesCopy]:
    for number in count():
        encrypted = file.read(min(int.from_bytes(file.read(4)), RECORD_BYTES_MAX))
        record = msgspec.msgpack.decode(cipher.decrypt(number.to_bytes(NONCE_BYTES), encrypted, None), type=HistoryCopy)
        yield from record.series
        if not record.more_follows:
            return
