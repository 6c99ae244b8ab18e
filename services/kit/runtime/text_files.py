"""Reads the files and standard input that users provide, up to a size limit.

Text is UTF-8 with or without a byte order mark, or UTF-16 with one. Input over the limit raises OSError, so callers
report it like any other unreadable file.
"""

from __future__ import annotations

import errno
import io
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import IO, Final

from swarmbus.kit.model.text import UTF16_MARKS, decode_bytes

FILE_BYTES_MAX: Final = 32 << 20
"""The default limit, which is enough for the lock files of large projects."""
LINE_CHARACTERS_MAX: Final = 64 << 10
_CHUNK_BYTES: Final = 1 << 20
_ROOT: Final[ContextVar[Path | None]] = ContextVar("root", default=None)


@contextmanager
def reading_only_from(root: Path | None) -> Iterator[None]:
    """Limit ``read_text`` and stack files to a directory, also in ``asyncio.to_thread``. None keeps the current limit.

    The caller resolves ``root``. If it is untrusted, the caller also removes the links that point outside it.
    """
    token = _ROOT.set(root or _ROOT.get())
    try:
        yield
    finally:
        _ROOT.reset(token)


def is_allowed_path(path: Path | str) -> bool:
    """Return whether a path is within the limit of ``reading_only_from``."""
    if (root := _ROOT.get()) is None:
        return True
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            os.path.realpath(path, strict=True)
    except OSError, ValueError:  # The kernel can follow a path that is too long to check.
        return False
    return Path(os.path.realpath(path)).is_relative_to(root)


def read_text(path: Path, limit: int = FILE_BYTES_MAX) -> str:
    """Return a text file's contents. Raises OSError, or UnicodeDecodeError if it isn't UTF-8 or UTF-16."""
    if not is_allowed_path(path):
        raise OSError(errno.EACCES, "it is outside the repository")
    return decode_text(read_file(path, limit))


def read_file(path: Path | str, limit: int = FILE_BYTES_MAX) -> bytes:
    """Return the contents of a file, device, or pipe. Raises OSError, also if there are more than ``limit`` bytes."""
    with open(path, "rb") as file:
        if os.fstat(file.fileno()).st_size > limit:
            raise _file_too_large_error(limit)
        return read_stream(file, limit)


def read_stream(stream: IO[bytes], limit: int = FILE_BYTES_MAX) -> bytes:
    """Read a stream to its end. Raises OSError as soon as there are more than ``limit`` bytes."""
    chunks, size = [], 0
    while chunk := stream.read(_CHUNK_BYTES):
        size += len(chunk)
        if size > limit:
            raise _file_too_large_error(limit)
        chunks.append(chunk)
    return b"".join(chunks)


def read_input_line() -> str:
    """Return one line of standard input. Raises OSError if it is too long or isn't text."""
    stdin = sys.stdin
    if isinstance(stdin, io.TextIOWrapper) and isinstance(stdin.buffer, io.BufferedReader) and not stdin.isatty():
        # The encoding can be set only before the first read. After that, this call fails without blocking.
        with suppress(io.UnsupportedOperation):
            stdin.reconfigure(encoding=stdin.encoding, errors=stdin.errors)
            if stdin.buffer.peek(2).startswith(UTF16_MARKS):
                stdin.reconfigure(encoding="utf-16")
    try:
        line = stdin.readline(LINE_CHARACTERS_MAX + 1).removeprefix("\ufeff")
    except UnicodeDecodeError:
        raise OSError(errno.EILSEQ, "the file is not text") from None
    if len(line) > LINE_CHARACTERS_MAX:
        raise OSError(errno.EFBIG, f"the file's first line is longer than {LINE_CHARACTERS_MAX} characters")
    return line


def format_secret_path(path: Path | str) -> str:
    """Return the path of a file with a secret, for an error message.

    Users often pass the secret itself by mistake, and a password has no recognizable form. So a value is shown only if
    it exists, is in a directory that exists, or looks like a file name with an extension.
    """
    text = str(path)
    directory = os.path.dirname(text).rstrip("/")
    is_path = os.path.lexists(text) or os.path.isdir(directory) or re.fullmatch(r"[\w./~-]{0,200}\.[a-z]{2,10}", text)
    return text if is_path else "the given file (name hidden, in case it is the secret itself)"


def _file_too_large_error(limit: int) -> OSError:
    return OSError(errno.EFBIG, f"it is larger than {limit} bytes")


def decode_text(content: bytes) -> str:
    """Decode a file's bytes and normalize its line endings. Raises UnicodeDecodeError."""
    text = decode_bytes(content, "strict").replace("\r\n", "\n")
    return text if "\n" in text else text.replace("\r", "\n")
