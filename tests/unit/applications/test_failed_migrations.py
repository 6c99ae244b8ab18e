"""Tests which output of a running task counts as a failed migration."""

from __future__ import annotations

import pytest

from swarmbus.features.applications.core.log_errors import has_failed_migration

TRACEBACK = "Traceback (most recent call last):"
DJANGO = '  File "/lib/django/core/management/commands/migrate.py", line 356, in handle'
STARTED = "[INFO] Starting gunicorn 23.0.0"


@pytest.mark.parametrize(
    ("command", "lines", "expected"),
    [
        ("./start.sh", [TRACEBACK, DJANGO, STARTED], True),
        ("python manage.py migrate; gunicorn app", [TRACEBACK, "KeyError: 'A'", STARTED], True),
        ("flask db upgrade || true; gunicorn app", ["Error: No such command 'db'.", STARTED], True),
        ("knex migrate:latest; node app", ["bash: line 1: knex: command not found"], True),
        ("python manage.py migrate; gunicorn app", ["No migrations to apply.", STARTED, TRACEBACK], False),
        ("python manage.py migrate && gunicorn app", [TRACEBACK, STARTED], False),
        ("flask translate compile; gunicorn app", [TRACEBACK, STARTED], False),
        ("until python manage.py migrate; do sleep 1; done; gunicorn app", [TRACEBACK, DJANGO, STARTED], False),
    ],
)
def test_only_error_of_ignored_migration_counts(command: str, lines: list[str], expected: bool) -> None:
    assert has_failed_migration(command, lines) is expected
