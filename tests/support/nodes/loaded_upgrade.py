"""Upgrades a cluster over ssh while clients write to a highly available database through a source application.

The previous version's swarmctl installs the nodes, creates the database, and deploys the application. Each node and the
user's computer have their own network namespace, without a default route.
"""

from __future__ import annotations

import compileall
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from swarmbus.features.applications.builders.python.runtime import make_self_contained
from swarmbus.features.databases.objects import DEFINITION_LABEL
from tests.support.clients.http_load import HttpLoad
from tests.support.hosts import ssh_machine
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.ssh_machine import SshMachine
from tests.support.nodes import database_cluster
from tests.support.nodes.build_cluster import enter_host
from tests.support.nodes.installed_nodes import PREVIOUS_COMMIT, export_previous_release, mark_as_older
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.paths import ROOT
from tests.support.third_party import language_runtimes
from tests.support.third_party.python_trees import INTERPRETER, NATIVE_ARCH, full_version
from tests.support.waiting import scaled, wait_until

MANAGERS = 3
DATABASE, WEB = "ledger-db", "ledger_web"
PROCFILE = "release: python app.py\nweb: gunicorn app:app --bind 0.0.0.0:$PORT\n"
PROGRAMS = ("file", "git", "gcc", "make")
"""The base backups of 0.4.0 need ``file``, and the upgrade would try to install the others."""


class Step(NamedTuple):
    """The clients' observations from the end of the previous step until the cluster has settled after a command."""

    command: str
    duration_s: float
    succeeded: int
    failures: list[str]
    retried: int
    """The requests for which the application had to reconnect to the database."""
    slowest_s: float
    replaced_tasks: Counter[str]
    """The number of replaced tasks by service name."""


class UpgradeResult(NamedTuple):
    steps: list[Step]
    acknowledged: set[str]
    """The key of each successful request, which has two rows."""
    lost: set[str]
    lost_in_restore: set[str]


def prepare_previous_version(directory: Path) -> str:
    """Export the previous version. Returns the reason that the scenario can't run, or an empty string."""
    if reason := database_cluster.missing() or ssh_machine.MISSING or language_runtimes.MISSING:
        return reason
    if INTERPRETER is None or not all(map(shutil.which, PROGRAMS)):
        return f"needs a relocatable Python, and {', '.join(PROGRAMS)}"
    (previous := directory / "previous").mkdir()
    if error := export_previous_release(previous, PREVIOUS_COMMIT):
        return f"needs commit {PREVIOUS_COMMIT}, so run `git fetch --unshallow`: {error}"
    mark_as_older(previous / "swarmbus")  # Right after a release, the checkout has the same code.
    compileall.compile_dir(previous / "services", quiet=1)
    return ""


def upgrade_under_load(directory: Path, *, workers: int, pause_s: float) -> UpgradeResult:
    """Run the scenario in a prepared directory, and log it to stderr. ``pause_s`` separates a client's requests."""
    numbers = range(1, MANAGERS + workers + 1)
    with BridgedHosts(len(numbers) + 1) as hosts, enter_host(hosts, 0) as computer, ExitStack() as stack:
        servers = [
            stack.enter_context(
                SshMachine(directory / f"m{x}", f"m{x}", address=hosts.address(x), wrapper=hosts.wrapper(x))
            )
            for x in numbers
        ]
        return computer.submit(_Scenario(directory, servers, list(map(hosts.address, numbers))).run, pause_s).result()


