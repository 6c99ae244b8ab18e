"""Measures the creation, backup, and restore of a managed PostgreSQL database, and the commits lost with its node.

    python -m tests.bench.databases [--archive-only | --backup-only | --kernel-wireguard] [gigabytes ...]

The default is 5 GB of pgbench data. The benchmark needs root, and free disk space for six times the data. Servers run
on the worker n2. Archivers and clients run on the manager n1. Each node has its own network namespace.

The baseline is a direct ``pg_basebackup`` with its default flush to disk, and PostgreSQL's own recovery of that copy.
pgbench runs during both backups. ``--backup-only`` runs only those. For a host that has only wireguard-go,
``--kernel-wireguard`` runs them on two test servers, which are slow and have space for about 0.5 GB.

For lost commits, psql commits the current time up to 100 times per second while the worker is disconnected and killed.
The figure is the time between the last restored row and the last acknowledged one.

The targets are 15 s for creation, 5 s of lost commits, 1.5 times the baseline for a backup, and twice the baseline
plus its replay for a restore.

Each size also gets a base backup and a restore without a cluster or a load. ``--archive-only`` runs only those.
The targets there are a third of the uncompressed size, 1.5 times the restore time of an uncompressed archive, times that
grow no faster than the data, and constant memory. For the uncompressed figures, run this file in a checkout of commit
5cdd0bee3. Memory is the peak sum of the anonymous pages of a task's processes, except for PostgreSQL's server.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO
from urllib.parse import urlsplit

import msgspec

from swarmbus.agent.taskd.processes import find_descendant_pids
from swarmbus.features.databases.records import ARCHIVER_ROLE, ArchiveOrigin, Engine
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.features.databases.task_contract import (
    ARCHIVE_FACT,
    ARCHIVER_PASSWORD_FILE,
    PROGRAM,
    READY_FILE,
    RUN_DIRECTORY,
    SOURCE_VARIABLE,
    ArchiverInput,
    ArchiveSummary,
    Program,
)
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.operations.packages.downloads import CACHE_VARIABLE
from tests.bench._base_backup import CLOCK, LOAD, SCALE_BYTES, TIMEOUT_S, BackupComparison, Host, execute
from tests.support.components import database_server
from tests.support.components.database_archiver import DatabaseArchiver
from tests.support.components.database_server import DatabaseServer
from tests.support.hosts import rented_servers
from tests.support.hosts.file_ownership import UNPRIVILEGED_UID
from tests.support.nodes.database_cluster import DatabaseCluster, database_cluster
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.paths import PACKAGE_CACHE
from tests.support.third_party.database_runtimes import install_runtime
from tests.support.waiting import wait_until

WRITER = "INSERT INTO commits VALUES (extract(epoch FROM clock_timestamp())) RETURNING at \\watch 0.01"
"""psql prints each time only after the server has acknowledged its commit."""
WRITES_BEFORE_KILL = 300


class Bench:
    def __init__(self, cluster: DatabaseCluster, runtime: Path) -> None:
        self.cluster, self.manager, self.bin = cluster, cluster.manager, runtime / "bin"

    def execute(self, *command: str | Path, environment: dict[str, str]) -> str:
        """Run a command on the manager's host, and return its output."""
        return execute(*self.manager.wrapper, *command, environment=environment)

    def run(self, *arguments: str) -> str:
        return self.execute(*SWARMCTL, "-s", self.manager.control_socket, *arguments, environment=clean_environment())

    def time(self, *arguments: str) -> float:
        started_at = CLOCK.monotonic()
        self.run(*arguments)
        return CLOCK.monotonic() - started_at

    def create(self, name: str) -> float:
        """Return the time that ``db create`` takes. Then wait for the first backup, so that it delays nothing else."""
        elapsed_s = self.time("db", "create", name, "--node", "n2")
        with self.manager.client() as client:

            def has_backup() -> bool:
                facts = (
                    each.report.facts.get(ARCHIVE_FACT) for each in client.services.status_reports(f"{name}-archiver")
                )
                return any(msgspec.json.decode(each, type=ArchiveSummary).periods for each in facts if each)

            wait_until(has_backup, f"{name} has a base backup", TIMEOUT_S)
        return elapsed_s

    def remove(self, name: str) -> None:
        self.run("db", "rm", "--confirm", name, name)

    def build_environment(self, name: str) -> dict[str, str]:
        url = urlsplit(self.run("db", "url", name))
        variables = {"PGHOST": url.hostname, "PGPORT": url.port, "PGUSER": url.username, "PGPASSWORD": url.password}
        return {
            **clean_environment(),
            "PGDATABASE": url.path[1:],
            **{key: str(value) for key, value in variables.items()},
        }

    def query(self, name: str, statement: str) -> str:
        return self.run_client(name, "psql", "-XAtq", "-c", statement)

    def run_client(self, name: str, program: str, *arguments: str) -> str:
        return self.execute(self.bin / program, *arguments, environment=self.build_environment(name))

    @contextmanager
    def start_client(
        self, name: str, program: str, *arguments: str, output: IO[str] | int = subprocess.DEVNULL
    ) -> Iterator[subprocess.Popen[bytes]]:
        command, environment = (*self.manager.wrapper, self.bin / program, *arguments), self.build_environment(name)
        with subprocess.Popen(command, env=environment, stdout=output, stderr=subprocess.DEVNULL) as process:
            try:
                yield process
            finally:
                process.kill()

    def wait_for_archive(self, name: str) -> str:
        """Wait until the archive has every commit, and return the WAL position."""
        position = self.run("exec", name, "--", *PROGRAM, Program.POSITION)
        self.run("exec", f"{name}-archiver", "--", *PROGRAM, Program.WAIT_FOR_ARCHIVE, position)
        return position

    def time_in_archiver(self, name: str, script: str) -> float:
        """Return the time of a shell script that has the archiver's runtime and login."""
        printed = self.run("exec", f"{name}-archiver", "--", "sh", "-c", 'cat "$SWARMBUS_INPUT"')
        settings = msgspec.json.decode(printed, type=ArchiverInput).settings
        prologue = (
            f"export PGHOST={settings.host} PGPORT={settings.port} PGUSER={ARCHIVER_ROLE}; "
            f'export PGPASSWORD="$(cat "$SWARMBUS_SECRETS_DIR"/{ARCHIVER_PASSWORD_FILE})"; '
            'PATH="$SWARMBUS_RUNTIME_DATABASE/bin:$PATH"; '
        )
        return self.time("exec", f"{name}-archiver", "--", "sh", "-ec", prologue + script)


