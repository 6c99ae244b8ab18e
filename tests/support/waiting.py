"""Deadlines and polling for tests of a live system.

``TEST_TIME_SCALE`` multiplies every deadline, for slow or busy hosts. The functions here and the other helpers in
`tests/support` apply it to their timeout arguments. Wrap any other deadline in ``scaled``.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator

Description = str | Callable[[], str]
"""Describes the awaited condition. A function is called only on failure, so it can include the latest state."""

TIME_SCALE = float(os.environ.get("TEST_TIME_SCALE") or 1)
DEADLINE_S = 60.0
POLL_S = 0.02
ASYNC_POLL_S = 0.002
PAUSE_MAX_S = 1.0


def scaled(seconds: float) -> float:
    return seconds * TIME_SCALE


def wait_until[ResultT](
    condition: Callable[[], ResultT], description: Description, timeout_s: float = DEADLINE_S
) -> ResultT:
    """Poll until the condition returns a true value, and return that value. Fails after the deadline."""
    pauses = _pauses(description, timeout_s, POLL_S, time.monotonic, 10)
    while not (result := condition()):
        time.sleep(next(pauses))  # sleep: polling interval
    return result


async def eventually[ResultT](condition: Callable[[], ResultT], deadline_s: float = DEADLINE_S) -> ResultT:
    """Like ``wait_until``, on the running event loop."""
    pauses = _pauses("the condition", deadline_s, ASYNC_POLL_S, asyncio.get_running_loop().time, 4)
    while not (result := condition()):  # noqa: ASYNC110 - the condition has no event to wait for
        await asyncio.sleep(next(pauses))
    return result


def _pauses(
    description: Description, timeout_s: float, poll_s: float, now: Callable[[], float], factor_max: float
) -> Iterator[float]:
    """Yield the pause after each failed poll. So that polling leaves CPU time for the system under test, an expensive
    poll gets a pause of equal length. In a long wait, that grows to ``factor_max`` times its length, or a tenth of the
    wait."""
    started, pause_s = now(), poll_s
    while (paused_at := now()) < started + scaled(timeout_s):
        yield pause_s
        cost_s, waited_s = now() - paused_at - pause_s, now() - started
        pause_s = min(max(poll_s, cost_s, min(factor_max * cost_s, waited_s / 10)), PAUSE_MAX_S)
    raise AssertionError(
        f"timed out after {scaled(timeout_s):g} s waiting for: {description() if callable(description) else description}"
    )
