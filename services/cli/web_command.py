"""Runs a ``swarmctl`` command for the web process, and prints its ``CommandResult`` as JSON.

Warnings and progress go to standard error, which also receives the output of ``docker build``.
"""

from __future__ import annotations

import io
import os
import resource
import sys
from contextlib import suppress
from typing import TextIO

import msgspec

from swarmbus.cli import swarmctl
from swarmbus.cli.formatting.output import CommandOutput, run_with_safe_streams
from swarmbus.client.connection import IN_NAME_OF_VARIABLE, is_isolated_from_host
from swarmbus.operations.command_result import CommandResult

USER_MEMORY_BYTES_MAX = 1 << 30


class _RecordedOutput(CommandOutput):
    input_name = "stack file"

    def __init__(self) -> None:
        self.results, self.error = io.StringIO(), io.StringIO()
        super().__init__(out=self.results)

    def should_shorten(self, stream: TextIO) -> bool:
        return not self.is_exact  # A person reads this output in the dashboard.

    def _start_error(self) -> None:
        self.err = self.error


def main() -> int:
    output = _RecordedOutput()
    if os.environ.get(IN_NAME_OF_VARIABLE) or is_isolated_from_host():
        with suppress(ValueError):  # The node already has a lower limit.
            resource.setrlimit(resource.RLIMIT_DATA, (USER_MEMORY_BYTES_MAX, USER_MEMORY_BYTES_MAX))
    # Build this result first, because that may be impossible when memory is exhausted.
    result = CommandResult(exit_code=1, output="", error="the command ran out of memory: run swarmctl on your computer")
    with suppress(MemoryError):
        code = swarmctl.main(output=output)
        result = CommandResult(exit_code=code, output=output.results.getvalue(), error=output.error.getvalue())
    sys.stdout.buffer.write(msgspec.json.encode(result))
    return 0


if __name__ == "__main__":
    sys.exit(run_with_safe_streams(main))
