"""The result of a command that the web process runs as a subprocess (``cli/web_command.py``)."""

from __future__ import annotations

from swarmbus.kit.model.value import Value

CUT_SHORT_EXIT_CODES = (5, 6, 130)
"""The exit codes of a command that lost its connection, timed out, or was interrupted, so its outcome is unknown."""


class CommandResult(Value, frozen=True, kw_only=True):
    exit_code: int
    output: str = ""
    error: str = ""
    """The first error with its hints, and any later messages."""
