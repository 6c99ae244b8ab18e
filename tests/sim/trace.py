"""The trace of a run: the product's log lines, the faults, and the user actions.

The trace depends only on the seed, and runs are compared by its digest. Each line has the virtual time, node, process,
and component.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable

from swarmbus.kit.runtime.log import LogEvent, set_log_sink

MAX_LINES = 20_000


class Trace:
    """The lines of one run. Only the most recent are retained, but the digest covers all of them."""

    def __init__(self, now: Callable[[], float], current_source: Callable[[], str], hidden: str) -> None:
        """``hidden`` is a path that differs between runs, and is masked in the trace."""
        self._now = now
        self._current_source = current_source
        self._hidden = hidden
        self._digest = hashlib.sha256()
        self.lines: deque[str] = deque(maxlen=MAX_LINES)
        self.count = 0

    @property
    def digest(self) -> str:
        """A digest of every line so far."""
        return self._digest.hexdigest()

    def note(self, source: str, text: str) -> None:
        """Add a line."""
        line = f"{self._now():10.4f} {source:<16} {text}".replace(self._hidden, "~")
        self._digest.update(line.encode())
        self.lines.append(line)
        self.count += 1

    def open(self) -> None:
        """Capture all log lines until ``close``."""
        set_log_sink(self._record_event)

    def close(self) -> None:
        """Stop capturing log lines."""
        set_log_sink(None)

    def _record_event(self, event: LogEvent) -> None:
        fields = " ".join(f"{name}={value}" for name, value in event.fields.items())
        level = "" if event.level in {"DEBUG", "INFO"} else f"{event.level} "
        self.note(self._current_source(), f"{level}{event.part}: {event.message} {fields}".rstrip())
