"""Settings for all tests: tiers, shards, seeds, and isolation between files."""

from __future__ import annotations

import gc
import os
import signal
import subprocess
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest
from hypothesis import HealthCheck, core, settings
from hypothesis.internal.conjecture import providers
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling

from tests import crashes, outcomes, scheduling, time_limits
from tests.costs import CostRecorder, read_costs
from tests.support.hosts.private_network import private_network
from tests.support.nodes.forked_nodes import run_server
from tests.support.paths import PACKAGE_CACHE
from tests.support.seeds import SEED, save_seed
from tests.tiers import CHANGED, EXPLORE, PATHS, RUNS, directory_of, is_selected, needs_system, tier_of

ISOLATED_DIRECTORIES = ("process", "chaos", "conformance", "container", "smoke")
NEEDS_ROOT = "needs root or system packages"

# Examples depend only on the seed: not on timing, on earlier runs, or on literals in whichever modules are imported.
settings.register_profile(
    "seeded", deadline=None, suppress_health_check=[HealthCheck.too_slow], database=None, derandomize=False
)
settings.load_profile("seeded")
assert callable(providers._get_local_constants)
providers._get_local_constants = lambda: providers._local_constants

# A shell ignores SIGINT in background jobs, and every process of a test would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

os.environ["SWARMBUS_PACKAGE_CACHE"] = str(PACKAGE_CACHE)


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(time_limits)
    pluginmanager.register(outcomes)
    pluginmanager.register(crashes)
    parser.addoption("--tier", choices=RUNS, help="run only the tests of this tier")
    parser.addoption(
        "--with-slow",
        action="append",
        default=[],
        metavar="FILE",
        help="with --tier changed, run this file's slow tests",
    )
    parser.addoption("--shard", metavar="NUMBER/COUNT", help="run only this part of the selected tests")


def pytest_configure(config: pytest.Config) -> None:
    if costs := os.environ.get("TEST_COSTS"):
        config.pluginmanager.register(CostRecorder(config.getoption("--tier") or "other", Path(costs)))


class UnitScheduling(LoadFileScheduling):
    def _split_scope(self, nodeid: str) -> str:
        return scheduling.unit_of(nodeid)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> UnitScheduling | None:
    return UnitScheduling(config, log) if config.getoption("--dist") == "loadfile" else None


def pytest_sessionstart() -> None:
    if core.global_force_seed is None:  # --hypothesis-seed takes precedence
        core.global_force_seed = SEED


@pytest.hookimpl(trylast=True)  # Hypothesis adds its marker in this hook too.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if run := config.getoption("--tier"):
        selected = _schedule(config, run, [item for item in items if is_selected(item, run)])
        config.hook.pytest_deselected(items=list(set(items) - set(selected)))
        items[:] = selected


def _schedule(config: pytest.Config, run: str, items: list[pytest.Item]) -> list[pytest.Item]:
    """Return this shard's tests in the order in which they start."""
    costs = read_costs()
    file_s = {file: elapsed for (_, file), (elapsed, _) in costs.items()}
    file_s |= {file: elapsed for (name, file), (elapsed, _) in costs.items() if name == run}
    unit_s = scheduling.estimate_units([item.nodeid for item in items], file_s)
    if shard := config.getoption("--shard"):
        units = scheduling.select_shard(unit_s, *scheduling.parse_shard(shard))
        items = [item for item in items if scheduling.unit_of(item.nodeid) in units]
    # The longest units start first, so that all workers finish at about the same time.
    return items if run in PATHS else sorted(items, key=lambda item: -unit_s[scheduling.unit_of(item.nodeid)])


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.config.getoption("--tier") == CHANGED and os.geteuid() != 0 and needs_system(item):
        pytest.skip(NEEDS_ROOT)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    if files := Counter(map(scheduling.file_of, {each.nodeid for each in skipped if NEEDS_ROOT in each.longreprtext})):
        terminalreporter.section(f"not run: {files.total()} tests, which need root and `make test-deps`")
        for file, count in sorted(files.items()):
            terminalreporter.write_line(f"{file}: {count}")


def pytest_collection_finish() -> None:
    """Exclude modules and tests from garbage collection, which would otherwise scan them after every file."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    tier = item.config.getoption("--tier")
    if report.failed:
        report.sections.append(("replay", f"TEST_SEED={SEED} .venv/bin/python -m tests.run '{item.nodeid}'"))
        if tier == EXPLORE:
            save_seed(tier_of(item), item.nodeid)
    return report


@pytest.fixture(scope="module", autouse=True)
def _isolate_file(request: pytest.FixtureRequest) -> Iterator[None]:
    """Collect garbage after each file, so that an unclosed socket or event loop is reported in the file that leaked it."""
    with private_network() if directory_of(request.path) in ISOLATED_DIRECTORIES else nullcontext():
        yield
        gc.collect()


@pytest.fixture(scope="module")
def forked_nodes() -> Iterator[None]:
    """Start this file's nodes without importing their code each time."""
    with run_server():
        yield


@pytest.fixture(scope="module", autouse=True)
def _delete_files(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """In a whole run, delete the directories of each file that has real nodes. Together, they would fill the disk."""
    base = tmp_path_factory.getbasetemp()
    earlier = set(base.iterdir())
    yield
    if request.config.getoption("--tier") and directory_of(request.path) in {"process", "chaos"}:
        # Keep the empty directories, because a node's cgroups are named after its path, which must stay unique.
        created = (each for each in set(base.iterdir()) - earlier if each.is_dir() and not each.is_symlink())
        entries = [entry for each in created for entry in each.iterdir()]
        subprocess.run(["rm", "-rf", "--one-file-system", *entries], capture_output=True, check=False)


@pytest.fixture(scope="module", autouse=True)
def _hide_default_socket(request: pytest.FixtureRequest) -> Iterator[None]:
    """Keep a test that forgets to name its stub cluster's socket away from a real node on this host."""
    with pytest.MonkeyPatch.context() as patch:
        if directory_of(request.path) in {"shell", "property"}:
            patch.setattr("swarmbus.client.socket.well_known_socket", lambda: "/nonexistent/swarmbus/control.sock")
        yield


@pytest.fixture(autouse=True)
def _short_crash_watch(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the crash watch of deployments to a stub cluster, and let the first crash or error fail them.

    Real and simulated leaders keep the defaults.
    """
    if directory_of(request.path) in {"shell", "property"}:
        monkeypatch.setattr("swarmbus.releases.core.rollout.limits.WATCH_S", 0.1)
        monkeypatch.setattr("swarmbus.releases.core.rollout.limits.DEADLINE_S", 0.0)
        for timeout in "ports.GUESS_TIMEOUT_S", "baseline.BASELINE_TIMEOUT_S":  # A stub agent opens no connection.
            monkeypatch.setattr(f"swarmbus.releases.core.rollout.{timeout}", 0.2)
