"""Gives each build its own file system, in a sparse file. Its size is a hard limit for bytes and inodes.

Between builds, the file is the cache, in ``worker/build-caches``. A build moves it to its task's directory, and mounts
it only in the task's mount namespace. So no other task sees the files, and no crash leaves a mount or a loop device.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.agent.core import build_disks
from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.isolation.confinement import BUILD_MOUNT_POINT
from swarmbus.agent.drivers.isolation.sandbox import SYSTEM_PATH
from swarmbus.agent.drivers.space_meter import BLOCK_BYTES, SpaceMeter
from swarmbus.agent.taskd.launch import SHELL
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.host.system_commands import run_program
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.polling import Poll

IMAGE: Final = "build.ext4"
BALLAST: Final = "ballast"
"""A file that occupies the part of a reused file system beyond the build's limit. It takes no space on the node."""
TIMEOUT_S: Final = 60.0
_UNMOUNT_POLL_S: Final = 0.1
_PROGRAMS: Final = ("mkfs.ext4", "losetup", "findmnt", "fstrim", "fallocate", "ionice")
_FORMAT: Final = (
    "mkfs.ext4", "-qF", "-m0", "-b4096", "-i8192", "-O", "^has_journal,^resize_inode", "-E", "lazy_itable_init=1",
)  # fmt: skip  # several items per line
_MOUNT: Final = f"""set -e; cd "$1"
mount -n -t ext4 -o loop,nosuid,nodev,noatime,noinit_itable,errors=remount-ro {IMAGE} {BUILD_MOUNT_POINT}
cd {BUILD_MOUNT_POINT}; rm -rf build tmp cache/tmp
"""
# Direct I/O keeps the build's writes out of the node's page cache. Some file systems don't support it.
_START: Final = f"""{_MOUNT}losetup --direct-io=on "$(findmnt -no SOURCE "$PWD")" 2>/dev/null || :
mkdir -p build cache/tmp; mkdir -m 1777 tmp; chown "$2:$2" build cache cache/tmp; chmod 755 build cache cache/tmp
cd /; shift 2; exec "$@"
"""
_SHRINK: Final = f"fallocate -l {{}} {BALLAST}"
_TRIM: Final = f"rm -f {BALLAST}; sync -f .; fstrim ."
_STATE_OFFSET, _CLEANLY_UNMOUNTED = 1082, b"\1\0"
"""The field ``s_state`` of the ext4 superblock."""


def find_missing_disk_requirement() -> str:
    if missing := [each for each in _PROGRAMS if not shutil.which(each, path=SYSTEM_PATH)]:
        return f"{missing[0]} is not installed"
    try:
        os.close(os.open("/dev/loop-control", os.O_RDWR))
    except OSError:
        return "the node cannot use loop devices"
    return ""


def build_mount_command(task_dir: Path, uid: int) -> tuple[str, ...]:
    """Return the arguments that prefix a command, in a new mount namespace, to mount the task's file system."""
    return SHELL, "-c", _START, "sh", str(task_dir), str(uid)


