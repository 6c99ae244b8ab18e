"""Measures the recovery of a destroyed cluster from MinIO, the lost commits, and the requests of an idle cluster.

    python -m tests.bench.recovery [--gigabytes 1] [--idle 870] [--load 130]
    python -m tests.bench.recovery --unchanged-volumes 20

The benchmark needs root. The old node, the new node, and MinIO each have their own network namespace. The old node runs
the reference workload with a managed database, which also has pgbench's tables. The new node is running but empty.

- The baseline downloads an uncompressed ``pg_basebackup`` from MinIO, unpacks it, and runs PostgreSQL's recovery.
- The recovery is the time from the start of ``backup recover`` until the site serves a page from its database.
- Lost commits depend on the moment of the loss, so the benchmark also prints the highest age of the copy.
- MinIO counts the requests. A day's work is started early, by making the leader's status older.
- ``--unchanged-volumes`` measures only the CPU time that all of a node's processes spend on checking such a volume.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.task_contract import PROGRAM, Program
from swarmbus.features.recovery.messages import BackupReport
from swarmbus.features.recovery.records import STATUS_NAME, Status, decode_record, encode_record
from swarmbus.features.recovery.workflows.report import fetch_report
from swarmbus.features.volume_backups.system_tasks import is_cluster_job
from swarmbus.features.volume_backups.workflows.backup import back_up_volume
from swarmbus.operations.context import CallbackReporter, Context
from tests.bench._base_backup import CLOCK, SCALE_BYTES, TIMEOUT_S
from tests.bench.databases import Bench
from tests.bench.nodes import measure_cpu_time_s, processes_of
from tests.support.clients.shop_orders import list_lost_orders, request, submit_orders
from tests.support.hosts.file_ownership import UNPRIVILEGED_UID
from tests.support.nodes.database_cluster import DatabaseCluster, database_cluster
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.paths import ROOT
from tests.support.third_party.database_runtimes import install_runtime
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.waiting import wait_until

DATABASE = "shop_db"
STORAGE_HOST = 1
DAY_S = 86400
MONTH_S = 30 * DAY_S
BASELINE = """
curl -sf --noproxy '*' "$1" | tar -x
: >postgresql.conf
"$2" --single -D . postgres </dev/null
"""


class Storage:
    def __init__(self, cluster: DatabaseCluster) -> None:
        self.address = f"{cluster.hosts.address(STORAGE_HOST)}:9000"
        self.wrapper = cluster.hosts.wrapper(STORAGE_HOST)
        self.curl = (*self.wrapper, "curl")

    def count_requests(self) -> float:
        metrics = request(self.curl, f"http://{self.address}/minio/v2/metrics/cluster") or ""
        counts = re.findall(r"^minio_s3_requests_total\{.*\} (\S+)", metrics, re.MULTILINE)
        assert counts, "MinIO reports no requests"
        return sum(map(float, counts))

    def publish(self, file: Path) -> str:
        """Upload a file to a public bucket, and return its URL."""
        bucket = f"http://{self.address}/plain"
        grant = {"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::plain/*"}
        login = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", ":".join(CREDENTIALS.values()))
        for query, body in (("", ""), ("?policy=", json.dumps({"Version": "2012-10-17", "Statement": [grant]}))):
            digest = f"x-amz-content-sha256: {hashlib.sha256(body.encode()).hexdigest()}"
            assert request(self.curl, *login, "-X", "PUT", "-H", digest, "--data", body, bucket + query) is not None
        assert request(self.curl, "--max-time", str(TIMEOUT_S), "--upload-file", str(file), f"{bucket}/") is not None
        return f"{bucket}/{file.name}"


def fill_cluster(bench: Bench, gigabytes: float) -> None:
    for name, value in {**CREDENTIALS, "session-key": "signs the sessions"}.items():
        bench.cluster.swarmctl("secret", "create", name, "-", stdin=value)
    bench.run("stack", "deploy", "-c", str(ROOT / "tests/reference/shop/managed.yaml"), "shop")
    bench.cluster.wait_until_restorable(DATABASE)
    # Otherwise, the archiver would start its first test restore during a measurement.
    bench.run("exec", f"{DATABASE}-archiver", "--", *PROGRAM, Program.TEST_RESTORE)
    scale = max(1, round(gigabytes * 1e9 / SCALE_BYTES))
    bench.run_client(DATABASE, "pgbench", "--initialize", "--init-steps=dtgvp", f"--scale={scale}")
    bench.wait_for_archive(DATABASE)
    bench.run("db", "backup", DATABASE)
    print(f"database: {int(bench.query(DATABASE, 'SELECT pg_database_size(current_database())')) / 1e9:.2f} GB")


def measure_baseline(bench: Bench, storage: Storage) -> float:
    bench.time_in_archiver(DATABASE, "pg_basebackup -D - -Ft --wal-method=fetch --checkpoint=fast >plain.tar")
    file = next(bench.manager.state_dir.rglob("plain.tar"))
    url = storage.publish(file)
    file.unlink()
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(("sh", "-ec", f"chown {UNPRIVILEGED_UID} . && sync"), cwd=directory, check=True)
        user = ("setpriv", f"--reuid={UNPRIVILEGED_UID}", f"--regid={UNPRIVILEGED_UID}", "--clear-groups")
        command = (*bench.manager.wrapper, *user, "sh", "-ec", BASELINE, "sh", url, bench.bin / "postgres")
        started_at = CLOCK.monotonic()
        done = subprocess.run(command, cwd=directory, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr
        return CLOCK.monotonic() - started_at


async def read_report(bench: Bench) -> BackupReport:
    """Return the status without the check of ``backup status``, whose requests would be counted."""
    async with Client(bench.manager.control_socket) as client:
        return await fetch_report(Context(client, CallbackReporter(None)))


def count_requests_during(storage: Storage, work: Callable[[], object]) -> float:
    time.sleep(15)  # sleep: MinIO caches its metrics for 10 seconds
    before = storage.count_requests()
    work()
    time.sleep(15)  # sleep: MinIO caches its metrics for 10 seconds
    return storage.count_requests() - before


def do_daily_work(bench: Bench, *steps: str) -> None:
    with bench.manager.client() as client:

        def read_status() -> Status:
            return decode_record(client.resources.get(STATUS_NAME), Status)

        status, started_at = read_status(), CLOCK.wall()
        for job in (each for each in client.services.list() if is_cluster_job(each.spec)):
            back_up_volume(
                client,
                "/".join((job.spec.task.copies.engine or "node", job.spec.task.copies.name)),
                to="cluster",
                detach=True,
            )
            wait_until(
                lambda job=job: client.services.get(job.id).job_status.saved[-1].id != job.job_status.saved[-1].id,
                "the upload",
                TIMEOUT_S,
            )
        older = {each: replace(getattr(status, each), as_of=started_at - 7 * DAY_S) for each in steps}
        client.resources.update(STATUS_NAME, lambda _: encode_record(replace(status, **older)))
        bench.manager.kill_process("dispatcher")
        wait_until(lambda: getattr(read_status(), steps[-1]).as_of > started_at, "the daily uploads", TIMEOUT_S)
    bench.run("backup", "status")  # This does the daily verification.


def measure_idle_requests(bench: Bench, storage: Storage, idle_s: float) -> None:
    weekly = count_requests_during(storage, lambda: do_daily_work(bench, "images", "state", "pruning"))
    daily = count_requests_during(storage, lambda: do_daily_work(bench, "images", "state"))
    idle = count_requests_during(storage, lambda: time.sleep(idle_s - 15))  # sleep: the measured period
    monthly = idle * MONTH_S / idle_s + 30 * (weekly + 6 * daily) / 7
    print(f"idle: {idle:.0f} requests in {idle_s:.0f} s, and {daily:.0f} a day, or {weekly:.0f} with pruning")
    print(f"idle: {monthly:,.0f} requests a month (target: 20,000)")


def measure_unchanged_volumes(directory: Path, count: int) -> None:
    def measure_minute() -> float:
        time.sleep((30 - CLOCK.wall()) % 60)  # sleep: the checks start at each full minute
        before = sum(map(measure_cpu_time_s, processes_of(cluster.manager.state_dir)))
        time.sleep(59)  # sleep: the measured period
        return sum(map(measure_cpu_time_s, processes_of(cluster.manager.state_dir))) - before

    with database_cluster(directory / "old", spare_hosts=1) as cluster:
        storage = Storage(cluster)
        for name, value in CREDENTIALS.items():
            cluster.swarmctl("secret", "create", name, "-", stdin=value)
        mounts = (f"--mount=type=volume,source=v{number},target=/v{number}" for number in range(count))
        script = 'for v in $(env | sed -n "s/^SWARMBUS_VOLUME_V.*=//p"); do (cd $v; seq 100 | xargs touch); done; exec sleep 9999'
        cluster.swarmctl("service", "create", "--name=files", "--driver=process", *mounts, "--", "sh", "-c", script)
        idle_s = measure_minute()
        with run_minio(directory, storage.address, storage.wrapper) as bucket:
            Bench(cluster, directory).run("backup", "enable", bucket, "--kit", str(directory / "kit"), *SECRETS)
            costs_s = [round((measure_minute() - idle_s) / count, 3) for _ in range(6)]
    print(f"an unchanged volume of 100 files: {costs_s} CPU seconds for each check (target: 0.05)")


def destroy_under_load(bench: Bench, storage: Storage, load_s: float) -> dict[int, float]:
    with submit_orders(storage.curl, f"http://{bench.cluster.hosts.address(0)}:8080") as orders:
        started_at, before, age_s, copied_at = CLOCK.wall(), storage.count_requests(), 0.0, CLOCK.wall()
        while CLOCK.wall() < started_at + load_s:
            time.sleep(3)  # sleep: sampling interval
            items = asyncio.run(read_report(bench)).items
            age_s = max(age_s, CLOCK.wall() - copied_at)
            copied_at = max(started_at, *(each.as_of for each in items if each.name == DATABASE))
        bench.cluster.hosts.disconnect(0)
        count = storage.count_requests() - before
    bench.cluster.stop_tasks()
    print(f"load: {count:.0f} requests in {load_s:.0f} s; the copy was at most {age_s:.0f} s old (target: 90 s)")
    return orders


def time_steps(bench: Bench, kit: Path) -> float:
    """Run the recovery, print its output with times, and return its duration."""
    command = (*bench.manager.wrapper, *SWARMCTL, "-s", bench.manager.control_socket, "backup", "recover", kit)
    started_at, pipes = CLOCK.monotonic(), {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, env=clean_environment(), text=True, **pipes) as process:
        for line in process.stdout:
            print(f"{CLOCK.monotonic() - started_at:6.1f} s  {line}", end="")
    assert process.returncode == 0, "the recovery failed"
    return CLOCK.monotonic() - started_at


def measure_recovery(bench: Bench, storage: Storage, kit: Path, orders: dict[int, float], baseline_s: float) -> None:
    url, started_at = f"http://{bench.cluster.hosts.address(0)}:8080", CLOCK.monotonic()
    with ThreadPoolExecutor(1) as thread:
        command = thread.submit(time_steps, bench, kit)
        wait_until(lambda: command.done() or request(storage.curl, url), "the site", TIMEOUT_S)
        served_s, finished_s = CLOCK.monotonic() - started_at, command.result()
    lost = list_lost_orders(storage.curl, url, orders)
    print(f"baseline: {baseline_s:.1f} s")
    print(f"the site serves after {served_s:.1f} s (target: {2 * baseline_s + 60:.1f} s); command: {finished_s:.1f} s")
    lost_s = max(orders.values()) - min(lost) if lost else 0.0
    print(f"lost {len(lost)} of {len(orders)} commits, {lost_s:.0f} s (target: 90 s)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, default=1.0)
    parser.add_argument("--idle", type=float, default=870.0, metavar="SECONDS")
    parser.add_argument("--unchanged-volumes", type=int, default=0, metavar="COUNT")
    parser.add_argument("--load", type=float, default=130.0, metavar="SECONDS")
    arguments = parser.parse_args()
    os.environ["PATH"] = f"{sys.prefix}/programs/bin:{os.environ['PATH']}"  # `make test-deps` puts MinIO there.
    runtime = install_runtime(Engine.POSTGRES, 18)
    with tempfile.TemporaryDirectory(prefix="recovery-") as name:
        directory, kit = Path(name), Path(name, "recovery.kit")
        directory.chmod(0o711)
        for each in ("old", "new"):
            (directory / each).mkdir()
        if arguments.unchanged_volumes:
            measure_unchanged_volumes(directory, arguments.unchanged_volumes)
            return
        with database_cluster(directory / "old", spare_hosts=1) as cluster:
            bench, storage = Bench(cluster, runtime), Storage(cluster)
            with run_minio(directory, storage.address, storage.wrapper) as bucket:
                fill_cluster(bench, arguments.gigabytes)
                baseline_s = measure_baseline(bench, storage)
                print(f"backup enable: {bench.time('backup', 'enable', bucket, '--kit', str(kit), *SECRETS):.0f} s")
                measure_idle_requests(bench, storage, arguments.idle)
                orders = destroy_under_load(bench, storage, arguments.load)
        with database_cluster(directory / "new", spare_hosts=1) as cluster:
            storage = Storage(cluster)
            with run_minio(directory, storage.address, storage.wrapper):
                measure_recovery(Bench(cluster, runtime), storage, kit, orders, baseline_s)


if __name__ == "__main__":
    main()