def measure_backup(bench: Bench, name: str, gigabytes: float, copy: Path) -> float:
    """Return the time of the baseline, which writes to ``copy``."""
    hosts = bench.cluster.hosts
    client, server = (Host(hosts.address(each), "eth0", (*hosts.wrapper(each), "sh", "-c")) for each in range(2))
    comparison = BackupComparison(bench.run, name, client, server, copy)
    comparison.fill(gigabytes)
    return comparison.compare()


def measure_backup_on_servers(gigabytes: float) -> None:
    if reason := rented_servers.missing():
        raise SystemExit(reason)
    with (
        tempfile.TemporaryDirectory(prefix="sbd-") as directory,
        rented_servers.rented_servers(shared := Path(directory, "network"), 2) as servers,
    ):
        client, server = (Host(each.address, "vec0", (shared / "bin/ssh", each.address)) for each in servers)
        variables = {"SWARM_SOCKET": client.address, CACHE_VARIABLE: str(PACKAGE_CACHE)}
        environment = clean_environment() | rented_servers.workstation_variables(shared) | variables
        swarmctl = partial(execute, *SWARMCTL, environment=environment)
        for host in (client, server):
            host.run("ufw disable; iptables -P FORWARD ACCEPT")
        swarmctl("init", f"root@{client.address}")
        swarmctl("cluster", "update", "--dispatcher-heartbeat", "30s")
        swarmctl("node", "add", f"root@{server.address}")
        swarmctl("db", "create", "large", "--node", servers[1].name)
        wait_until(lambda: json.loads(swarmctl("db", "inspect", "large", "--json")).get("restorable"), "a backup", 600)
        assert not server.run("pgrep wireguard-go || true"), "the server doesn't use the kernel's WireGuard"
        comparison = BackupComparison(swarmctl, "large", client, server, Path("/var/tmp/plain"))
        comparison.fill(gigabytes)
        comparison.compare()


