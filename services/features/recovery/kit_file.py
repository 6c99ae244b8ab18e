"""The recovery kit: a short text with a backup destination, its credentials, and the master key.

The text is ``SWARMBUS RECOVERY KIT VERSION:BODY:END``. In version 1, the body is Base64 of a JSON object, followed by the
first 8 bytes of that object's SHA-256 digest. A reader ignores white space and any surrounding text, because password
managers and mail programs reformat notes.

Invariant: every later release reads every version, because users keep a kit for years.
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
import secrets
import sys
import tempfile
import textwrap
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.features.recovery.records import derive_key_id, derive_kit_digest
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.files import sync_directory
from swarmbus.kit.runtime.text_files import decode_bytes, format_secret_path, read_file, read_stream

KIT_BYTES_MAX: Final = 128 << 10
_VERSION: Final = "1"
_CHECKSUM_BYTES: Final = 8
_IGNORED: Final = re.compile(r"[\s\ufeff\u00ad\u200b-\u200f\u2060]+")
_KIT: Final = re.compile(r"SWARMBUSRECOVERYKIT(\d{1,4}):([^:]*)")
_INSTRUCTIONS: Final = """\
Keep this text secret, and store it outside the cluster. It decrypts all of the cluster's backups.
To recover the cluster, save it as a file and run: swarmctl init root@NEW_HOST --recover FILE
"""


class Kit(Value, frozen=True, kw_only=True):
    to: str
    master_key: str
    credentials: dict[str, str] = {}
    """The values of the variables that the destination requires."""

    @property
    def key_id(self) -> str:
        return derive_key_id(self.master_key)

    @property
    def digest(self) -> str:
        return derive_kit_digest(self.master_key, self.to, self.credentials)

    def __repr__(self) -> str:
        return f"Kit(key_id={self.key_id!r})"


def generate_master_key() -> str:
    return secrets.token_urlsafe(32)


def format_kit(kit: Kit) -> str:
    """Return a kit's text. Raises InvalidArgument if the credentials are too large."""
    content = msgspec.json.encode(kit)
    body = textwrap.fill(base64.b64encode(content + _compute_checksum(content)).decode(), 64)
    if len(body) > KIT_BYTES_MAX // 4:  # The rest of the limit is for UTF-16 and added white space.
        raise InvalidArgument("the credentials are too large for a recovery kit: check the --backup-secret values")
    return f"{_INSTRUCTIONS}\nSWARMBUS RECOVERY KIT {_VERSION}:\n{body}\n:END\n"


def parse_kit(text: str, name: str) -> Kit:
    """Return the kit in a text. Raises InvalidArgument, whose message has nothing of the text."""
    found = set(_KIT.findall(_IGNORED.sub("", text)))
    if not found:
        raise InvalidArgument(f"{name} is not a recovery kit: use the file that `swarmctl backup enable --kit` wrote")
    if len(found) > 1:
        raise InvalidArgument(f"{name} has more than one recovery kit: copy the newest one to a file of its own")
    [(version, body)] = found
    if version != _VERSION:
        raise InvalidArgument(f"{name} is a recovery kit of version {version}: upgrade swarmctl to read it")
    damaged = InvalidArgument(f'{name} is damaged or incomplete: copy the whole recovery kit again, up to ":END"')
    try:
        data = base64.b64decode(body, validate=True)
        content = data[:-_CHECKSUM_BYTES]
        if data[-_CHECKSUM_BYTES:] != _compute_checksum(content):
            raise damaged
        return msgspec.json.decode(content, type=Kit)
    except ValueError, msgspec.DecodeError:
        raise damaged from None


def read_kit(path: Path | str) -> Kit:
    """Read a kit from a file, or from standard input if the path is ``-``. Raises InvalidArgument."""
    name = "standard input" if path == "-" else format_secret_path(path)
    try:
        content = read_stream(sys.stdin.buffer, KIT_BYTES_MAX) if path == "-" else read_file(path, KIT_BYTES_MAX)
    except OSError as error:
        raise InvalidArgument(f"cannot read the recovery kit from {name}: {error.strerror}") from None
    return parse_kit(decode_bytes(content), name)


def find_existing_kit(path: Path) -> Kit | None:
    """Return the kit at a path to write to, or None if the path is unused. Raises InvalidArgument for any other file."""
    if not os.path.lexists(path):
        if not (os.path.isdir(path.parent) and os.access(path.parent, os.W_OK | os.X_OK)):
            raise InvalidArgument.at("--kit", "must be in a directory that you can write to", str(path))
        return None
    taken = InvalidArgument.at("--kit", "exists, and is not a recovery kit", str(path), "choose another file name")
    if not path.is_file():
        raise taken
    try:
        return read_kit(path)
    except InvalidArgument:
        raise taken from None


def write_kit(path: Path, kit: Kit) -> None:
    """Write a kit durably, with mode 0600. It replaces only a kit with the same key. Raises a SwarmError."""
    text, existing = format_kit(kit), find_existing_kit(path)
    if existing is not None and existing.master_key != kit.master_key:
        raise InvalidArgument.at("--kit", "is the kit of other backups", str(path), "choose another file name")
    written = None
    try:
        if existing is None:
            descriptor, written = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), str(path)
        else:
            path = path.resolve()
            descriptor, written = tempfile.mkstemp(dir=path.parent, prefix=".kit-")
        with open(descriptor, "w", encoding="ascii") as file:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
        os.replace(written, path)
        sync_directory(path.parent)
    except OSError as error:
        if written is not None:
            Path(written).unlink(missing_ok=True)
        raise FailedPrecondition(f"cannot write the recovery kit to {path}: {error.strerror}") from None


def _compute_checksum(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()[:_CHECKSUM_BYTES]
