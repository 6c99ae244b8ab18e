"""The format of encrypted files, such as the log and snapshots: a preamble, followed by encrypted frames.

Each file has its own key, which is derived from the node's data key and a random salt. The frame's sequence number can
therefore serve as the nonce. A truncated or unfinished file is never written to again, because that would reuse a
nonce.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from swarmbus.kit.errors import DataLoss
from swarmbus.raft.core import frames

SALT_BYTES = 16
_MAGIC = b"SWARMLOG"
_PREAMBLE = struct.Struct(f"<8sQQ{SALT_BYTES}s")
_CRC = struct.Struct("<I")
PREAMBLE_BYTES = _PREAMBLE.size + _CRC.size
_NONCE = struct.Struct("<IQ")
RECOVERY_HINT = (
    "nothing was changed. If the other managers are healthy, stop this node, move its raft directory aside, and "
    "start it again: it rejoins and downloads the state from them"
)


class Preamble(NamedTuple):
    number: int
    first_sequence: int
    salt: bytes


class FileCipher:
    """Encrypts and decrypts the payloads of one file."""

    def __init__(self, data_key: bytes, salt: bytes) -> None:
        key = HKDF(algorithm=SHA256(), length=32, salt=salt, info=b"swarmbus raft file").derive(data_key)
        self._aead = AESGCM(key)

    def encrypt_frame(self, sequence: int, payload: bytes) -> bytes:
        return frames.pack_frame(sequence, self._aead.encrypt(_NONCE.pack(0, sequence), payload, None))

    def can_decrypt(self, frame: frames.Frame) -> bool:
        try:
            self._aead.decrypt(_NONCE.pack(0, frame.sequence), bytes(frame.payload), None)
        except InvalidTag:
            return False
        return True

    def open(self, frame: frames.Frame, path: Path) -> bytes:
        try:
            return self._aead.decrypt(_NONCE.pack(0, frame.sequence), bytes(frame.payload), None)
        except InvalidTag:
            raise DataLoss(
                f"{path}: frame {frame.sequence} cannot be decrypted with this node's data key; {RECOVERY_HINT}"
            ) from None


def find_decryption_key(data_keys: Sequence[bytes], salt: bytes, frame: frames.Frame | None) -> bytes:
    """Return the data key that decrypts a file's first frame, or the newest key if none does."""
    if len(data_keys) > 1 and frame is not None:
        for data_key in data_keys:
            if FileCipher(data_key, salt).can_decrypt(frame):
                return data_key
    return data_keys[0]


def encode_preamble(value: Preamble) -> bytes:
    body = _PREAMBLE.pack(_MAGIC, *value)
    return body + _CRC.pack(zlib.crc32(body))


def read_preamble(data: bytes, path: Path) -> Preamble:
    """Parse a file's preamble. Raises DataLoss if it is invalid."""
    body = data[: _PREAMBLE.size]
    whole = len(data) >= PREAMBLE_BYTES and _CRC.unpack_from(data, _PREAMBLE.size)[0] == zlib.crc32(body)
    if not whole or not body.startswith(_MAGIC):
        raise DataLoss(f"{path} does not have a valid Raft file header; {RECOVERY_HINT}")
    _, number, first_sequence, salt = _PREAMBLE.unpack(body)
    return Preamble(number, first_sequence, salt)


def read_payloads(path: Path, data_keys: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the payloads of a completed file. Raises DataLoss at the first invalid frame."""
    with path.open("rb") as file:
        head = read_preamble(file.read(PREAMBLE_BYTES), path)
        cipher: FileCipher | None = None
        sequence = head.first_sequence
        while header := file.read(frames.HEADER_BYTES):
            length = frames.parse_payload_length(header)
            data = memoryview(header + (file.read(length) if length is not None else b""))
            frame = frames.read_frame(data, 0)
            if frame is None or frame.sequence != sequence:
                raise DataLoss(f"{path} is damaged in frame {sequence}; {RECOVERY_HINT}")
            cipher = cipher or FileCipher(find_decryption_key(data_keys, head.salt, frame), head.salt)
            yield cipher.open(frame, path)
            sequence += 1