def measure_restore(bench: Bench, name: str, copy: Path, plain_s: float) -> None:
    bench.wait_for_archive(name)
    copy.parent.chmod(0o711)
    execute("chown", "-R", str(UNPRIVILEGED_UID), copy)
    started_at, replay = CLOCK.monotonic(), (bench.bin / "postgres", "--single", "-D", copy, "postgres")
    subprocess.run(replay, input=b"", capture_output=True, cwd=copy, user=UNPRIVILEGED_UID, check=True)
    replay_s = CLOCK.monotonic() - started_at
    shutil.rmtree(copy)
    os.sync()
    restore_s = bench.time("db", "restore", name, "--as", "restored")

    count = "SELECT count(*) FROM pgbench_history"
    transactions = bench.query(name, count)
    assert bench.query("restored", count) == transactions, "the restore lacks transactions"
    limit_s = 2 * plain_s + replay_s
    print(f"pg_basebackup: {plain_s:.1f} s; replay of its WAL: {replay_s:.1f} s; pgbench transactions: {transactions}")
    print(f"db restore: {restore_s:.1f} s (target: {limit_s:.1f} s, twice pg_basebackup plus the replay)", flush=True)
    bench.remove("restored")


def measure_lost_commits(bench: Bench, name: str) -> None:
    bench.run_client(name, "pgbench", "--initialize", "--init-steps=dtGvp", "--scale=4")
    bench.query(name, "CREATE TABLE commits (at numeric)")
    bench.wait_for_archive(name)
    script, printed = bench.cluster.directory / "writer.sql", bench.cluster.directory / "acknowledged"
    script.write_text(WRITER)
    with (
        printed.open("w") as output,
        bench.start_client(name, "pgbench", *LOAD) as load,
        bench.start_client(name, "psql", "-XAtq", "-f", str(script), output=output) as writer,
    ):
        wait_until(lambda: len(printed.read_text().split()) >= WRITES_BEFORE_KILL, "psql has written its rows")
        assert load.poll() is None, "pgbench failed"
        assert writer.poll() is None, "psql failed"
        # Disconnect the host first. Otherwise, its kernel would still deliver the WAL in its socket buffers.
        bench.cluster.hosts.disconnect(1)
        bench.cluster.swarm.nodes["n2"].kill()
        with bench.manager.client() as client:
            wait_until(lambda: client.nodes.get("n2").status.state is NodeState.DOWN, "the worker is down")
    bench.run("db", "restore", name, "--as", f"{name}-rescued")
    restored = set(bench.query(f"{name}-rescued", "SELECT at FROM commits").split())
    acknowledged = printed.read_text().split()
    lost = [each for each in acknowledged if each not in restored]
    lost_s = float(acknowledged[-1]) - float(max(restored, key=float, default=acknowledged[0])) if lost else 0.0
    print(f"node killed: lost {len(lost)} of {len(acknowledged)} commits, {lost_s:.2f} s (target: 5 s)", flush=True)


@dataclass
class Usage:
    elapsed_s: float = 0.0
    memory_bytes: int = 0


@contextmanager
def measure_usage(task: DatabaseServer) -> Iterator[Usage]:
    usage, done, started_at = Usage(), threading.Event(), CLOCK.monotonic()

    def sample() -> None:
        while not done.wait(0.2):
            pids = {task.process.pid, *find_descendant_pids(task.process.pid)}
            statuses = (read_text_or_empty(Path(f"/proc/{pid}/status")) for pid in pids)
            helpers = "".join(each for each in statuses if not each.startswith("Name:\tpostgres\n"))
            usage.memory_bytes = max(usage.memory_bytes, sum(map(int, re.findall(r"RssAnon:\s+(\d+)", helpers))) << 10)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield usage
    finally:
        usage.elapsed_s = CLOCK.monotonic() - started_at
        done.set()
        thread.join()


def run_without_limit(task: DatabaseServer, *command: str | Path) -> None:
    with task.spawn(*command, variables={"PGPASSWORD": database_server.APP_PASSWORD}) as process:
        _, errors = process.communicate()
    assert process.returncode == 0, errors.decode()


