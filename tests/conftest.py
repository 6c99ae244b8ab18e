"""What holds for every test: what a file's tests leave behind is charged to that file, not to whoever runs when it is collected."""

from __future__ import annotations

import gc
import signal
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

# How long an example takes, or drawing one, is the machine's affair.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")

# A shell starts what runs in its background with interrupts ignored, and every process of a test would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Spare the collector all modules and tests, which stay: it would go through them after each file."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _nothing_is_left_for_the_collector() -> Iterator[None]:
    """Collect after each file, so that an unclosed socket or loop is reported where it was made."""
    yield
    gc.collect()
