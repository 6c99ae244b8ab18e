"""Runs one program of a database's task. ``swarmctl db task`` replaces itself with this module.

The last line that a failed program prints is a complete error, which commands show to the user.
"""

from __future__ import annotations

import importlib
import signal
import sys
from collections.abc import Callable
from typing import Final

if __name__ == "__main__":
    # msgspec and shutil import these only if they exist. The programs use none of them, and run for months.
    sys.modules.update(dict.fromkeys(("typing_extensions", "bz2", "lzma")))  # type: ignore[arg-type]  # None blocks an import

from swarmbus.features.databases.task_contract import UNRECOVERABLE_EXIT_CODE, Program
from swarmbus.kit.errors import DataLoss, FailedPrecondition, InvalidArgument, SwarmError, get_hints

_SERVER: Final = "swarmbus.features.databases.programs.server.entry_points"
_ARCHIVER: Final = "swarmbus.features.databases.programs.archive.entry_points"
_ARCHIVER_PROGRAMS: Final = frozenset(
    {Program.ARCHIVE, Program.DESCRIBE_ARCHIVE, Program.WAIT_FOR_ARCHIVE, Program.BACK_UP, Program.TEST_RESTORE}
)
_UNRECOVERABLE: Final = (DataLoss, FailedPrecondition, InvalidArgument)


def main(arguments: list[str]) -> int:
    try:
        if not arguments or arguments[0] not in tuple(Program):
            raise InvalidArgument(f"the first argument must be one of {', '.join(Program)}")
        program = Program(arguments[0])
        module = importlib.import_module(_ARCHIVER if program in _ARCHIVER_PROGRAMS else _SERVER)
        run: Callable[[list[str]], int] = getattr(module, f"run_{program.name.lower()}")
        return run(arguments[1:])
    except (SwarmError, OSError) as error:
        text = "; ".join((str(error), *get_hints(error)))
        print(f"error: {' '.join(text.split())}", file=sys.stderr)
        return UNRECOVERABLE_EXIT_CODE if isinstance(error, _UNRECOVERABLE) else 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
