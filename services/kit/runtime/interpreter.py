"""Tunes the Python interpreter for processes that hold a large state and must not pause.

Garbage collection: reference counting frees most garbage, and the cycle collector finds little else. A full collection
of a large state pauses the process long enough for other nodes to notice, so this module makes full collections rare.

Thread switching: a CPU-bound thread releases the GIL only after another thread has waited for the switch interval. The
event loop must reacquire the GIL after every system call. With Python's default interval of 5 ms, a loop iteration with
20 system calls takes 0.1 s, and such delays trigger Raft elections.

Invariant: a thread that runs alongside the event loop of such a process works in chunks of about a millisecond, and
calls ``let_others_run`` between them.
"""

from __future__ import annotations

import gc
import sys
import time

STORE = (2_000, 10, 10_000)
GATEWAY = (2_000, 10, 20)
PLANNER = (1_000, 1, 80_000)
"""Garbage collector thresholds: frequent young-generation passes, which take microseconds, and rare full passes."""
_SWITCH_S = 0.0005
_PAUSE_S = 0.0005


def reduce_gc_frequency(thresholds: tuple[int, int, int]) -> None:
    """Collect cycles less often, and exclude all existing objects from collection. Call once at startup."""
    gc.set_threshold(*thresholds)
    gc.freeze()


def shorten_thread_switch_interval() -> None:
    """Switch between threads ten times as often as the default. Call once at startup."""
    sys.setswitchinterval(_SWITCH_S)


def let_others_run() -> None:
    """Yield to the event loop. Call this from worker threads."""
    time.sleep(_PAUSE_S)
