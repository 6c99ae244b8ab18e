"""Runs a shell test in virtual time: when all tasks are waiting, the clock jumps to the next timer."""

from __future__ import annotations

import time
from collections.abc import Coroutine
from typing import Any
from unittest.mock import patch

from swarmbus.kit.runtime.clock import SystemClock
from tests.sim.loop import VirtualLoop
from tests.support.running import run_async


def run_in_virtual_time[ResultT](work: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Like ``run_async``, for code that awaits no socket, thread, or subprocess. ``SystemClock`` follows the loop."""
    loop, started_at = VirtualLoop(creep_s=1e-6), time.time()
    with (
        patch.object(SystemClock, "monotonic", staticmethod(loop.time)),
        patch.object(SystemClock, "wall", staticmethod(lambda: started_at + loop.time())),
    ):
        return run_async(work, loop=loop)
