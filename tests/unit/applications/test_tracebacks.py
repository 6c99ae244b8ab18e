"""Tests which parts of a traceback a failed release shows."""

from __future__ import annotations

import pytest

from swarmbus.features.applications.core.tracebacks import find_exception, shorten_tracebacks

HEADER = "Traceback (most recent call last):"
LIBRARY = ['  File "/app/.venv/lib/python3.14/site-packages/django/db/utils.py", line 91, in run', "    raise error"]
OWN = ['  File "/app/shop/migrations/0002_sku.py", line 7, in fill', "    cursor.execute(QUERY)"]
ERROR = 'django.db.utils.ProgrammingError: column "sku" does not exist'
MIGRATION = ["Running migrations:", "  Applying shop.0002_sku...", HEADER, *LIBRARY * 9, *OWN, *LIBRARY * 15, ERROR]


def test_traceback_keeps_last_frame_of_application() -> None:
    assert list(shorten_tracebacks(MIGRATION)) == [*MIGRATION[:3], *OWN, ERROR]


def test_traceback_without_own_code_keeps_its_last_frame() -> None:
    shortened = list(shorten_tracebacks([HEADER, '  File "<frozen runpy>", line 1, in run', *LIBRARY * 2, ERROR]))
    assert shortened == [HEADER, '  File ".../site-packages/django/db/utils.py", line 91, in run', LIBRARY[1], ERROR]


def test_entry_script_does_not_displace_last_frame() -> None:
    script = ['  File "/app/manage.py", line 22, in <module>', "    main()"]
    assert LIBRARY[1] in shorten_tracebacks([HEADER, *script, *LIBRARY, ERROR])


def test_other_indented_output_is_unchanged() -> None:
    lines = ["Error: failed", "    at main (/app/index.js:1:1)", "  code: 3", "", "done"]
    assert list(shorten_tracebacks(lines)) == lines


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([*MIGRATION, "LINE 1: SELECT sku", "DETAIL: none"], ERROR),
        ([HEADER, *OWN, "KeyError: 'A'", "", "During handling of the above exception:", "", *MIGRATION], ERROR),
        ([*MIGRATION, HEADER, *LIBRARY, "gunicorn.errors.HaltServer: <HaltServer 'Worker failed to boot.' 3>"], ERROR),
        (["TypeError: a is not a function", "    at main (/app/index.js:1:1)"], "TypeError: a is not a function"),
        (["listening", "WARNING: slow"], ""),
    ],
)
def test_exception_is_last_one_that_explains_failure(lines: list[str], expected: str) -> None:
    assert find_exception(lines) == expected
