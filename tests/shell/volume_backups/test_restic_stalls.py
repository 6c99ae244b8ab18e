"""Tests that a busy host isn't reported as an unreachable destination."""

import sys

import pytest

from swarmbus.features.volume_backups.programs.restic_process import ResticProcess
from tests.support.waiting import scaled

INTERVAL_S = scaled(0.5)
COMPUTATION = f"import time\nend = time.monotonic() + {2 * INTERVAL_S}\nwhile time.monotonic() < end: pass"


@pytest.mark.parametrize(
    ("script", "interval_s", "is_stalled"),
    [(COMPUTATION, INTERVAL_S, False), ("import signal; signal.pause()", 0.1, True), ("while True: pass", 0.1, True)],
    ids=["computing", "waiting", "spinning"],
)
def test_stall_allows_more_time_for_computing_than_for_waiting(script, interval_s, is_stalled):
    process = ResticProcess([sys.executable, "-S", "-c", script], {}, None)
    process.wait(interval_s, lambda _: False)
    assert (process.is_repository_unreachable, bool(process.code)) == (is_stalled, is_stalled)