class BuildDisks:
    def __init__(self, worker_dir: Path, clock: Clock, log: Log) -> None:
        self._caches_dir = worker_dir / "build-caches"
        self._tasks_dir = worker_dir / "process"
        self._clock = clock
        self._log = log
        self._lock = asyncio.Lock()
        self._earlier_stacks: set[str] = set()

    async def acquire(self, cache: str, task_dir: Path) -> None:
        """Put a file system in a task's directory. Raises NoSpace, Rejected, or Temporary."""
        async with self._lock:
            # Two builds would count on the same free space.
            if any(each.parent.name != task_dir.name for each in await asyncio.to_thread(self._list_active)):
                raise api.Temporary("waiting for the node's previous build to stop", retry_after_s=0.5)
            try:
                excess = await asyncio.to_thread(self._take_cache, cache, task_dir)
                if excess is None:
                    await _run(*_FORMAT, str(task_dir / IMAGE))
                elif excess > 0:
                    await _run_mounted(task_dir, _SHRINK.format(excess))
            except OSError as error:
                (task_dir / IMAGE).unlink(missing_ok=True)
                raise api.Rejected(f"cannot create the build's file system: {str(error) or 'timed out'}") from error

    async def release(self, cache: str, task_dir: Path) -> None:
        """Free an exited task's file system, or retain it without its temporary files if ``cache`` isn't empty."""
        async with self._lock:
            image = task_dir / IMAGE
            if not image.exists():
                return
            try:
                await self._wait_until_unmounted(image)
                if cache:
                    await _run_mounted(task_dir, _TRIM)
                    await asyncio.to_thread(self._store_cache, cache, image)
            except OSError as error:
                self._log.warning("build cache discarded", task=task_dir.name, reason=str(error) or "timed out")
            await asyncio.to_thread(image.unlink, missing_ok=True)

    def measure(self, meter: SpaceMeter) -> Iterator[api.StorageUsage]:
        idle = meter.measure(self._caches_dir.glob("*"))
        if used := idle + meter.measure(self._list_active()):
            yield api.StorageUsage(kind="build_cache", path=str(self._caches_dir), used_bytes=used, freeable_bytes=idle)

    def free(self, retention: api.Retention) -> None:
        caches, now = [], self._clock.wall()
        # A build that is still stopping stores its cache later, possibly for a stack that is already removed.
        remembered = self._earlier_stacks if self._list_active() else set()
        for path in self._caches_dir.glob("*"):
            with suppress(FileNotFoundError):  # A build may take the cache at any time.
                status = path.stat()
                caches.append(build_disks.BuildCache(now - status.st_mtime, path.name, status.st_blocks * BLOCK_BYTES))
        size = shutil.disk_usage(self._caches_dir).total if caches else 0
        for name in build_disks.select_cache_removals(caches, size, retention, self._earlier_stacks):
            (self._caches_dir / name).unlink(missing_ok=True)
        if retention.stacks is not None:
            self._earlier_stacks = remembered | retention.stacks

    async def _wait_until_unmounted(self, image: Path) -> None:
        """Wait until a file system is clean and its space can be freed. Raises OSError.

        The kernel unmounts it with the task's last process, which can exit after the task is reported as exited.
        """
        async for _ in Poll(self._clock, TIMEOUT_S, _UNMOUNT_POLL_S):
            if not await _run("losetup", "--associated", str(image)):
                return
        raise TimeoutError("it is still mounted")

    def _list_active(self) -> list[Path]:
        return list(self._tasks_dir.glob(f"*/{IMAGE}"))

    def _take_cache(self, cache: str, task_dir: Path) -> int | None:
        """Move a cache to a task and return its size beyond the limit, or create an empty file and return None."""
        self._caches_dir.mkdir(0o700, exist_ok=True)
        task_dir.mkdir(0o700, exist_ok=True)
        (task_dir / BUILD_MOUNT_POINT).mkdir(exist_ok=True)
        image = task_dir / IMAGE
        image.unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            (self._caches_dir / cache).rename(image)
        image.touch(0o600)
        disk, status = shutil.disk_usage(task_dir), image.stat()
        used = status.st_blocks * BLOCK_BYTES
        limit = build_disks.choose_disk_limit(disk.total, disk.free + used)
        if limit < build_disks.DISK_BYTES_MIN:
            image.unlink()
            raise api.NoSpace(f"too little disk space for a build: the node has {format_size(disk.free)} free")
        if build_disks.can_reuse_cache(limit, status.st_size, used):
            return status.st_size - limit
        os.truncate(image, 0)
        os.truncate(image, limit)
        return None

    def _store_cache(self, cache: str, image: Path) -> None:
        with image.open("rb") as file:
            # Without a journal, a file system that was mounted during a power failure may be damaged.
            if os.pread(file.fileno(), 2, _STATE_OFFSET) != _CLEANLY_UNMOUNTED:
                return
            os.fsync(file.fileno())
        image.rename(self._caches_dir / cache)
        self.free(api.Retention())


async def _run_mounted(task_dir: Path, script: str) -> None:
    script = f"{_MOUNT}{script}; cd ..; umount -n {BUILD_MOUNT_POINT}"
    await _run("unshare", "--mount", SHELL, "-c", script, "sh", str(task_dir))


async def _run(*command: str) -> str:
    done = await run_program(("ionice", "-tc3", *command), TIMEOUT_S, env={"PATH": SYSTEM_PATH})
    if done.returncode:
        raise OSError(done.stderr.strip())
    return done.stdout
