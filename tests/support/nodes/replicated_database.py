"""A highly available database on three managers, with clients that write through its one URL and record the results.

    with replicated_database(directory) as database:
        with database.hosts.powered_off(database.find_primary()):
            ...
        database.wait_until_recovered()
        database.check_history()

Each host has a writer with its node's name, such as ``n1``. Faults don't stop those writers. With overlay networks, each
node also runs a writer as a task, such as ``task-n1``, which connects to ``NAME:5432``.
"""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec

from swarmbus.features.databases.records import APP_DATABASE, APP_ROLE, ARCHIVER_ROLE, MEMBERS, SUPERUSER, Engine
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.features.databases.task_contract import PROGRAM, RUN_DIRECTORY, Program
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.states import NodeState, TaskState
from tests.support.hosts.faulty_hosts import FaultyHosts
from tests.support.hosts.netns import BridgedHosts
from tests.support.nodes.database_cluster import DatabaseCluster
from tests.support.nodes.swarm import SWARMCTL, Swarm, clean_environment
from tests.support.oracles.write_history import Insert, Primary, find_lost_rows, find_overlaps
from tests.support.paths import ROOT
from tests.support.third_party.database_runtimes import copy_runtime_to_node, install_runtime
from tests.support.waiting import scaled, wait_until

NAME = "shop"
WRITER = ROOT / "tests/support/programs/database_writer.py"
RECOVERY_S = 180.0
QUERY_S = 10.0
_DECODER = msgspec.json.Decoder(Insert)


