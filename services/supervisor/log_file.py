"""Writes the output of a node's processes to a log file, and rotates the file by size and age.

Usage, with the lines on standard input: ``python -P -m swarmbus.supervisor.log_file FILE BYTES_MAX AGE_MAX_S
FILES_KEPT``

This is a separate process, because only a single writer can rotate a file safely. It exits when all writers have closed
the pipe.
"""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, TextIO

from loguru import logger

if TYPE_CHECKING:
    from loguru import Message


def main() -> None:
    path, bytes_max, age_max_s, file_count = sys.argv[1], *map(float, sys.argv[2:])
    for number in (signal.SIGINT, signal.SIGTERM):
        # Ignore stop signals, so that the node's shutdown messages are logged too.
        signal.signal(number, signal.SIG_IGN)
    logger.remove()
    logger.add(
        path.replace("{", "{{").replace("}", "}}"),  # loguru treats the path as a format string.
        format=lambda _: "{message}",
        rotation=_make_rotation_predicate(bytes_max, age_max_s),
        retention=partial(_remove_old_files, path, int(file_count) - 1),
        encoding="utf-8",
        errors="replace",
        catch=True,
    )
    with open(0, encoding="utf-8", errors="replace", newline="\n") as lines:
        for line in lines:
            logger.info(line)


def _remove_old_files(path: str, kept_count: int, candidates: list[str]) -> None:
    """Delete the oldest rotated files. loguru's candidates also include unrelated files, such as ``NAME.toml``."""
    stem, extension = map(re.escape, os.path.splitext(os.path.basename(path)))
    pattern = rf"{stem}\.\d{{4}}-\d\d-\d\d_\d\d-\d\d-\d\d_\d{{6}}(\.\d+)?{extension}"
    rotated = [each for each in candidates if re.fullmatch(pattern, os.path.basename(each))]
    with suppress(FileNotFoundError):  # If another program is removing files, continue at the next rotation.
        for each in sorted(rotated, key=lambda name: (os.path.getmtime(name), name), reverse=True)[kept_count:]:
            os.remove(each)


def _make_rotation_predicate(bytes_max: float, age_max_s: float) -> Callable[[Message, TextIO], bool]:
    """Return the predicate that decides whether to rotate before a line. A multiline event is never split."""
    created_at: dict[int, float] = {}

    def should_rotate(message: Message, file: TextIO) -> bool:
        now = message.record["time"].timestamp()
        status = os.fstat(file.fileno())
        # For a file that already existed, take the creation time from the timestamp of its first line.
        if status.st_ino not in created_at:
            created_at.clear()
            created_at[status.st_ino] = _read_first_line_timestamp(file.name) or now
        is_new_event = not message.startswith((" ", "Traceback"))
        is_full = status.st_size + len(message.encode()) > bytes_max or now - created_at[status.st_ino] > age_max_s
        return bool(status.st_size) and is_full and is_new_event

    return should_rotate


def _read_first_line_timestamp(path: str) -> float | None:
    """Return the timestamp of a file's first line, or None if it has none."""
    from datetime import datetime  # noqa: PLC0415 - needed only once per file

    with open(path, encoding="utf-8", errors="replace") as file:
        line = file.readline()
    timestamp = line.partition('"time": "')[2].partition('"')[0] or line.partition(" ")[0]
    try:
        return datetime.fromisoformat(timestamp).timestamp()
    except ValueError:
        return None


if __name__ == "__main__":
    main()
