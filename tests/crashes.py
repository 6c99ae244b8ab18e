"""A pytest plugin that fails a test during which swarmbus records a bug, or asyncio reports an unhandled exception.

A test that provokes a crash declares a part of its message or traceback with ``@pytest.mark.crashes(TEXT, ...)``.
"""

from __future__ import annotations

import pydoc
import re
import sqlite3
import traceback
from asyncio import BaseEventLoop
from collections import deque
from collections.abc import Generator
from itertools import pairwise
from typing import Any

import pytest

from swarmbus.kit.errors import AlreadyExists, Internal, InvalidArgument, NotFound, SwarmError
from swarmbus.kit.runtime.log import Field, Log
from tests.sim.loop import PARTY
from tests.support.paths import ROOT

EXTERNAL_ERRORS = (SwarmError, OSError, EOFError, sqlite3.OperationalError)
"""A process may exit with these because a test killed its peer or filled its disk."""
INTERNAL_ERRORS = (
    FileNotFoundError,
    FileExistsError,
    IsADirectoryError,
    NotADirectoryError,
    PermissionError,
    AlreadyExists,
    Internal,
    InvalidArgument,
    NotFound,
)
"""The subclasses of those errors that neither cause explains in a crash record."""
_GROUP_MARGIN = re.compile(r"^ +(?:\| ?|\+ Exception Group )", re.MULTILINE)
_TRACEBACK = "Traceback (most recent call last):\n"
_CHAIN_LINKS = ("another exception occurred:\n\n", "the following exception:\n\n")
_FRAMES_AND_ERROR = re.compile(r"(?: .*\n)+([A-Za-z_][\w.]*)(?::.*)?$", re.MULTILINE)
_PACKAGES = "|".join(path.name for path in (ROOT / "services").iterdir() if path.is_dir())
_PRODUCT_FRAME = re.compile(rf'File ".*/(?:swarmbus|services)/(?:{_PACKAGES})/')
_PROXY_FAULT = re.compile(r"proxied connections dropped because of an internal error.*")
_crashes: deque[str] = deque()
"""The crashes since the last report. Any thread can add one."""


def pytest_configure(config: pytest.Config) -> None:
    """Intercept this process's crashes before they are logged, so that no log level, sink, or redirection hides one."""
    log_crash, log_unhandled = Log.crash, BaseEventLoop.default_exception_handler

    def crash(log: Log, event: str, error: BaseException, **fields: Field) -> None:
        _add_crash(" ".join([event, *(f"{name}={value}" for name, value in fields.items())]), error)
        log_crash(log, event, error, **fields)

    def unhandled(loop: BaseEventLoop, context: dict[str, Any]) -> None:
        _add_crash(context["message"], context.get("exception"))
        log_unhandled(loop, context)

    config.addinivalue_line("markers", "crashes(text, ...): provokes crashes, each of which contains one of the texts")
    patch = pytest.MonkeyPatch()
    patch.setattr(Log, "crash", crash)
    patch.setattr(BaseEventLoop, "default_exception_handler", unhandled)
    config.add_cleanup(patch.undo)


def _add_crash(message: str, error: BaseException | None) -> None:
    # Unlike a real process, a simulated one still runs its cleanup code after it is killed.
    if isinstance(error, Exception) and not getattr(PARTY.get(), "dead", False):
        _crashes.append("".join([message, "\n", *traceback.format_exception(error)]))


def check_log(log: str) -> None:
    """Fail the current test if the standard error of another process shows a bug."""
    _crashes.extend(find_crashes(log))


def find_crashes(log: str) -> list[str]:
    """Return the tracebacks of bugs in swarmbus code, each with the line before it."""
    crashes, message = _PROXY_FAULT.findall(log), ""
    for before, rest in pairwise(_GROUP_MARGIN.sub("", log).split(_TRACEBACK)):
        if not before.endswith(_CHAIN_LINKS):
            message = before.rstrip("\n").rpartition("\n")[2]
        trace = _FRAMES_AND_ERROR.match(rest)
        is_final = not rest.endswith(_CHAIN_LINKS) and not message.startswith("Exception ignored")
        if trace and is_final and _PRODUCT_FRAME.search(trace[0]) and _is_bug(trace[1], message):
            crashes.append(f"{message}\n{_TRACEBACK}{trace[0]}")
    return crashes


def _is_bug(error_name: str, message: str) -> bool:
    kind = pydoc.locate(error_name)
    if not isinstance(kind, type) or ("CRITICAL" in message and issubclass(kind, INTERNAL_ERRORS)):
        return True
    # Each member of a group has its own traceback.
    return issubclass(kind, Exception) and not issubclass(kind, (*EXTERNAL_ERRORS, ExceptionGroup))


@pytest.hookimpl(wrapper=True, trylast=True)  # Other plugins must see the changed outcome.
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    check_log(dict(report.sections).get(f"Captured stderr {report.when}", ""))  # Child processes inherit the stream.
    expected = [text for marker in item.iter_markers("crashes") for text in marker.args]
    crashes = [_crashes.popleft() for _ in range(len(_crashes))]
    if unexpected := [crash for crash in crashes if not any(text in crash for text in expected)]:
        if call.excinfo is not None and call.excinfo.errisinstance(pytest.xfail.Exception):
            call.excinfo = None  # Otherwise, pytest would report an expected failure.
        if report.failed and call.excinfo is not None:
            report.sections.append(("unexpected crash", unexpected[0]))
        else:
            report.outcome, report.longrepr = "failed", f"unexpected crash: {unexpected[0]}"
    return report
