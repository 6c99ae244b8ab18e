"""The result of a command that the web process runs as a subprocess (``cli/web_command.py``)."""

from __future__ import annotations

from swarmbus.kit.model.value import Value


class CommandResult(Value):
    exit_code: int
    output: str = ""
    error: str = ""
    """The first error with its hints, and any later messages."""
