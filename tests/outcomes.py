"""A pytest plugin that fails unexpected skips, and lets a run resume after an interruption."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.scheduling import run_git, unit_of

EXPECTED_SKIPS = (
    "needs an official build of Node.js",
    "screenshots were not requested",
    "the kernel hasn't loaded this file system",
    "the kernel's own tunnel has what it needs",
    "this driver doesn't support exec",
)
"""The reasons that `make test-deps` can't remove."""
PASSED, FAILED = "passed", "failed"
_REMAINING = pytest.StashKey[Counter[str]]()
_HAS_FAILED = pytest.StashKey[bool]()


class Journal:
    """A file with the outcome of each finished part of a run. Several processes can append to it."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def add(self, outcome: str, name: str) -> None:
        with self.path.open("a") as file:
            file.write(f"{outcome} {name}\n")

    def load(self, outcome: str) -> set[str]:
        lines = self.path.read_text().split("\n")[:-1] if self.path.exists() else []
        return {line.partition(" ")[2] for line in lines if line.startswith(f"{outcome} ")}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail a test that is skipped")
    parser.addoption("--journal", type=Path, metavar="FILE", help="record the files that pass, and don't repeat them")


def _fail_if_skipped(config: pytest.Config, report: pytest.TestReport | pytest.CollectReport) -> None:
    is_skipped = report.skipped and not hasattr(report, "wasxfail")
    if is_skipped and config.getoption("--no-skips") and not report.longrepr[2].endswith(EXPECTED_SKIPS):
        report.outcome = "failed"
        report.longrepr = f"{report.longrepr[2]}\nthis run must not skip tests: run it as root, after `make test-deps`"


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    report = yield
    _fail_if_skipped(collector.config, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """The tests of a file can depend on one another, so an unfinished file runs again as a whole."""
    yield
    if path := config.getoption("--journal"):
        passed = Journal(path).load(PASSED)
        items[:] = [item for item in items if unit_of(item.nodeid) not in passed]
        config.stash[_REMAINING] = Counter(unit_of(item.nodeid) for item in items)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_skipped(item.config, report)
    if path := item.config.getoption("--journal"):
        unit, remaining = unit_of(item.nodeid), item.config.stash[_REMAINING]
        if report.failed:
            item.stash[_HAS_FAILED] = True
            Journal(path).add(FAILED, item.nodeid)
        elif report.when == "teardown" and _HAS_FAILED not in item.stash:
            remaining[unit] -= 1
            if not remaining[unit] and not run_git("status", "--porcelain", root=item.config.rootpath):
                Journal(path).add(PASSED, unit)
    return report


def pytest_sessionfinish(session: pytest.Session) -> None:
    """A resumed run may have no test left, and a shard may have none at all."""
    path, shard = session.config.getoption("--journal"), session.config.getoption("--shard", None)
    may_be_empty = (path and Journal(path).load(PASSED)) or shard not in {None, "1/1"}
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and may_be_empty:
        session.exitstatus = pytest.ExitCode.OK
