"""Collects the output of a build within a size limit, and masks its secrets."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, Self

from swarmbus.kit.errors import get_hints

LOG_LENGTH_MAX: Final = 256 << 10
_SECRET_LENGTH_MIN: Final = 4
_URL_LOGIN: Final = re.compile(r"(?<=://)[^\s/@]+(?=@)")
_TERMINAL_CONTROL: Final = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]")


def mask_secrets(text: str, secrets: Iterable[str] = ()) -> str:
    """Return whole lines of output without terminal controls, the logins in URLs, and any line of a secret."""
    text = _TERMINAL_CONTROL.sub("", text)
    lines = {line.strip() for each in secrets for line in each.splitlines()}
    for line in sorted(lines, key=len, reverse=True):
        if len(line) >= _SECRET_LENGTH_MIN:
            text = text.replace(line, "***")
    return _URL_LOGIN.sub("***", text)


def shorten_log(text: str, length: int) -> str:
    """Return at most this many characters. The start has the versions, and the end has any error."""
    gap = "\n[part of the log is omitted]\n"
    return text if len(text) <= length else text[: length // 4] + gap + text[len(gap) - length // 2 :]


class BuildLog:
    """The log of one image's build. As a context manager, it adds the error that stops the build."""

    def __init__(self) -> None:
        self.text = ""
        self.secrets: list[str] = []
        """The values to mask."""
        self.has_failed = False
        self.input_digest = ""
        """The digest of the build's inputs, if they are known."""

    def add(self, lines: str) -> None:
        """Append one or more whole lines."""
        self.text = shorten_log(self.text + mask_secrets(lines, self.secrets).removesuffix("\n") + "\n", LOG_LENGTH_MAX)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if isinstance(error, Exception):
            self.has_failed = True
            self.add("\n  hint: ".join((f"error: {error}", *get_hints(error))))
