"""The delay before a task is restarted, and the limits after which a command stops waiting for a task that fails."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from zlib import crc32

from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import RestartPolicy, TaskSpec

BACKOFF_ATTEMPTS_MAX = 64
"""The number of consecutive restarts after which the restart delay stops increasing."""
CRASH_LOOP_MIN: Final = 3
"""Fewer failures than this are never a crash loop, however long they take."""
RECOVERY_S: Final = 120.0
"""How long a task has to recover from its first failure. Applications often exit until their database is ready."""
OWN_RECOVERY_S: Final = 20.0
"""The same limit for swarmbus's own programs, such as a database's, which wait for their peers instead of exiting."""


def restart_delay(policy: RestartPolicy, task: Task) -> float:
    """Return the delay in seconds before a task's replacement starts, with backoff if the policy enables it.

    The jitter is derived from the task's ID, so that every leader computes the same delay.
    """
    if policy.delay_s == 0:
        return 0.0
    grown = policy.delay_s * policy.backoff_factor ** min(task.attempt, BACKOFF_ATTEMPTS_MAX)
    delay_s = min(grown, max(policy.delay_max_s, policy.delay_s))
    if policy.jitter == 0:
        return delay_s
    share = crc32(task.id.encode()) / 0xFFFF_FFFF
    return delay_s * (1 + policy.jitter * (2 * share - 1))


def is_crash_loop(spec: TaskSpec, failures: Sequence[Task], count: int) -> bool:
    """Return whether a slot that has failed ``count`` times in a row can't recover in time.

    ``failures`` are the slot's failed tasks since the wait started, oldest first. Earlier ones alone don't decide,
    because the user may have fixed their cause. A restart policy with a limit gets all of its attempts.
    """
    if not failures or count < CRASH_LOOP_MIN or (spec.restart.max_attempts and not spec.restart.window_s):
        return False
    first, last = failures[-count:][0], failures[-1]
    next_attempt_at = last.status.applied_at + restart_delay(spec.restart, last)
    is_own = spec.container.command[:1] == ("swarmctl",)
    return next_attempt_at - first.status.applied_at >= (OWN_RECOVERY_S if is_own else RECOVERY_S)
