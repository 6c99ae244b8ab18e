"""Tests the example stack files for a single PostgreSQL and a single Redis, in containers and as native processes.

Each database must respond, and keep its data across an update, and be restorable from a backup under load.
"""

from __future__ import annotations

import secrets
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from tests.support.hosts.debian_packages import ensure_installed
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.netns import unavailable_reason
from tests.support.nodes.swarm import SWARMCTL, SwarmNode, clean_environment, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.nodes.wired_swarm import WiredSwarm
from tests.support.paths import ROOT
from tests.support.running import run_async
from tests.support.third_party import docker_engine
from tests.support.third_party.database_images import PACKAGES, make_database_images
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(600)]
EXAMPLES = ROOT / "examples"
CREATE = "create table orders (id int); insert into orders values (7)"
READ = "select id from orders"
POSTGRES_LOAD = "pgbench -n -R 50 -T 600 & while psql -qc checkpoint; do sleep 0.2; done"
POSTGRES_CHECK = """psql -Atc "set enable_indexscan = off; select count(*) = 100000 and count(distinct aid) = 100000
    and sum(abalance) = (select sum(bbalance) from pgbench_branches)
    and sum(abalance) = (select sum(tbalance) from pgbench_tellers)
    and sum(abalance) = (select sum(delta) from pgbench_history) from pgbench_accounts" | grep -x t"""
"""Passes if pgbench has committed a transaction, no key is duplicated or missing, and all balances agree."""
REDIS_CLI = (
    'redis-cli --no-auth-warning -p ${PORT:-6379} -a "$(cat ${SWARMBUS_SECRETS_DIR:-/run/secrets}/redis-password)"'
)
REDIS_LOAD = f"""{REDIS_CLI} -r -1 -i 0.01 eval "redis.call('rpush', 'list', redis.call('incr', 'count'))" 0 &
    while {REDIS_CLI} bgrewriteaof; do sleep 0.2; done"""
REDIS_CHECK = (
    f"""{REDIS_CLI} eval "return redis.call('llen', 'list') == tonumber(redis.call('get', 'count'))" 0 | grep -x 1"""
)


def deploy(node: SwarmNode, tmp_path: Path, file: str) -> None:
    """Follow the instructions at the top of the stack file."""
    for name in ("postgres-password", "redis-password"):
        password_file = tmp_path / name
        password_file.write_text(secrets.token_hex(16) + "\n")
        node.swarmctl("secret", "create", name, str(password_file))
    for name in ("postgres", "redis"):
        done = run_swarmctl(
            "-s",
            node.control_socket,
            "stack", "deploy", "-c", str(EXAMPLES / name / file), "shop",
            timeout_s=180,
        )  # fmt: skip  # related arguments share a line
        assert done.returncode == 0, done.stderr


def run(node: SwarmNode, *arguments: str, code: int | None = 0) -> str:
    done = run_swarmctl("-s", node.control_socket, *arguments, timeout_s=300)
    assert code in {None, done.returncode}, done.stdout + done.stderr
    return done.stdout + done.stderr


@contextmanager
def under_load(node: SwarmNode, service: str, load: str, check: str) -> Iterator[None]:
    """Run a write load in a service's task, starting when ``check`` finds the first write."""
    command = (*SWARMCTL, "-s", node.control_socket, "exec", service, "sh", "-c", load)
    with subprocess.Popen(
        command, env=clean_environment(), stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
    ) as process:
        try:
            probe = ("-s", node.control_socket, "exec", service, "sh", "-c", check)
            wait_until(lambda: run_swarmctl(*probe).returncode == 0, f"{service} has received a write")
            yield
            assert process.poll() is None, "the load must last for the whole backup"
        finally:
            process.kill()


def check_backups(node: SwarmNode, tmp_path: Path) -> None:
    """Back up both databases while they write, without a hook and with the one that stored jobs have."""
    destination = ("--to", f"{node.name}:{tmp_path}/backups")

    def back_up(volume: str, check: str, *hooks: str) -> None:
        assert "warning:" not in run(node, "volume", "backup", volume, *destination, *hooks)
        assert "the check passed" in run(node, "volume", "test-restore", volume, "--check", check)

    with under_load(node, "shop_redis", REDIS_LOAD, REDIS_CHECK):
        back_up("shop_redis-data", REDIS_CHECK)
        back_up("shop_redis-data", REDIS_CHECK, "--before", f"{REDIS_CLI} --rdb /data/appendonlydir.consistent")
    run(node, "service", "scale", "-d", "shop_redis=0")
    run(node, "exec", "shop_db", "pgbench", "-i")
    with under_load(node, "shop_db", POSTGRES_LOAD, POSTGRES_CHECK):
        back_up("shop_postgres-data", POSTGRES_CHECK)
        copy = "$PGDATA/pgsql_tmp.consistent"
        back_up(
            "shop_postgres-data",
            POSTGRES_CHECK,
            "--before",
            f"pg_basebackup -c fast -D {copy}",
            "--after",
            f"rm -rf {copy}",
        )


def check(node: SwarmNode, redis: Callable[..., str], psql: Callable[[str], str]) -> None:
    """Write to both databases, replace their tasks, and read the data back."""
    psql(CREATE)
    assert redis("set", "order", "7") == "OK\n"
    for service in ("shop_db", "shop_redis"):
        done = run_swarmctl("-s", node.control_socket, "service", "update", "--force", service, timeout_s=180)
        assert done.returncode == 0, done.stderr
    assert psql(READ).split() == ["7"]
    assert redis("get", "order") == "7\n"


@pytest.mark.docker
def test_databases_in_containers_keep_data(tmp_path: Path) -> None:
    if (
        reason := docker_engine.missing()
        or unavailable_reason()
        or missing_overlay_requirement()
        or ensure_installed({**PACKAGES, "restic": "restic"})
    ):
        pytest.skip(reason)
    with EngineHosts(tmp_path, 1, timers=SHORT_CRASH_WATCH) as hosts:
        make_database_images(hosts.engines[0])
        node = hosts.nodes[0]
        deploy(node, tmp_path, "stack.yaml")
        redis_script = 'REDISCLI_AUTH=$(cat /run/secrets/redis-password) redis-cli "$@"'
        check(
            node,
            lambda *args: node.swarmctl("exec", "shop_redis", "sh", "-c", redis_script, "sh", *args),
            lambda text: node.swarmctl("exec", "shop_db", "psql", "-Atc", text),
        )
        check_backups(node, tmp_path)


def test_databases_as_native_processes_keep_data(tmp_path: Path) -> None:
    if (
        reason := unavailable_reason()
        or run_async(sandbox.unavailable_reason())
        or ensure_installed({**PACKAGES, "restic": "restic"})
    ):
        pytest.skip(reason)
    with WiredSwarm(tmp_path, 1, timers=SHORT_CRASH_WATCH) as hosts:
        node = hosts.first
        deploy(node, tmp_path, "plain.yaml")
        passwords = {name: (tmp_path / f"{name}-password").read_text().strip() for name in ("postgres", "redis")}

        def psql(text: str) -> str:
            address = f"postgresql://app:{passwords['postgres']}@127.0.0.1/app"
            return hosts.run_on(0, "psql", "-At", address, "-c", text)

        check(
            node,
            lambda *args: hosts.run_on(0, "redis-cli", "--no-auth-warning", "-a", passwords["redis"], *args),
            psql,
        )
        check_backups(node, tmp_path)
