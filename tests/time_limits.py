"""Limits the time of each test, of its teardown, and of a run with ``--start-until``."""

from __future__ import annotations

import signal
import time
from collections.abc import Generator

import pytest
from pytest_timeout import Settings

from tests.support.waiting import scaled

NOT_REACHED = "not reached before --start-until"
NOT_FINISHED = "not finished before --stop-at"
TEARDOWN_S = 120
"""The limit for each cleanup step of a test that has failed or timed out."""
_SETTINGS = pytest.StashKey[Settings]()
_IS_TIMER_CANCELED = pytest.StashKey[bool]()
_STOPS_AT = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--start-until",
        type=float,
        metavar="UNIX_TIME",
        help="start the tests of changed packages first, start no test after this time, and list the files left out",
    )
    parser.addoption(
        "--stop-at", type=float, metavar="UNIX_TIME", help="interrupt the tests that run at this time, and list them"
    )


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    marker = item.get_closest_marker("timeout")
    limit_s = scaled(
        float(marker.args[0] if marker else item.config.getoption("--timeout") or item.config.getini("timeout"))
    )
    if (stop_at := item.config.getoption("--stop-at")) and 0 < (left_s := stop_at - time.time()) < limit_s:
        item.stash[_STOPS_AT], limit_s = stop_at, left_s
    item.add_marker(pytest.mark.timeout(limit_s), append=False)
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> Generator[None, object, object]:
    """Repeat the alarm, because each finalizer and each ``finally`` block can block again."""
    item.stash[_SETTINGS] = settings
    result = yield
    if left_s := signal.getitimer(signal.ITIMER_REAL)[0]:
        signal.setitimer(signal.ITIMER_REAL, left_s, scaled(TEARDOWN_S))
    return result


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if any(time.time() > (item.config.getoption(name) or float("inf")) for name in ("--start-until", "--stop-at")):
        pytest.skip(NOT_REACHED)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    if call.excinfo is not None:  # An alarm while pytest formats the traceback would abort the whole run.
        item.config.hook.pytest_timeout_cancel_timer(item=item)
        item.stash[_IS_TIMER_CANCELED] = True
    report = yield
    # A test that is still within its own limit may only be slow. Its traceback shows where it was.
    if report.failed and time.time() >= item.stash.get(_STOPS_AT, float("inf")):
        report.outcome = "skipped"
        report.longrepr = (str(item.path), item.location[1] or 0, f"{NOT_FINISHED}\n{report.longreprtext}")
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Start the timer again, because pytest-timeout cancels it when a test fails."""
    if _IS_TIMER_CANCELED in item.stash and _SETTINGS in item.stash:
        settings = item.stash[_SETTINGS]._replace(timeout=scaled(TEARDOWN_S))
        item.config.hook.pytest_timeout_cancel_timer(item=item)
        item.config.hook.pytest_timeout_set_timer(item=item, settings=settings)