class ReplicatedDatabase:
    def __init__(self, cluster: DatabaseCluster, hosts: FaultyHosts, runtime: Path, *, has_task_writers: bool) -> None:
        self.cluster = cluster
        self.hosts = hosts
        self.url = ""
        self._bin = runtime / "bin"
        self._has_task_writers = has_task_writers
        self._writers: list[subprocess.Popen[bytes]] = []
        self._history: list[Insert] = []
        self._offsets: dict[Path, int] = {}
        self._last_acknowledged: dict[str, Insert] = {}
        self._directory = hosts.nodes[0].state_dir.with_name("history")

    def create(self, write_pause_s: float) -> None:
        self.cluster.swarmctl("db", "create", NAME, "--ha")
        self.url = self.cluster.swarmctl("db", "url", NAME).stdout.strip()
        self.query("CREATE TABLE writes (row text PRIMARY KEY); CREATE TABLE ballast (filler text)")
        # This lets the checks read pg_stat_replication through the URL, so that they don't rely on swarmbus's reports.
        psql = (
            f'cd {RUN_DIRECTORY} && "$SWARMBUS_RUNTIME_DATABASE/bin/psql" -h /proc/self/cwd -p "$PORT" -U {SUPERUSER}'
        )
        grants = f"GRANT pg_read_all_stats TO {APP_ROLE}; GRANT EXECUTE ON FUNCTION pg_switch_wal TO {APP_ROLE}"
        self._run_in_primary("sh", "-c", f"{psql} -d {APP_DATABASE} -c '{grants}'")
        self._start_writers(write_pause_s)
        self.wait_until_recovered()

    def stop_writers(self) -> None:
        for process in self._writers:
            process.kill()
            process.wait()

    def _start_writers(self, pause_s: float) -> None:
        self._directory.mkdir()
        self._directory.chmod(0o777)  # Each task has its own user.
        writer = str(shutil.copy(WRITER, self._directory))
        command = (str(self._bin / "python"), "-I", writer, str(self._directory), str(pause_s))
        for host, node in enumerate(self.hosts.nodes):
            wrapped = (*self.cluster.hosts.wrapper(host), *command, node.name)
            self._writers.append(subprocess.Popen(wrapped, env={**clean_environment(), "DATABASE_URL": self.url}))
        if self._has_task_writers:
            script = ("sh", "-c", '[ -n "$DATABASE_URL" ] || exec sleep infinity; exec "$@" "task-$NODE"', "sh")
            flags = (
                "--driver",
                "process",
                "--mode",
                "global",
                "--restart-delay",
                "1s",
                "-e",
                "NODE={{.Node.Hostname}}",
            )
            self.cluster.swarmctl("service", "create", "--name", "writer", *flags, "--", *script, *command)
            self.cluster.swarmctl("db", "attach", "--stable", "0s", NAME, "writer")

    # -- the clients' view

    def list_writers(self, excluded_hosts: Collection[int] = ()) -> list[str]:
        """Return the writers that keep their connection open."""
        names = [node.name for host, node in enumerate(self.hosts.nodes[:MEMBERS]) if host not in excluded_hosts]
        return [*names, *(f"task-{name}" for name in names if self._has_task_writers)]

    def read_history(self) -> list[Insert]:
        for path in self._directory.glob("*.jsonl"):
            with path.open("rb") as file:
                file.seek(self._offsets.get(path, 0))
                lines, separator, _ = file.read().rpartition(b"\n")
            self._offsets[path] = self._offsets.get(path, 0) + len(lines + separator)
            inserts = _DECODER.decode_lines(lines)
            self._history += inserts
            for each in inserts:
                last = self._last_acknowledged.get(each.writer)
                if each.primary and (last is None or last.started_at < each.started_at):
                    self._last_acknowledged[each.writer] = each
        return self._history

    def get_newest_primary(self) -> Primary:
        self.read_history()
        return max(each.primary for each in self._last_acknowledged.values() if each.primary)

    def list_blocked(self, writers: Iterable[str], since: float, former: Primary | None = None) -> list[str]:
        """Return the writers with no acknowledged insert that started after ``since``, other than by ``former``."""
        self.read_history()
        last = {writer: self._last_acknowledged.get(writer) for writer in writers}
        return [name for name, x in last.items() if x is None or x.started_at <= since or x.primary == former]

    def wait_for_writes(self, excluded_hosts: Collection[int] = (), former: Primary | None = None) -> None:
        """Wait until each writer has written another row, to a primary other than ``former``."""
        writers, now = self.list_writers(excluded_hosts), time.monotonic()
        wait_until(
            lambda: not self.list_blocked(writers, now, former),
            lambda: f"{self.list_blocked(writers, now, former)} write{' to a new primary' if former else ''}",
            RECOVERY_S,
        )

    def query(self, statement: str, *, host: int | None = None, timeout_s: float = 60.0) -> list[str]:
        """Run a statement through the URL. Raises SubprocessError. A timeout kills psql, which cancels nothing."""
        host = self.cluster.get_host(self.cluster.manager) if host is None else host
        command = (*self.cluster.hosts.wrapper(host), self._bin / "psql", self.url, "-qAtXc", statement)
        done = subprocess.run(command, capture_output=True, text=True, timeout=scaled(timeout_s), check=False)
        if done.returncode:
            raise subprocess.SubprocessError(done.stderr.strip())
        return done.stdout.splitlines()

    # -- the members

    def find_primary(self) -> int:
        """Return the host of the lease holder."""

        def find() -> str:
            with contextlib.suppress(SwarmError), self.cluster.manager.client() as client:
                if node_id := client.services.lease(NAME).holder_node_id:
                    return client.nodes.get(node_id).description.hostname
            return ""

        return self.cluster.get_host(self.cluster.swarm.nodes[wait_until(find, "a member has the lease", RECOVERY_S)])

    def find_leader(self) -> int:
        return self.cluster.get_host(self.cluster.swarm.leader())

    def count_standbys(self, position: str = "0/0") -> int:
        """Return the number of standbys that can confirm commits, and that have replayed the WAL up to a position."""
        condition = f"state = 'streaming' AND sync_state = 'quorum' AND replay_lsn >= '{position}'"
        return int(self.query(f"SELECT count(*) FROM pg_stat_replication WHERE {condition}", timeout_s=QUERY_S)[0])

    def is_archiver_streaming(self) -> bool:
        condition = f"usename = '{ARCHIVER_ROLE}' AND state = 'streaming'"
        return bool(self.query(f"SELECT 1 FROM pg_stat_replication WHERE {condition}"))

    def wait_until_recovered(self, lost_hosts: Collection[int] = ()) -> None:
        """Wait until every writer writes, the nodes and members run, and both standbys could take over."""
        self.wait_for_writes(lost_hosts)
        problem, position = "", ""

        def find_problem() -> str:
            nonlocal position
            position = position or self.query("SELECT pg_current_wal_flush_lsn()", timeout_s=QUERY_S)[0]
            if (count := self.count_standbys(position)) != MEMBERS - 1:
                return f"{count} standbys are synchronous and have reached {position}"
            for host, node in enumerate(self.hosts.nodes):
                if host not in lost_hosts:
                    with (node if host < MEMBERS else self.cluster.manager).client() as client:
                        if client.nodes.get(node.name).status.state is not NodeState.READY:
                            return f"{node.name} is not ready"
            # A node that was down replaces its writer's task, which the next fault could prevent.
            expected = {NAME: MEMBERS, "writer": MEMBERS} if self._has_task_writers else {NAME: MEMBERS}
            with self.cluster.manager.client() as client:
                for service, wanted in expected.items():
                    tasks = client.services.tasks(service)
                    if (count := sum(x.status.state is x.desired_state is TaskState.RUNNING for x in tasks)) != wanted:
                        return f"{count} tasks of {service} are running"
            return ""

        def is_recovered() -> bool:
            nonlocal problem
            try:
                problem = find_problem()
            except (SwarmError, subprocess.SubprocessError) as error:
                problem = str(error)
            return not problem

        wait_until(is_recovered, lambda: f"the database recovers ({problem})", RECOVERY_S)
        self.wait_for_writes(lost_hosts)

    # -- the guarantees

    def check_history(self) -> int:
        """Fail if a row is lost or two primaries were writable. Returns the number of acknowledged rows."""
        history = list(self.read_history())
        overlaps = find_overlaps(history)
        assert not overlaps, f"two primaries were writable, for {len(overlaps)} inserts: {overlaps[0]}"
        lost = find_lost_rows(history, set(self._retry(lambda: self.query("TABLE writes"))))
        assert not lost, f"{len(lost)} acknowledged rows are lost: {lost[:3]}"
        return sum(1 for each in history if each.primary)

    def check_restore(self, name: str = "restored") -> None:
        """Fail unless a restore from the archive has every row that is acknowledged now."""
        history = list(self.read_history())
        position = self._run_in_primary(*PROGRAM, Program.POSITION)
        self.cluster.wait_until_restorable(NAME)
        wait = ("exec", f"{NAME}-archiver", "--", *PROGRAM, Program.WAIT_FOR_ARCHIVE, position)
        wait_until(lambda: not self.cluster.swarmctl(*wait, code=None).returncode, "the archive is current", RECOVERY_S)
        self.cluster.swarmctl("db", "restore", NAME, "--as", name)
        lost = find_lost_rows(history, set(self.cluster.sql(name, "TABLE writes").splitlines()))
        assert not lost, f"the restore lacks {len(lost)} acknowledged rows: {lost[:3]}"
        self.cluster.swarmctl("db", "rm", name, "--confirm", name)

    def save_logs(self) -> Path:
        """Copy the history and all logs to a new directory, and return it."""
        directory = Path(tempfile.mkdtemp(prefix="database-faults-"))
        if self._directory.exists():
            shutil.copytree(self._directory, directory / "history")
        (directory / "clock.txt").write_text(f"Unix time = time in the history + {time.time() - time.monotonic()}\n")
        for node in self.hosts.nodes:
            (directory / f"{node.name}.log").write_text(self.hosts.get_log(node))
        commands = {
            "members.log": ("service", "logs", "--timestamps", NAME),
            "archiver.log": ("service", "logs", "--timestamps", f"{NAME}-archiver"),
            "tasks.txt": ("service", "ps", NAME, f"{NAME}-archiver"),
            "why.txt": ("why",),
        }
        manager = self.cluster.manager
        for file_name, arguments in commands.items():
            command = (*manager.wrapper, *SWARMCTL, "-s", manager.control_socket, *arguments)
            with (directory / file_name).open("w") as file, contextlib.suppress(subprocess.TimeoutExpired):
                subprocess.run(
                    command, env=clean_environment(), stdout=file, stderr=file, timeout=scaled(20), check=False
                )
        return directory

    def _run_in_primary(self, *command: str) -> str:
        with self.cluster.manager.client() as client:
            holder = client.services.lease(NAME).holder_id
        assert holder is not None, "no member has the lease"
        return self.cluster.swarmctl("exec", holder, "--", *command).stdout.strip()

    def _retry(self, read: Callable[[], list[str]]) -> list[str]:
        def attempt() -> tuple[list[str]] | None:
            with contextlib.suppress(subprocess.SubprocessError):
                return (read(),)
            return None

        found = wait_until(attempt, "the database answers a query", RECOVERY_S)
        assert found is not None
        return found[0]


