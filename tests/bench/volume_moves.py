"""Measures the write pause and the data transferred when an active database's volume moves to another node.

    python -m tests.bench.volume_moves [megabytes] [small files]

The workload changes 200 random 8 KiB pages per second in one file, syncs each page, and records the time. The pause is
the gap between its last record on the old node and its first on the new one. ``swarmctl volume mv`` is compared with
three manual methods, none of which reads the copy back from disk:

- Stop, copy everything at 1 Gbit/s, and start.
- Run rsync twice, stop, run it again, and start.
- The same, with ``--checksum`` in the last run.

The last result is for a move after many small files are added to the volume.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from swarmbus.kit.runtime.clock import SystemClock
from tests.support.nodes.swarm import Swarm, run_swarmctl
from tests.support.waiting import wait_until

NETWORK_BYTES_S = 118e6
PAGES = """
import os, random
from time import sleep, time
size = {megabytes} << 20
table = os.open("/data/table", os.O_RDWR | os.O_CREAT)
while os.fstat(table).st_size < size:
    os.pwrite(table, os.urandom(1 << 20), os.fstat(table).st_size)
with open("/data/log", "a", buffering=1) as log:
    while True:
        begun = time()
        os.pwrite(table, os.urandom(8192), random.randrange(size // 8192) * 8192)
        os.fdatasync(table)
        log.write(f"{{time()}}\\n")
        sleep(max(0.0, begun + 0.005 - time()))
"""


class Bench:
    def __init__(self, swarm: Swarm, megabytes: int) -> None:
        self.nodes = {"n1": swarm.start("n1"), "n2": swarm.join("n2")}
        self.current_node = "n1"
        arguments = ("--driver", "process", "--isolation", "sandbox", "--stop-grace-period", "5s")
        mount = ("--mount", "type=volume,source=data,target=/data")
        constraint = ("--constraint", "node.hostname==n1")
        program = ("python3", "-c", PAGES.format(megabytes=megabytes))
        self.run("service", "create", "-d", "--name", "db", *arguments, *constraint, *mount, "--", *program)
        wait_until(lambda: len(self.times()) > 500, "the task has written its files", timeout_s=600)
        self.run("service", "update", "--constraint-rm", "node.hostname==n1", "db")

    def run(self, *arguments: str) -> str:
        done = run_swarmctl("-s", self.nodes["n1"].control_socket, *arguments, timeout_s=900.0)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def volume_path(self, node: str) -> Path:
        return self.nodes[node].state_dir / "worker" / "volumes" / "data"

    def times(self) -> list[float]:
        """Return the time of each page write."""
        log = self.volume_path(self.current_node) / "log"
        return [float(line) for line in log.read_text().split("\n")[:-1]] if log.exists() else []

    def pause(self, method: Callable[[str, str], None]) -> float:
        """Move the data to the other node, and return the length of the write pause."""
        source = self.current_node
        target = "n2" if source == "n1" else "n1"
        shutil.rmtree(self.volume_path(target), ignore_errors=True)
        self.volume_path(target).parent.mkdir(mode=0o700, exist_ok=True)
        method(source, target)
        left = len(self.times())  # the number of writes before the move
        self.current_node = target
        wait_until(
            lambda: len(self.times()) > left + 100, "the task continues writing on the target node", timeout_s=600
        )
        seen = self.times()
        return seen[left] - seen[left - 1]

    def add_small_files(self, count: int) -> None:
        for number in range(count):
            path = self.volume_path(self.current_node) / "small" / str(number // 1000) / str(number)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(4096))

    # -- move methods

    def move(self, source: str, target: str) -> None:
        for line in self.run("volume", "mv", "-f", "data", target).splitlines():
            print(f"    {line}", flush=True)

    def manual_move(self, copy: Callable[[str, str], None], rsync_passes: int) -> Callable[[str, str], None]:
        def go(source: str, target: str) -> None:
            for _ in range(rsync_passes):
                self.with_rsync(source, target)
            self.run("service", "scale", "db=0")
            wait_until(
                lambda: "db.1" not in self.run("node", "ps", source, "--filter", "desired-state=running"), "stopped"
            )
            copy(source, target)
            self.run("volume", "pin", "--force", "data", target)
            self.run("service", "scale", "-d", "db=1")

        return go

    def full_copy(self, source: str, target: str) -> None:
        shutil.copytree(self.volume_path(source), self.volume_path(target), copy_function=_throttled_copy)
        subprocess.run(["sync", "-f", str(self.volume_path(target))], check=True)

    def with_rsync(self, source: str, target: str, options: tuple[str, ...] = ()) -> None:
        arguments = ["rsync", "-aHAX", "--inplace", "--no-whole-file", "--delete", *options]
        done = subprocess.run(
            [*arguments, f"{self.volume_path(source)}/", f"{self.volume_path(target)}/"], check=False
        ).returncode
        assert done in {0, 24}, "rsync failed (exit code 24, for vanished files, is allowed)"
        subprocess.run(["sync", "-f", str(self.volume_path(target))], check=True)


def _throttled_copy(source: str, target: str) -> None:
    """Copy a file at the simulated network speed."""
    clock = SystemClock()
    started_at = clock.monotonic()
    with open(source, "rb") as source_file, open(target, "wb") as target_file:
        while data := source_file.read(1 << 20):
            target_file.write(data)
            pause_s = target_file.tell() / NETWORK_BYTES_S - (clock.monotonic() - started_at)
            if pause_s > 0:
                time.sleep(pause_s)


def main(megabytes: int = 2000, small_files: int = 20_000) -> None:
    """Print the figures."""
    with tempfile.TemporaryDirectory(prefix="sbv-") as directory, Swarm(Path(directory)) as swarm:
        bench = Bench(swarm, megabytes)
        full_copy = bench.pause(bench.manual_move(bench.full_copy, 0))
        print(f"stop, copy {megabytes} MB, start: writes paused for {full_copy:.1f} s", flush=True)
        if shutil.which("rsync"):
            pause = bench.pause(bench.manual_move(bench.with_rsync, 2))
            print(
                f"rsync twice, stop, rsync again, start: {pause:.1f} s, {pause / full_copy:.2f} of the full copy's pause",
                flush=True,
            )
            pause = bench.pause(bench.manual_move(partial(bench.with_rsync, options=("--checksum",)), 2))
            print(
                f"rsync with --checksum in the last run: {pause:.1f} s, {pause / full_copy:.2f} of the full copy's pause",
                flush=True,
            )
        pause = bench.pause(bench.move)
        print(f"swarmctl volume mv: {pause:.1f} s, {pause / full_copy:.2f} of the full copy's pause", flush=True)
        bench.add_small_files(small_files)
        print(f"swarmctl volume mv with {small_files} more files of 4 KiB: {bench.pause(bench.move):.1f} s", flush=True)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