class _Scenario:
    def __init__(self, directory: Path, servers: Sequence[SshMachine], addresses: Sequence[str]) -> None:
        self._servers, self._addresses = servers, addresses
        self._previous = self._source = directory / "previous"
        self._app = directory / "ledger"
        self._acknowledged: set[str] = set()
        self._environment = clean_environment() | language_runtimes.build_offline_environment(directory)
        self._environment |= {"HOME": str(directory), "XDG_CONFIG_HOME": str(directory), "SWARM_SOCKET": "prod"}
        self._environment["PATH"] = f"{directory}:{os.environ['PATH']}"
        ssh_machine.write_shared_ssh(directory, servers)

    def run(self, pause_s: float) -> UpgradeResult:
        self._write_application()
        self._create_cluster()
        try:
            with HttpLoad(self._addresses, self._deploy(), pause_s=pause_s) as load:
                early_keys = wait_until(lambda: self._list_keys(DATABASE), "the clients have written rows")
                early_at = self._query(DATABASE, "SELECT clock_timestamp()").strip()
                steps = self._run_steps(load)
            assert not load.failures
            self._swarmctl(f"db restore {DATABASE} --at '{early_at}' --as early")
            assert early_keys <= self._list_keys("early") < self._list_keys(DATABASE)
            self._swarmctl(f"db fork {DATABASE} --as restored")  # Both versions have written to the archive.
            return UpgradeResult(steps, self._acknowledged, self._find_lost(DATABASE), self._find_lost("restored"))
        finally:
            for command in ("why", f"logs --tail 30 {WEB}", f"logs --tail 30 {DATABASE}"):
                self._run(command)

    def _write_application(self) -> None:
        self._app.mkdir()
        shutil.copy(ROOT / "tests/support/programs/ledger_app.py", self._app / "app.py")
        for name in ("requirements.txt", ".python-version"):
            shutil.copy(ROOT / "examples/todo" / name, self._app)
        (self._app / "Procfile").write_text(PROCFILE)
        (self._app / "version").write_text("v1")
        assert INTERPRETER is not None
        name = f"cpython-{full_version()}-linux-{NATIVE_ARCH}-gnu"
        copy = shutil.copytree(INTERPRETER, Path(self._environment["UV_PYTHON_INSTALL_DIR"], name), symlinks=True)
        make_self_contained(copy, INTERPRETER)  # 0.5.0 can't deploy a Python with links to the host's files.

    def _create_cluster(self) -> None:
        for number, address in enumerate(self._addresses):
            role = "manager" if number < MANAGERS else "worker"
            self._swarmctl(f"node add --role {role} {address}" if number else f"init --name prod {address}")

    def _deploy(self) -> int:
        """Create the database and the application, and return the site's port."""
        self._swarmctl(f"db create {DATABASE} --ha --attach ledger")
        self._swarmctl("deploy --stable 1s")
        self._swarmctl(f"service scale {WEB}={len(self._servers)}")
        self._wait_for_database()
        return int(self._read(f"service inspect {WEB}")["endpoint"]["ports"][0]["published_port"])

    def _run_steps(self, load: HttpLoad) -> list[Step]:
        self._source = ROOT
        assert "runs this version" not in self._swarmctl("node upgrade --dry-run")
        steps = [self._run_step(load, "node upgrade", "v1")]
        assert self._swarmctl("node upgrade --dry-run").count("runs this version") == len(self._servers)
        (self._app / "version").write_text("v2")
        steps.append(self._run_step(load, "deploy", "v2"))
        steps.append(self._run_step(load, "deploy --rollback", "v1"))
        steps.append(self._run_step(load, "env set ledger MODE=upgraded", "v1"))
        # That has finished the migration of the store, while the tasks of the previous version kept the database running.
        assert DEFINITION_LABEL not in self._read(f"service inspect {DATABASE}")["spec"]["annotations"]["labels"]
        # A new memory limit restarts it with this version, even if its engine is the same.
        steps.append(self._run_step(load, f"db update {DATABASE} --memory 1g", "v1"))
        return steps

    def _run_step(self, load: HttpLoad, command: str, version: str) -> Step:
        """Run a command, after which the site must serve only this version."""
        before, started_at = self._list_tasks(), time.monotonic()
        self._swarmctl(command)
        duration_s = time.monotonic() - started_at
        self._wait_for_database()
        after, count, final_count = self._list_tasks(), load.response_count, 10 * len(self._servers)
        assert Counter(after.values()) == Counter(before.values())
        wait_until(lambda: load.response_count > count + final_count, "the site keeps responding")
        responses, failures, slowest_s = load.take_results()
        failures += [each for each in responses.elements() if each.startswith("status")]
        pages = [each.split() for each in responses if not each.startswith("status")]
        assert {served for served, _, _ in pages[-final_count:]} == {version}
        self._acknowledged |= {key for _, key, _ in pages}
        retried = sum(retries != "0" for _, _, retries in pages)
        replaced = Counter(before[each] for each in before.keys() - after.keys())
        step = Step(command, duration_s, len(pages), failures, retried, slowest_s, replaced)
        sys.stderr.write(f"{step}\n")
        return step

    def _wait_for_database(self) -> None:
        def is_protected() -> bool:
            status = self._read(f"db inspect {DATABASE}")
            return bool(status.get("restorable")) and status["replication"]["survives_failure"] == "yes"

        wait_until(is_protected, "the database has a backup and two standbys", 120)

    def _list_tasks(self) -> dict[tuple[str, int], str]:
        """Return the service of each running task, by task ID and process ID."""
        return {
            (task["id"], task["status"]["pid"]): service
            for service in (WEB, DATABASE, f"{DATABASE}-archiver")
            for task in self._read(f"service ps {service}")
            if task["status"]["state"] == task["desired_state"] == "running"
        }

    def _find_lost(self, database: str) -> set[str]:
        return self._acknowledged - self._list_keys(database)

    def _list_keys(self, database: str) -> set[str]:
        return set(self._query(database, "SELECT key FROM entries GROUP BY key HAVING count(*) = 2").split())

    def _query(self, database: str, statement: str) -> str:
        return self._swarmctl(f"db connect {database} -- -qAtX -c '{statement}'", is_logged=False)

    def _read(self, command: str) -> Any:
        return json.loads(self._swarmctl(f"{command} --json", is_logged=False))

    def _swarmctl(self, command: str, *, is_logged: bool = True) -> str:
        done = self._run(command, is_logged=is_logged)
        assert done.returncode == 0, f"swarmctl {command}: {done.stderr}"
        return done.stdout

    def _run(self, command: str, *, is_logged: bool = True) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            (*SWARMCTL, *shlex.split(command)),
            cwd=self._app,
            env=self._environment | {"PYTHONPATH": str(self._source)},
            input="",
            capture_output=True,
            text=True,
            timeout=scaled(600),
            check=False,
        )
        if is_logged:
            sys.stderr.write(f"{time.strftime('%X')} $ swarmctl {command}\n{done.stderr}{done.stdout}")
        return done