@contextmanager
def replicated_database(
    directory: Path,
    *,
    is_rootless: bool = False,
    spare_hosts: int = 0,
    has_small_disks: bool = True,
    write_pause_s: float = 0.1,
) -> Iterator[ReplicatedDatabase]:
    """Start three managers with the real timers, the database, and its writers. An error gets a note with its logs."""
    # Download the packages first, because the nodes' hosts have no internet access.
    major = max(ENGINE_VERSIONS[Engine.POSTGRES])
    runtime = install_runtime(Engine.POSTGRES, major)
    with ExitStack() as stack:
        cables = stack.enter_context(BridgedHosts(MEMBERS + spare_hosts))
        swarm = stack.enter_context(Swarm(directory))
        cluster = DatabaseCluster(directory, cables, swarm, is_rootless=is_rootless, managers=MEMBERS)
        hosts = stack.enter_context(contextlib.closing(FaultyHosts(cluster, has_small_disks=has_small_disks)))
        for _ in range(MEMBERS):
            hosts.add_node()
        if not is_rootless:
            for node in hosts.nodes:
                copy_runtime_to_node(Engine.POSTGRES, major, node.state_dir)
        database = ReplicatedDatabase(cluster, hosts, runtime, has_task_writers=not is_rootless)
        stack.callback(database.stop_writers)
        with saving_logs(database):
            database.create(write_pause_s)
            yield database


@contextmanager
def saving_logs(database: ReplicatedDatabase) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        error.add_note(f"the logs and the clients' history are in {database.save_logs()}")
        raise
