"""Runs a ``swarmctl`` command for the web process, and prints its ``CommandResult`` as JSON.

Warnings and progress go to standard error, which also receives the output of ``docker build``.
"""

from __future__ import annotations

import io
import sys

import msgspec

from swarmbus.cli import swarmctl
from swarmbus.cli.formatting.output import CommandOutput, run_with_safe_streams
from swarmbus.operations.command_result import CommandResult


class _RecordedOutput(CommandOutput):
    input_name = "stack file"

    def __init__(self) -> None:
        self.results, self.error = io.StringIO(), io.StringIO()
        super().__init__(out=self.results)

    def _start_error(self) -> None:
        self.err = self.error


def main() -> int:
    output = _RecordedOutput()
    code = swarmctl.main(output=output)
    result = CommandResult(exit_code=code, output=output.results.getvalue(), error=output.error.getvalue())
    sys.stdout.buffer.write(msgspec.json.encode(result))
    return 0


if __name__ == "__main__":
    sys.exit(run_with_safe_streams(main))
