"""Reads the results of backups, restores, and restore tests, which 0.5.0 reports and stores only as text."""

from __future__ import annotations

import re

from swarmbus.kit.model.status.backup_messages import BRANCH_CHOICES, OTHER_BRANCH


def parse_conflicting_snapshot(message: str) -> str:
    """Return the snapshot ID from a warning about another branch, or an empty string."""
    found = re.match(r"[0-9a-f]+\b", message.rpartition(OTHER_BRANCH)[2]) if OTHER_BRANCH in message else None
    return found[0] if found else ""


def reports_branch_choices(message: str) -> bool:
    return message.startswith(BRANCH_CHOICES)


def parse_restore_test_failure(result: str) -> str:
    """Return the time and cause from a restore test's recorded result, or an empty string unless the test failed."""
    tested_at, is_bad, cause = result.partition(": bad: ")
    return f"{tested_at}: {cause}" if is_bad else ""
