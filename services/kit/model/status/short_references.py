"""Shortens the digests and IDs in a message, for display only. Never store or parse the result.

Invariants:

- A suggested command is unchanged, so it works when pasted, even after its task has left the store.
- A user's own text is unchanged. A message marks such text with an indent of four spaces, or with a label that
  ``_USER_TEXT_LABEL`` matches. The text extends to the end of the line.
"""

from __future__ import annotations

import re

from swarmbus.kit.model.syntax.image_names import format_image
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

SHORT_ID = 12
LINE_MAX = 10_000
"""A longer line is left unchanged, which bounds the time that untrusted text can take."""
_COMMAND = compile_lazily(r"(`[^`]*`|\b(?:swarmctl|supervisor|docker|ssh) [-a-z].*)")
_USER_TEXT_LABEL = compile_lazily(r"\blast log lines?(?: of \S+)?: |\bcannot start: |\(got |\w=")
_IMAGE = compile_lazily(r"(?<![\w.:/@-])(?:[\w.:/-]+@)?sha256:[0-9a-f]{64}\b")
_CONTAINER_ID = compile_lazily(r"(?<=\bcontainer )([0-9a-f]{12})[0-9a-f]{52}\b")
_OBJECT_ID = compile_lazily(
    r"\b(?P<noun>task|node|line of) (?:(?P<slot>[\w-]+\.\d+)\.)?(?P<id>[0-9a-z]{25})(?![\w-]|\.\w)",
)
_SCATTERED_DIGITS = compile_lazily(r"\d[a-z]+\d")
"""Distinguishes a random ID from a name of the same length. The few IDs that don't match stay whole."""


def shorten_references(text: str) -> str:
    """Return a message with each image as ``NAME:TAG``, and with 12 characters of each task, node, or container ID."""
    return "\n".join(line if len(line) > LINE_MAX else _shorten_line(line) for line in text.split("\n"))


def _shorten_line(line: str) -> str:
    if line.startswith("    ") and not line.startswith("    last log line of "):
        return line
    end = label.end() if (label := _USER_TEXT_LABEL.search(line)) else len(line)
    return _shorten_own_text(line[:end]) + line[end:]


def _shorten_own_text(line: str) -> str:
    images = (*_IMAGE.findall(line), *line.split())
    parts = _COMMAND.split(line)
    for index in range(0, len(parts), 2):
        part = _IMAGE.sub(lambda found: format_image(found[0], *images), parts[index])
        parts[index] = _OBJECT_ID.sub(_shorten_id, _CONTAINER_ID.sub(r"\1", part))
    return "".join(parts)


def _shorten_id(found: re.Match[str]) -> str:
    short = found["id"][:SHORT_ID]
    if found["slot"]:
        # Commands accept the slot's name or an ID prefix, but not both in one word.
        return f"{found['noun']} {found['slot']} ({short})"
    return f"{found['noun']} {short}" if _SCATTERED_DIGITS.search(found["id"]) else found[0]
