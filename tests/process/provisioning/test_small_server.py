"""Runs five applications, each with its own PostgreSQL, on a server with 2 GB of memory and no swap.

To see the lowest available memory of a successful run, pass `-rP` or `-s` to pytest.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from swarmbus import BlockingClient
from swarmbus.kit.model.states import TaskState
from tests.support.clients.http_load import HttpLoad
from tests.support.hosts.rented_servers import WORKSTATION, RentedServer, missing, rented_servers
from tests.support.hosts.workstation import SETTLE_S, Workstation
from tests.support.paths import ROOT
from tests.support.third_party.language_runtimes import MISSING, build_offline_environment
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.third_party.package_mirror import serve_package_mirror
from tests.support.waiting import scaled, wait_until

SKIP_REASON = missing() or MISSING or ("" if shutil.which("minio") else "run `make test-deps` for MinIO")
pytestmark = [pytest.mark.vm, pytest.mark.skipif(SKIP_REASON != "", reason=SKIP_REASON), pytest.mark.timeout(3600)]

PORTS = {f"todo{number}": 8080 + number for number in range(1, 6)}
REBUILT = "todo1"
REQUEST_PAUSE_S = 30.0
"""Each request starts a PostgreSQL process, which is slow on this server, and a build gets only the spare CPU time."""
HISTORY = "CREATE TABLE history AS SELECT repeat(md5(n::text), 30) FROM generate_series(1, 10000) n;"
"""About 10 MB for the database's buffers and for its backups."""
SAMPLER = """
import time
with open("/run/available", "a", buffering=1) as samples:
    while True:
        with open("/proc/meminfo") as file:
            print(int(file.read().split("MemAvailable:")[1].split()[0]) // 1024, file=samples)
        time.sleep(0.2)  # sleep: sampling interval
"""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RentedServer]:
    with (
        rented_servers(tmp_path / "network", 1) as (started,),
        serve_package_mirror(tmp_path / "mirror", WORKSTATION) as mirror,
    ):
        started.run("cat >/etc/default/swarmbus", "".join(f"{x}={value}\n" for x, value in mirror.items()).encode())
        started.run(
            "cat >/run/sampler.py && systemd-run -u sampler --nice=-20 python3 -S /run/sampler.py", SAMPLER.encode()
        )
        started.run(f"ufw allow 4240:4244,{min(PORTS.values())}:{max(PORTS.values())}/tcp")
        yield started
        report = (
            "journalctl -n 150 -u swarmbus; ps -eo pss,time,args --sort -pss --cols 160; cat /proc/meminfo; df -m /"
        )
        sys.stdout.write(f"{started.console_tail()}\n{started.attempt(report).stdout.decode()}\n")


@contextmanager
def expect_enough_memory(server: RentedServer, step: str) -> Iterator[None]:
    """Print the lowest available memory, and check that the kernel killed nothing, for the host or for a cgroup."""
    server.run(": >/run/available")
    try:
        yield
    finally:
        samples = list(map(int, server.run("systemctl -q is-active sampler && cat /run/available").split()))
        sys.stdout.write(f"available memory during {step}: at least {min(samples)} MiB, finally {samples[-1]} MiB\n")
        counters = server.run("grep -h '^oom_kill ' /proc/vmstat /sys/fs/cgroup/system.slice/memory.events")
        assert counters.splitlines() == ["oom_kill 0"] * 2, server.run("dmesg")


def deploy_applications(user: Workstation) -> None:
    for name, port in PORTS.items():
        stack = shutil.copytree(ROOT / "examples/todo", user.directory / name) / "stack.yaml"
        stack.write_text(stack.read_text().replace("name: todo", f"name: {name}").replace("8080:", f"{port}:"))
        user.swarmctl("deploy --build local --stable 1s", cwd=name)
        rows = f"INSERT INTO todos (title) VALUES ('{name}'); {HISTORY}"
        user.swarmctl(f"db connect {name}_db -v ON_ERROR_STOP=1", rows)
    for name, value in CREDENTIALS.items():
        user.swarmctl(f"secret create {name} -", value)


