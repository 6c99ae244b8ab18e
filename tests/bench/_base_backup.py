"""Compares a managed database's base backup to another node with a direct ``pg_basebackup``, both under pgbench.

The server listens only in its task's network namespace. For the baseline, that namespace gets a second device, which
the archiver's host reaches by plain IP routing, without a tunnel or a gateway.
"""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from urllib.parse import urlsplit

from swarmbus.features.databases.records import ARCHIVER_ROLE
from swarmbus.features.databases.task_contract import ARCHIVER_PASSWORD_FILE, PROGRAM, Program
from swarmbus.kit.runtime.clock import SystemClock

CLOCK = SystemClock()
SCALE_BYTES = 15_700_000
"""The size of pgbench's tables and indexes per unit of scale."""
TIMEOUT_S = 3600.0
LOAD = ("--no-vacuum", "--client=4", "--time=86400")
ROUNDS = 2
_ROUTER, _SERVER = "10.78.0.1", "10.78.0.2"
_ADD_DEVICE = f"""
task=$(find /proc/[0-9]*/ns/net -lname "net:?$inode?" -print -quit 2>/dev/null | cut -d/ -f3)
ip link add direct type veth peer name direct netns "$task"
ip address add {_ROUTER}/30 dev direct
ip link set direct up
nsenter -n -t "$task" ip address add {_SERVER}/30 dev direct
nsenter -n -t "$task" ip link set direct up
nsenter -n -t "$task" ip route add "$client" via {_ROUTER}
echo 1 > /proc/sys/net/ipv4/ip_forward
"""


def execute(*command: str | Path, environment: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout.strip()


@dataclass(frozen=True)
class Host:
    address: str
    device: str
    shell: tuple[str | Path, ...]
    """The command that runs its last argument as a script on this host."""

    def run(self, script: str) -> str:
        return execute(*self.shell, f"set -e; {script}")


class BackupComparison:
    """The clients run on ``client``, which is the archiver's host. The baseline writes to ``copy`` there."""

    def __init__(self, swarmctl: Callable[..., str], name: str, client: Host, server: Host, copy: Path) -> None:
        self._swarmctl, self._name, self._client, self._copy = swarmctl, name, client, copy
        inode, port = self._run_in_server("sh", "-c", "stat -Lc %i /proc/self/ns/net; echo $PORT").split()
        server.run(f"inode={inode} client={client.address}{_ADD_DEVICE}")
        client.run(f"ip route add {_SERVER} via {server.address}")
        script = f'realpath "$SWARMBUS_RUNTIME_DATABASE"; cat "$SWARMBUS_SECRETS_DIR"/{ARCHIVER_PASSWORD_FILE}'
        runtime, password = self._run_in_archiver("sh", "-c", script).splitlines()
        self._bin, self._url = f"{runtime}/bin", swarmctl("db", "url", name)
        url, direct = urlsplit(self._url), f"host={_SERVER} port={port} sslmode=disable"
        self._app_login = shlex.quote(f"{direct} user={url.username} password={url.password} dbname={url.path[1:]}")
        login = shlex.quote(f"{direct} user={ARCHIVER_ROLE} password={password}")
        self._baseline = f"{self._bin}/pg_basebackup --dbname={login} --checkpoint=fast"

    def _run_in_server(self, *command: str) -> str:
        return self._swarmctl("exec", self._name, "--", *command)

    def _run_in_archiver(self, *command: str) -> str:
        return self._swarmctl("exec", f"{self._name}-archiver", "--", *command)

    def _query(self, statement: str) -> int:
        return int(self._client.run(f"{self._bin}/psql -XAtq -c {shlex.quote(statement)} {self._app_login}"))

    def _wait_for_archive(self) -> None:
        self._run_in_archiver(*PROGRAM, Program.WAIT_FOR_ARCHIVE, self._run_in_server(*PROGRAM, Program.POSITION))

    def fill(self, gigabytes: float) -> None:
        # Test the empty database now. Otherwise, the archiver would start its first test restore during a measurement.
        self._run_in_archiver(*PROGRAM, Program.TEST_RESTORE)
        started_at, scale = CLOCK.monotonic(), max(1, round(gigabytes * 1e9 / SCALE_BYTES))
        self._client.run(f"{self._bin}/pgbench -iq --init-steps=dtgvp --scale={scale} {self._app_login}")
        self._wait_for_archive()
        size_bytes = self._query("SELECT pg_database_size(current_database())")
        print(f"{size_bytes / 1e9:.2f} GB generated and archived in {CLOCK.monotonic() - started_at:.0f} s", flush=True)
        # A measurement must not flush these pages. Only the superuser can force a checkpoint without starting a backup.
        self._client.run(f"{self._baseline} -D - -Ft --wal-method=none | head -c 1 >/dev/null")

    @contextmanager
    def _run_load(self) -> Iterator[None]:
        script = f"{self._bin}/pgbench {shlex.join((*LOAD, self._url))} >/dev/null & read _; kill $!; wait $! 2>&-"
        with subprocess.Popen((*self._client.shell, script), stdin=subprocess.PIPE) as load:
            yield
        assert load.returncode == 143, "pgbench failed before its SIGTERM"

    def _read_counters(self) -> tuple[int, int, float]:
        received_bytes = int(self._client.run(f"cat /sys/class/net/{self._client.device}/statistics/rx_bytes"))
        return received_bytes, self._query("SELECT txid_current()"), CLOCK.monotonic()

    def _measure(self, title: str, step: Callable[[], object]) -> float:
        self._client.run("sync")
        before = self._read_counters()
        step()
        elapsed_s = CLOCK.monotonic() - before[-1]
        size_bytes, commits, counted_s = (new - old for old, new in zip(before, self._read_counters(), strict=True))
        load = f"{commits / counted_s:.0f} transactions per second"
        print(f"  {title}: {elapsed_s:.1f} s, {size_bytes / 1e6:.0f} MB on the link, {load}", flush=True)
        return elapsed_s

    def compare(self) -> float:
        """Print the figures, and return the baseline's time. Its last copy remains."""
        direct, managed, baseline = [], [], f"{self._baseline} --pgdata={self._copy}"
        with self._run_load():
            for _ in range(ROUNDS):
                self._client.run(f"rm -rf {self._copy}")
                direct.append(self._measure("direct pg_basebackup", lambda: self._client.run(baseline)))
                managed.append(self._measure("base backup", lambda: self._run_in_archiver(*PROGRAM, Program.BACK_UP)))
        ratio = mean(managed) / mean(direct)
        print(f"base backup: {mean(managed):.1f} s, {ratio:.2f} times a direct pg_basebackup (target: 1.5)", flush=True)
        return mean(direct)
