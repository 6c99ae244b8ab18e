"""Limits the time of each test and of its teardown. A test that exceeds its limit fails."""

from __future__ import annotations

import signal
from collections.abc import Generator

import pytest
from pytest_timeout import Settings

from tests.support.waiting import scaled

TEARDOWN_S = 120
"""The limit for each cleanup step of a test that has failed or timed out."""
_SETTINGS = pytest.StashKey[Settings]()
_IS_TIMER_CANCELED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    marker = item.get_closest_marker("timeout")
    limit_s = scaled(
        float(marker.args[0] if marker else item.config.getoption("--timeout") or item.config.getini("timeout"))
    )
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


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    if call.excinfo is not None:  # An alarm while pytest formats the traceback would abort the whole run.
        item.config.hook.pytest_timeout_cancel_timer(item=item)
        item.stash[_IS_TIMER_CANCELED] = True
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Start the timer again, because pytest-timeout cancels it when a test fails."""
    if _IS_TIMER_CANCELED in item.stash and _SETTINGS in item.stash:
        settings = item.stash[_SETTINGS]._replace(timeout=scaled(TEARDOWN_S))
        item.config.hook.pytest_timeout_cancel_timer(item=item)
        item.config.hook.pytest_timeout_set_timer(item=item, settings=settings)