def list_running_tasks(client: BlockingClient) -> dict[str, set[tuple[str, int]]]:
    """Return the task IDs and process IDs of each service. No task may have failed."""
    tasks = client.tasks.list()
    assert not [each for each in tasks if each.status.state in {TaskState.FAILED, TaskState.REJECTED}]
    running = [each for each in tasks if each.status.state is TaskState.RUNNING]
    return {x.name: {(y.id, y.status.pid) for y in running if y.service_id == x.id} for x in client.services.list()}


def build_and_back_up(user: Workstation, client: BlockingClient, bucket: str) -> None:
    """Build a changed application with an empty cache. Meanwhile, take a base backup, and upload everything."""
    source = user.directory / REBUILT / "app.py"
    source.write_text(source.read_text().replace("{number}. ", "{number}) "))

    def is_building() -> bool:
        return any(tasks for name, tasks in list_running_tasks(client).items() if name.startswith(f"{REBUILT}_build-"))

    with ThreadPoolExecutor(1) as thread:
        build = thread.submit(user.swarmctl, "deploy --build cluster", cwd=REBUILT)
        wait_until(lambda: build.done() or is_building(), "the build starts", SETTLE_S)
        assert not build.done(), build.result()
        user.swarmctl(f"db backup {REBUILT}_db")
        user.swarmctl(f"backup enable {bucket} --kit recovery.kit {' '.join(SECRETS)}")
        build.result()
    output = user.swarmctl("backup status --json")
    items = json.loads(output[output.index("{") :])["items"]  # The context's name comes first.
    assert all(each["as_of"] and not each["problem"] for each in items)
    assert all(f"{name}_db" in str(items) for name in PORTS)


@contextmanager
def expect_uninterrupted_service(client: BlockingClient, address: str) -> Iterator[None]:
    """Check that every request returns its application's row, and that only the rebuilt application gets a new task."""
    before = list_running_tasks(client)
    with ExitStack() as stack:
        loads = {
            x: stack.enter_context(HttpLoad([address], port, pause_s=REQUEST_PAUSE_S)) for x, port in PORTS.items()
        }
        yield
        wait_until(lambda: f"1) {REBUILT}\n" in loads[REBUILT].responses, "the new version is served", SETTLE_S)
    for name, load in loads.items():
        sys.stdout.write(f"{name}: {load.responses}, the slowest in {load.slowest_s:.1f} s, {load.failures}\n")
    for name, load in loads.items():
        assert load.failures == []
        assert set(load.responses) == {f"1. {name}\n", *([f"1) {name}\n"] if name == REBUILT else [])}
    after = list_running_tasks(client)
    assert {name for name, tasks in before.items() if after.get(name) != tasks} == {f"{REBUILT}_web"}


def test_five_applications_serve_through_cluster_build_and_backup(server: RentedServer, tmp_path: Path) -> None:
    memory = dict(line.split()[:2] for line in server.run("cat /proc/meminfo").splitlines())
    assert int(memory["MemTotal:"]) + int(memory["SwapTotal:"]) <= 2 << 20
    user = Workstation(tmp_path)
    with expect_enough_memory(server, "the installation"):
        user.swarmctl(f"init root@{server.address}")
        user.wait_until_healthy(1)
    user.swarmctl("user create observer --role admin --output observer")
    user.variables |= build_offline_environment(tmp_path) | {"UV_CACHE_DIR": str(tmp_path / "uv")}
    with expect_enough_memory(server, "the deployments"):
        deploy_applications(user)
        user.wait_until_healthy(1)
    with (
        run_minio(tmp_path, f"{WORKSTATION}:9000") as bucket,
        BlockingClient(tmp_path / "observer", timeout_s=scaled(SETTLE_S)) as client,
        expect_uninterrupted_service(client, server.address),
        expect_enough_memory(server, "the build and the backups"),
    ):
        build_and_back_up(user, client, bucket)
    user.wait_until_healthy(1)