def measure_archive(gigabytes: float) -> tuple[int, dict[str, Usage]]:
    """Return the size of the data, and the usage of each step."""
    scale = max(1, round(gigabytes * 1e9 / SCALE_BYTES))
    with (
        DatabaseServer(memory_bytes=2 << 30) as server,
        DatabaseArchiver(server.create()) as archiver,
        DatabaseServer() as restored,
    ):
        # The archive starts after the data is generated, so that it doesn't have to receive that WAL.
        server.query_as_superuser("select pg_drop_replication_slot(slot_name) from pg_replication_slots")
        login = ("-h", "127.0.0.1", "-p", str(server.port), "-U", "app", "app")
        run_without_limit(
            server, server.runtime / "bin/pgbench", "-iq", "--init-steps=dtgp", f"--scale={scale}", *login
        )
        server.query_as_superuser("select pg_switch_wal(); checkpoint")
        os.sync()
        with measure_usage(archiver.start()) as backup:
            wait_until(lambda: archiver.manifest.backups or archiver.manifest.backup_job.error, "a backup", TIMEOUT_S)
        assert archiver.manifest.backups, archiver.log
        archiver.catch_up()
        archiver.stop()
        server.stop()
        size_bytes = archiver.manifest.backups[0].size_bytes
        stored_bytes = sum(path.stat().st_blocks * 512 for path in (archiver.volume / "server/base").rglob("*"))
        os.sync()
        restored.variables[SOURCE_VARIABLE] = str(archiver.volume)
        restored.launch(ArchiveOrigin(archive_volume="archive"))
        ready = restored.work_dir / RUN_DIRECTORY / READY_FILE
        with measure_usage(restored) as restore:
            wait_until(lambda: ready.exists() or restored.process.poll() is not None, "the restore", TIMEOUT_S)
        assert ready.exists(), restored.log
        assert restored.query("SELECT max(aid) FROM pgbench_accounts") == str(scale * 100_000)
    share = f"{stored_bytes / size_bytes:.1%} (target: 33.3%)"
    print(f"{size_bytes / 1e9:.2f} GB: the base backup takes {stored_bytes / 1e6:.1f} MB, {share}")
    steps = {"base backup": backup, "restore": restore}
    for step, usage in steps.items():
        print(f"  {step}: {usage.elapsed_s:.1f} s, {usage.memory_bytes / 1e6:.0f} MB of memory", flush=True)
    return size_bytes, steps


def measure_growth(sizes: list[float]) -> None:
    (first_bytes, first), *others = map(measure_archive, sorted(sizes))
    for size_bytes, steps in others:
        for step, usage in steps.items():
            print(
                f"{step}: {size_bytes / first_bytes:.1f} times the data takes "
                f"{usage.elapsed_s / first[step].elapsed_s:.1f} times as long (target: no more), and "
                f"{usage.memory_bytes / first[step].memory_bytes:.2f} times the memory (target: 1)"
            )


def measure_cluster(gigabytes: float, *, is_backup_only: bool) -> None:
    # Download the packages first, because the nodes' hosts have no internet access.
    runtime = install_runtime(Engine.POSTGRES, max(ENGINE_VERSIONS[Engine.POSTGRES]))
    with tempfile.TemporaryDirectory(prefix="sbd-") as directory, database_cluster(Path(directory), 2) as cluster:
        bench = Bench(cluster, runtime)
        print(f"first db create, with cached packages: {bench.create('large'):.1f} s", flush=True)
        plain_s = measure_backup(bench, "large", gigabytes, copy := Path(directory, "plain"))
        if is_backup_only:
            return
        print(f"second db create: {bench.create('small'):.1f} s (target: 15 s)", flush=True)
        measure_restore(bench, "large", copy, plain_s)
        bench.remove("large")
        measure_lost_commits(bench, "small")


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser()
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--archive-only", action="store_true", help="skip the measurements that need a cluster")
    modes.add_argument("--backup-only", action="store_true", help="only compare a base backup with pg_basebackup")
    modes.add_argument("--kernel-wireguard", action="store_true", help="run only that comparison, on two test servers")
    parser.add_argument("gigabytes", type=float, nargs="*", default=[5.0], help="the cluster uses the first size")
    arguments = parser.parse_args()
    if arguments.kernel_wireguard:
        measure_backup_on_servers(arguments.gigabytes[0])
        return
    if not arguments.backup_only:
        measure_growth(arguments.gigabytes)
    if not arguments.archive_only:
        measure_cluster(arguments.gigabytes[0], is_backup_only=arguments.backup_only)


if __name__ == "__main__":
    main()
