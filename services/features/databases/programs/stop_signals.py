"""Stops a program with an exception from a signal handler, which can interrupt the main thread at any point."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from typing import Final

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_RETRY_S: Final = 0.25


class Stopped(BaseException):
    """The program received a stop signal. Cleanup runs, but error handlers don't."""


def raise_on_stop_signals(numbers: Sequence[signal.Signals] = STOP_SIGNALS) -> None:
    def stop(*_: object) -> None:
        # A second signal must not interrupt the shutdown. Child processes would inherit SIG_IGN.
        for each in numbers:
            signal.signal(each, lambda *_: None)
        raise Stopped

    def retry_stop(discarded: sys.UnraisableHookArgs) -> None:
        # Python discards an exception in a finalizer, such as Popen.__del__.
        if discarded.exc_type is Stopped:
            signal.signal(signal.SIGALRM, stop)
            signal.setitimer(signal.ITIMER_REAL, _RETRY_S)
        else:
            sys.__unraisablehook__(discarded)

    sys.unraisablehook = retry_stop
    for number in numbers:
        signal.signal(number, stop)


def allow_interrupted_waits(process: subprocess.Popen[bytes]) -> None:
    """Let the cleanup wait for a process after ``Stopped`` has interrupted ``poll`` or ``wait``.

    Both acquire a lock just before the ``try`` block that releases it. The next wait would deadlock.
    """
    vars(process)["_waitpid_lock"] = threading.RLock()
