"""Shortens the tracebacks in a task's output, and finds the error that stopped it. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

_FRAME: Final = '  File "'
_NOT_OWN_CODE: Final = re.compile(r'"<|/(?:site|dist)-packages/|/lib/python3|/bin/|\bmanage\.py"')
_PACKAGE_DIRECTORY: Final = re.compile(r'(?<=^  File ")/\S*/(?=site-packages/)')
_NODE_ERROR: Final = re.compile(r"\w{0,100}Error(?: \[\w{1,60}\])?: ")
_EXCEPTION: Final = re.compile(r"(?!gunicorn\.errors\.HaltServer)[A-Za-z_][\w.]{0,200}(?:: |$)")
"""Gunicorn's own exception only repeats that a worker has failed."""


def shorten_tracebacks(lines: Sequence[str]) -> Iterator[str]:
    """Reduce each Python traceback to the last frame in the application's own code, or else to its last frame."""
    for _, group in groupby(lines, key=lambda line: line.startswith("  ")):
        block = list(group)
        if frames := [index for index, line in enumerate(block) if line.startswith(_FRAME)]:
            start = max(frames, key=lambda index: (not _NOT_OWN_CODE.search(block[index]), index))
            end = next((index for index in frames if index > start), len(block))
            # Other indented lines, such as Django's "Applying", are not part of the traceback.
            block = [x for at, x in enumerate(block) if start <= at < end or not x.startswith((_FRAME, "    "))]
        yield from (_PACKAGE_DIRECTORY.sub(".../", line) for line in block)


def find_exception(lines: Sequence[str]) -> str:
    """Return the first line of the last exception of Python or Node.js, or an empty string."""
    found, is_in_traceback = "", False
    for line in lines:
        if _NODE_ERROR.match(line) or (is_in_traceback and _EXCEPTION.match(line)):
            found = line
        is_in_traceback = line.startswith(_FRAME) or (is_in_traceback and line.startswith("  "))
    return found
