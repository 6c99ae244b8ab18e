"""Locates and runs an OCI runtime (runc or crun), and reads its containers' cgroups."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from subprocess import CompletedProcess
from typing import Final

from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.process.spec import DEFAULT_PATH
from swarmbus.agent.taskd.cgroups import CgroupUsageFiles, read_counter
from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.kit.runtime.host.process_capabilities import MOUNTS, find_missing_capabilities
from swarmbus.kit.runtime.host.system_commands import run_program

_LIBC = ctypes.CDLL(None, use_errno=True)
_MNT_DETACH: Final = 2
PROGRAMS: Final = ("runc", "crun")
CALL_TIMEOUT_S: Final = 30.0
CALLS_MAX: Final = 4
CGROUP_ROOT: Final = Path("/sys/fs/cgroup")


def find_runtime() -> str | None:
    return next((path for name in PROGRAMS if (path := shutil.which(name, path=DEFAULT_PATH)) is not None), None)


class OciRuntime:
    """A runtime and the containers of one node."""

    def __init__(self, program: str, root: Path, cgroup: str) -> None:
        self.program = program
        self.root = root
        self._cgroup = cgroup
        self._calls = asyncio.Semaphore(CALLS_MAX)

    def command(self, *arguments: str) -> tuple[str, ...]:
        return (self.program, "--root", str(self.root), *arguments)

    def get_cgroup_path(self, task_id: str) -> str:
        """Return the path of a container's cgroup, relative to the root of each hierarchy."""
        return f"{self._cgroup}/{task_id}"

    async def version(self) -> str:
        result = await self.run_command("--version")
        if result.returncode != 0:
            raise api.Failed(result.stderr.strip())
        found = re.search(r"version (\S+)", result.stdout)
        return f"{Path(self.program).name} {found[1] if found else 'unknown'}"

    async def kill(self, task_id: str, number: int) -> bool:
        """Send a signal to a container's main process. Return False if there is no such process."""
        return (await self.run_command("kill", task_id, str(int(number)))).returncode == 0

    async def delete(self, task_id: str) -> None:
        """Delete a container, killing it if necessary. Succeeds if it doesn't exist. Raises Temporary."""
        result = await self.run_command("delete", "--force", task_id)
        if result.returncode != 0 and "does not exist" not in result.stderr:
            raise api.Temporary(result.stderr.strip())
        for base in _list_cgroup_roots():
            # Try to remove the parent cgroup. This fails harmlessly while other containers are still in it.
            with contextlib.suppress(OSError):
                (base / self._cgroup.lstrip("/")).rmdir()

    async def run_command(self, *arguments: str) -> CompletedProcess[str]:
        try:
            async with self._calls:
                return await run_program(self.command(*arguments), CALL_TIMEOUT_S, env={"PATH": DEFAULT_PATH})
        except TimeoutError:
            raise api.Temporary(f"{self.program} {arguments[0]} timed out") from None

    def ran_out_of_memory(self, task_id: str) -> bool:
        """Return whether the OOM killer killed a process in the container. Must be called before ``delete``."""
        for group in _find_cgroup_directories(self.get_cgroup_path(task_id)):
            for name in ("memory.oom_control", "memory.events"):
                with contextlib.suppress(OSError):  # Each hierarchy has at most one of the files.
                    if read_counter(f"{group}/{name}", b"oom_kill"):
                        return True
        return False

    def list_cgroups(self, task_id: str) -> tuple[str, ...]:
        return tuple(map(str, _find_cgroup_directories(self.get_cgroup_path(task_id))))

    def stats(self, task_id: str) -> api.Stats:
        groups = self.list_cgroups(task_id)
        files = CgroupUsageFiles.find(groups)
        pids = max((int(read_text_or_empty(Path(group, "pids.current")) or 0) for group in groups), default=0)
        try:
            return api.Stats(
                cpu_s=files.read_cpu_seconds() or 0.0, memory_bytes=files.read_memory_bytes() or 0, pids=pids
            )
        except OSError, ValueError:
            return api.Stats()  # The container was deleted in the meantime.


def _list_cgroup_roots() -> Iterator[Path]:
    """Yield the possible cgroup roots: the unified v2 hierarchy, and each v1 controller's hierarchy."""
    yield CGROUP_ROOT
    yield from sorted(path for path in CGROUP_ROOT.iterdir() if path.is_dir())


def _find_cgroup_directories(cgroup: str) -> Iterator[Path]:
    """Yield a container's directories in all hierarchies, v2 or v1."""
    for base in _list_cgroup_roots():
        path = base / cgroup.lstrip("/")
        if path.is_dir():
            yield path


def mount_overlay(target: Path, options: str) -> None:
    if _LIBC.mount(b"overlay", os.fsencode(target), b"overlay", 0, options.encode()) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(target))


def unmount(target: Path) -> None:
    """Unmount the target, even if it is busy. Does nothing if it isn't mounted."""
    while os.path.ismount(target):
        if _LIBC.umount2(os.fsencode(target), _MNT_DETACH) != 0:
            return


def is_root() -> bool:
    """Return whether this process is root and may create the mounts that containers need."""
    return os.geteuid() == 0 and not find_missing_capabilities(MOUNTS)
