"""The recovery kit: a short text with a backup destination, its credentials, and the master key.

The text is ``SWARMBUS RECOVERY KIT VERSION:BODY:END``. In version 1, the body is Base64 of a JSON object, followed by the
first 8 bytes of that object's SHA-256 digest. Editors, password managers, and mail programs wrap a kit in markup. A
reader doesn't parse that markup: it collects the body's characters, and the checksum decides whether they are right.

Invariant: every later release reads every version, because users keep a kit for years.
"""

from __future__ import annotations

import base64
import hashlib
import html
import json
import os
import quopri
import re
import secrets
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.features.recovery.records import derive_key_id, derive_kit_digest
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.text import decode_bytes
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.files import sync_directory
from swarmbus.kit.runtime.text_files import format_secret_path, read_file, read_stream

KIT_BYTES_MAX: Final = 128 << 10
_VERSION: Final = "1"
_CHECKSUM_BYTES: Final = 8
_LINE_LENGTH: Final = 64
_START: Final = base64.b64encode(b'{"to":').decode()
_HEADER: Final = re.compile(r"SWARMBUSRECOVERYKIT(\d{1,4}):")
_INVISIBLE: Final = re.compile(r"[\0\ufeff\u00ad\u200b-\u200f\u2060]|<wbr */?>|\\(?=[+/])")
"""Markup within a line: zero-width characters, HTML's optional break, and the escape of Markdown and JSON."""
_BASE64_RUN: Final = re.compile(r"[A-Za-z0-9+/]+")
_LAST_LINE_DISTANCE_MAX: Final = 1000
"""How many Base64 characters of markup can precede a body's last line."""
_INSTRUCTIONS: Final = """\
Keep this text secret, and store it outside the cluster. It decrypts all of the cluster's backups.
To recover the cluster, save it as a file and run: swarmctl init root@NEW_HOST --recover FILE
"""


class Kit(Value):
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
    body = textwrap.fill(base64.b64encode(content + _compute_checksum(content)).decode(), _LINE_LENGTH)
    if len(body) > KIT_BYTES_MAX // 4:  # The rest of the limit is for UTF-16 and added white space.
        raise InvalidArgument("the credentials are too large for a recovery kit: check the --backup-secret values")
    return f"{_INSTRUCTIONS}\nSWARMBUS RECOVERY KIT {_VERSION}:\n{body}\n:END\n"


def parse_kit(text: str, name: str) -> Kit:
    """Return the kit in a text. Raises InvalidArgument, whose message has nothing of the text."""
    kits, versions, is_damaged = set[bytes](), set[str](), False
    for decoded in (text, quopri.decodestring(text.encode(errors="replace")).decode(errors="replace")):
        visible = _INVISIBLE.sub("", html.unescape(decoded))
        headers = _HEADER.findall("".join(visible.split()))
        found = [_find_content(part) for part in re.split(r":\s*E\s*N\s*D", visible)]
        kits.update(filter(None, found))
        versions.update(headers)
        is_damaged = len(headers) > sum(map(bool, found))
        if kits and not is_damaged:
            break
    if newer := versions - {_VERSION}:
        raise InvalidArgument(f"{name} is a recovery kit of version {max(newer)}: upgrade swarmctl to read it")
    # An intact kit next to a damaged one may be the outdated one.
    if len(kits) > 1 or (kits and is_damaged):
        raise InvalidArgument(f"{name} has more than one recovery kit: copy the newest one to a file of its own")
    if not (kits or versions or _START in text):
        raise InvalidArgument(f"{name} is not a recovery kit: use the file that `swarmctl backup enable --kit` wrote")
    try:
        return msgspec.json.decode(kits.pop() if kits else b"", type=Kit)
    except msgspec.DecodeError:
        raise InvalidArgument(
            f'{name} is damaged or incomplete: copy the whole recovery kit again, up to ":END"'
        ) from None


def _find_content(text: str) -> bytes:
    """Return the JSON object of the first body in a text that matches its checksum, or nothing."""
    for body in _guess_bodies(_BASE64_RUN.findall(text)):
        data = base64.b64decode(body + "A" * (-len(body) % 4))
        with suppress(ValueError, RecursionError):
            end = json.JSONDecoder().raw_decode(data.decode("latin-1"))[1]
            if data[end : end + _CHECKSUM_BYTES] == _compute_checksum(data[:end]):
                return data[:end]
    return b""


def _guess_bodies(runs: list[str]) -> Iterator[str]:
    """Yield strings that may start with a body, given the runs of Base64 characters in a text."""
    # If the markup is only punctuation and white space, it can be anywhere.
    if _START not in (joined := "".join(runs)):
        return
    yield joined[joined.index(_START) :]
    # Otherwise, it is between the lines. A full line ends a long run, because markup starts with punctuation, but can
    # end with a letter, as in \n. The last line is shorter, so it can start anywhere after the full ones.
    first = next((index for index, run in enumerate(runs) if run[-_LINE_LENGTH:].startswith(_START)), len(runs))
    full = [index for index in range(first, len(runs)) if len(runs[index]) >= _LINE_LENGTH]
    for indexes in filter(None, (full, full[:-1])):
        lines, rest = "".join(runs[index][-_LINE_LENGTH:] for index in indexes), "".join(runs[indexes[-1] + 1 :])
        for start in range(min(len(rest), _LAST_LINE_DISTANCE_MAX) + 1):
            yield lines + rest[start : start + _LINE_LENGTH]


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
