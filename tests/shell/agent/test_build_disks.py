"""Tests the caches of builds, with real file systems."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from swarmbus.agent.core.cleanup import Retention
from swarmbus.agent.drivers.process.builds.disks import BuildDisks, build_mount_command, find_missing_disk_requirement
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.log import Log
from tests.support.hosts.small_disk import loop_disk
from tests.support.running import run_async

CACHE = "shop.confined"


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[Path]:
    if reason := find_missing_disk_requirement():
        pytest.skip(reason)
    with loop_disk(tmp_path / "worker", 1 << 30) as directory:
        (directory / "process").mkdir()
        yield directory


def run_build(worker: Path, script: str) -> int:
    """Run a script in the cache, and return the MiB that are left to the build."""
    disks, task = BuildDisks(worker, SystemClock(), Log("test")), worker / "process/t1"
    run_async(disks.acquire(CACHE, task))
    script = f"cd {task}/disk/cache; {script}; df -m --output=avail ."
    output = subprocess.check_output(("unshare", "--mount", *build_mount_command(task, 0), "sh", "-ec", script))
    run_async(disks.release(CACHE, task))
    return int(output.split()[-1])


@contextmanager
def keep_mounted(task: Path) -> Iterator[None]:
    """Write to the cache, and keep its mount namespace, as the last process of a killed build does until it exits."""
    script = f"touch {task}/disk/cache/marker; echo mounted; cat"
    command = ("unshare", "--mount", *build_mount_command(task, 0), "sh", "-ec", script)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"mounted\n"
        yield


@pytest.mark.parametrize(
    ("cache", "check"), [(CACHE, "test -e marker"), ("", "test ! -e marker")], ids=("keep", "free")
)
def test_release_waits_for_file_system_that_is_unmounted_after_build_exits(worker: Path, cache, check) -> None:
    disks, task = BuildDisks(worker, SystemClock(), Log("test")), worker / "process/t1"

    async def release_while_mounted() -> None:
        await disks.acquire(CACHE, task)
        with keep_mounted(task):
            release = asyncio.create_task(disks.release(cache, task))
            await asyncio.wait((release,), timeout=1)
            assert not release.done()
        await release

    run_async(release_while_mounted())
    run_build(worker, check)


def test_build_cache_is_discarded_when_file_system_stays_mounted(worker: Path) -> None:
    class FastClock(SystemClock):
        monotonic = count(step=20).__next__

    disks, task = BuildDisks(worker, FastClock(), Log("test")), worker / "process/t1"
    run_async(disks.acquire(CACHE, task))
    with keep_mounted(task):
        run_async(disks.release(CACHE, task))
    assert not list(worker.rglob("*.ext4"))
    run_build(worker, "test ! -e marker")


def test_build_keeps_cache_and_gets_lower_limit_when_free_space_drops(worker: Path) -> None:
    first = run_build(worker, "touch marker")
    subprocess.run(("fallocate", "-l", "400M", worker / "images"), check=True)
    free = shutil.disk_usage(worker).free >> 20
    second = run_build(worker, f"test -e marker; test $(df -m --output=avail {worker} | tail -1) -gt {free - 5}")
    assert second == pytest.approx(first - 300, abs=5)
    (worker / "images").unlink()
    assert run_build(worker, "test -e marker") == pytest.approx(first, abs=5)


def test_build_cache_is_removed_when_its_stack_was_removed_during_build(worker: Path) -> None:
    disks, task = BuildDisks(worker, SystemClock(), Log("test")), worker / "process/t1"
    disks.free(Retention(stacks=frozenset({"shop"})))
    run_async(disks.acquire(CACHE, task))
    disks.free(Retention(stacks=frozenset()))
    run_async(disks.release(CACHE, task))
    assert (worker / "build-caches" / CACHE).exists()
    disks.free(Retention(stacks=frozenset()))
    assert not (worker / "build-caches" / CACHE).exists()
