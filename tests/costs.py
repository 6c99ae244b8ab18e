"""Records the time that each test file takes. The times set the order of a run, and never what CI runs.

``TEST_COSTS=tests/costs.txt python -m tests.run TIER`` updates the saved times. Don't edit them by hand.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.scheduling import file_of

SAVED_COSTS = Path(__file__).with_name("costs.txt")
HEADER = "# RUN FILE SECONDS CPU_SECONDS. See tests/costs.py. Files that take less than three seconds are omitted.\n"
LISTED_MIN_S = 3.0


def read_costs(path: Path = SAVED_COSTS) -> dict[tuple[str, str], tuple[float, float]]:
    """Return the elapsed and CPU seconds of each run and file."""
    lines = path.read_text().splitlines() if path.exists() else []
    rows = (line.split() for line in lines if not line.startswith("#"))
    return {(run, file): (float(elapsed), float(cpu)) for run, file, elapsed, cpu in rows}


class CostRecorder:
    """A pytest plugin. A test's CPU time includes that of the processes that it waited for, but not of orphans."""

    def __init__(self, run: str, path: Path) -> None:
        self._run, self._path = run, path
        self._elapsed_s: Counter[str] = Counter()
        self._cpu_s: Counter[str] = Counter()
        self._reported_cpu_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._reported_cpu_s = used_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        before_s, self._reported_cpu_s = self._reported_cpu_s, used_cpu_s()
        report.user_properties.append(("cpu_s", self._reported_cpu_s - before_s))
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._elapsed_s[file_of(report.nodeid)] += report.duration
        self._cpu_s[file_of(report.nodeid)] += dict(report.user_properties).get("cpu_s", 0.0)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if hasattr(terminalreporter.config, "workerinput"):
            return
        costs = read_costs(self._path)
        costs |= {(self._run, file): (elapsed, self._cpu_s[file]) for file, elapsed in self._elapsed_s.items()}
        rows = [
            f"{run} {file} {elapsed:.0f} {cpu:.0f}\n"
            for (run, file), (elapsed, cpu) in sorted(costs.items())
            if elapsed >= LISTED_MIN_S and terminalreporter.config.rootpath.joinpath(file).exists()
        ]
        self._path.write_text(HEADER + "".join(rows))
        terminalreporter.write_line(f"{self._cpu_s.total():.0f} CPU seconds are attributed to files in {self._path}")


def used_cpu_s() -> float:
    """Return the CPU time of this process and of the descendants that were waited for."""
    return sum(os.times()[:4])
