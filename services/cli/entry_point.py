"""The ``swarmctl`` process entry point. Until a command starts running, an interrupt terminates it silently.

The signal handler is set before any swarmbus import, because imports take most of a short command's time.
"""

from __future__ import annotations

import signal
from typing import NoReturn


def swarmctl() -> NoReturn:
    """Run swarmctl. SIGINT terminates the process silently until the command installs its own handler."""
    # Change the handler only if it is Python's default. If the parent process set SIGINT to be ignored, keep ignoring
    # it.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    from swarmbus.cli.swarmctl import command  # noqa: PLC0415 - imports are slow, so the SIGINT handler is set first

    command()
