"""Reads the results of restore tests, which 0.5.0 reports and stores only as text."""

from __future__ import annotations


def parse_restore_test_failure(result: str) -> str:
    """Return the time and cause from a restore test's recorded result, or an empty string unless the test failed."""
    tested_at, is_bad, cause = result.partition(": bad: ")
    return f"{tested_at}: {cause}" if is_bad else ""
