"""Manages the cgroups that limit a task, account for its usage, and kill all of its processes together.

Each of the ``cpu``, ``memory``, and ``pids`` controllers is used from the v2 hierarchy if it is available there, and
otherwise from its v1 hierarchy. A controller that is in neither is reported as unenforced. A v2 hierarchy without
controllers is still used for killing.

Groups are created as close to taskd's own group as possible, so that the limits of an enclosing container or slice also
apply to tasks. taskd itself is never in a task's group.
"""

from __future__ import annotations

import binascii
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from typing import NamedTuple, cast

from swarmbus.agent.taskd.records import TaskSpec

_TreeFields = tuple[str, int, list[str]]
LIMITS = ("cpu", "memory", "pids")
_LIMIT_FILES = {1: "memory.limit_in_bytes", 2: "memory.max"}
"""The name of the memory limit file, by cgroup version."""
_LOWEST_IO_WEIGHTS = (("io.weight", "1"), ("io.bfq.weight", "1"), ("blkio.weight", "10"), ("blkio.bfq.weight", "1"))
_PERIOD_US = 100_000
_QUOTA_US_MIN = 1_000
_BILLION = 1_000_000_000


class CgroupHierarchy(NamedTuple):
    """A mounted cgroup hierarchy in which taskd has created a parent cgroup for its tasks."""

    base: str
    """The path of the parent cgroup, under which each task's cgroup is created."""
    version: int
    controllers: frozenset[str]


class Mount(NamedTuple):
    """A mounted cgroup hierarchy, and the cgroup in it that this process belongs to."""

    path: str
    own: str
    """The directory of this process's group, or the mount point if that group isn't visible."""
    version: int
    controllers: frozenset[str]


class CgroupUsageFiles(NamedTuple):
    """The files that account for a task's CPU and memory usage, in cgroups v1 or v2. A missing file's path is empty.

    The ``read`` methods raise OSError or ValueError if the cgroup was removed.
    """

    cpu: str
    memory: str

    @classmethod
    def find(cls, directories: Iterable[str]) -> CgroupUsageFiles:
        cpu = memory = ""
        for directory in directories:
            # cgroups v1 has a cpu.stat file too, but without the usage. Only v2 has cgroup.controllers.
            is_v2 = os.access(f"{directory}/cgroup.controllers", os.F_OK)
            if os.access(path := f"{directory}/{'cpu.stat' if is_v2 else 'cpuacct.usage'}", os.R_OK):
                cpu = cpu or path
            if os.access(path := f"{directory}/{'memory.current' if is_v2 else 'memory.usage_in_bytes'}", os.R_OK):
                memory = memory or path
        return cls(cpu, memory)

    @property
    def is_complete(self) -> bool:
        return bool(self.cpu and self.memory)

    def read_cpu_seconds(self) -> float | None:
        if not self.cpu:
            return None
        is_v2 = self.cpu.endswith(".stat")
        return read_counter(self.cpu, b"usage_usec") / 1e6 if is_v2 else int(read_kernel_file(self.cpu)) / 1e9

    def read_memory_bytes(self) -> int | None:
        """Return the memory in use without the inactive file cache, as ``docker stats`` does."""
        if not self.memory:
            return None
        directory, _, name = self.memory.rpartition("/")
        key = b"inactive_file" if name == "memory.current" else b"total_inactive_file"
        cache = read_counter(f"{directory}/memory.stat", key)
        return max(0, int(read_kernel_file(self.memory)) - cache)

    def count_oom_kills(self) -> int:
        """Return the number of processes that the OOM killer has killed, or 0 if the kernel doesn't count them."""
        directory, _, name = self.memory.rpartition("/")
        events = "memory.events" if name == "memory.current" else "memory.oom_control"
        with suppress(FileNotFoundError):
            return read_counter(f"{directory}/{events}", b"oom_kill") if self.memory else 0
        return 0


class TaskCgroups:
    """The cgroups of one task, one per hierarchy.

    A running task keeps the cgroups that it started in, even if a restarted taskd would use different hierarchies.
    """

    def __init__(self, trees: tuple[CgroupHierarchy, ...], task_id: str, *, is_ours: bool = True) -> None:
        self._trees = trees
        self._paths = tuple((tree, f"{tree.base}/{task_id}") for tree in trees)
        self._is_ours = is_ours

    def to_json(self) -> list[object]:
        """Serialize the groups for ``Cgroups.group_from_json``."""
        return [[tree.base, tree.version, sorted(tree.controllers)] for tree in self._trees]

    @property
    def exists(self) -> bool:
        """Whether the task has any cgroups."""
        return bool(self._paths)

    @property
    def paths(self) -> tuple[str, ...]:
        """Return the directories that the task's first process joins."""
        return tuple(path for _, path in self._paths)

    def make(self, spec: TaskSpec) -> None:
        """Create the groups and set the limits. Raises OSError."""
        if spec.background and (missing := NodeCgroups(self._trees).unenforced_limits):
            raise OSError(f"the {missing[0]} cgroup controller is unavailable")
        for tree, path in self._paths:
            if spec.background:
                _create_background_cgroup(tree)
            os.makedirs(path, exist_ok=True)
            for name, value in _build_limit_settings(tree, spec):
                _write_file(f"{path}/{name}", value)
            if spec.memory_bytes and "memory" in tree.controllers:
                is_v2 = tree.version == 2
                name, limit = ("memory.swap.max", 0) if is_v2 else ("memory.memsw.limit_in_bytes", spec.memory_bytes)
                # Keep the task from swapping. Without swap accounting, the file is absent and can't be created.
                with suppress(FileNotFoundError, PermissionError):
                    _write_file(f"{path}/{name}", str(limit))
                if spec.background and not os.path.exists(f"{path}/{name}"):
                    _prevent_unaccounted_swap(tree, path)

    def list_pids(self) -> list[int]:
        pids: set[int] = set()
        for _, path in self._paths:
            with suppress(FileNotFoundError, OSError):
                pids.update(int(line) for line in _read_file(f"{path}/cgroup.procs").split())
        return sorted(pids)

    def kill(self) -> bool:
        """Kill all processes atomically if the kernel supports it. Return False if the caller must kill each member."""
        for tree, path in self._paths:
            if tree.version == 2:
                with suppress(OSError):
                    _write_file(f"{path}/cgroup.kill", "1")
                    return True
        return False

    def set_frozen(self, frozen: bool) -> None:
        """Freeze or thaw the group. Freezing allows killing its processes without racing against their forks."""
        for tree, path in self._paths:
            if "freezer" in tree.controllers:
                with suppress(OSError):
                    _write_file(f"{path}/freezer.state", "FROZEN" if frozen else "THAWED")

    def count_oom_kills(self) -> int:
        for tree, path in self._paths:
            if "memory" in tree.controllers:
                name = "memory.events" if tree.version == 2 else "memory.oom_control"
                with suppress(OSError):
                    return read_counter(f"{path}/{name}", b"oom_kill")
        return 0

    def memory_bytes(self) -> int | None:
        """Return the memory in use, or None if there is no memory controller."""
        with suppress(OSError, ValueError):
            return CgroupUsageFiles.find(self.paths).read_memory_bytes()
        return None

    def cpu_seconds(self) -> float | None:
        """Return the CPU time used since the start, or None if it isn't accounted."""
        with suppress(OSError, ValueError):
            return CgroupUsageFiles.find(self.paths).read_cpu_seconds()
        return None

    def remove(self) -> None:
        """Remove the groups, except those that still contain processes."""
        for tree, path in self._paths:
            with suppress(OSError):
                os.rmdir(path)
            if not self._is_ours:
                with suppress(OSError):
                    os.rmdir(tree.base)


class NodeCgroups:
    """The cgroup hierarchies that this node's kernel and taskd's privileges allow it to use."""

    def __init__(self, trees: tuple[CgroupHierarchy, ...]) -> None:
        self._trees = trees

    @classmethod
    def create_parent_cgroups(cls, name: str, mounts: tuple[Mount, ...]) -> NodeCgroups:
        """Create a parent cgroup called ``name`` in each hierarchy that taskd needs, skipping those where that fails."""
        trees: list[CgroupHierarchy] = []
        wanted = set(LIMITS)
        for mount in sorted(mounts, key=lambda mount: -mount.version):
            if mount.version == 2:
                tree = _create_v2_parent_cgroup(mount, name)
            elif mount.controllers & wanted or ("freezer" in mount.controllers and not _supports_atomic_kill(trees)):
                tree = _create_cgroup(mount.own, name, 1, mount.controllers & (wanted | {"freezer"}))
            else:
                tree = None
            if tree is not None:
                trees.append(tree)
                wanted -= tree.controllers
        return cls(tuple(trees))

    @classmethod
    def of(cls, tasks_dir: str) -> NodeCgroups:
        """Create the parent cgroup for the tasks in ``tasks_dir``.

        The cgroup's name is derived from the directory, so that several nodes can share a host and a restarted taskd
        finds the same cgroup.
        """
        return cls.create_parent_cgroups(
            f"swarmbus-{binascii.crc32(os.path.realpath(tasks_dir).encode()):08x}", _read_own_cgroup_mounts()
        )

    @property
    def unenforced_limits(self) -> tuple[str, ...]:
        enforced = frozenset[str]().union(*(tree.controllers for tree in self._trees))
        return tuple(limit for limit in LIMITS if limit not in enforced)

    @property
    def v2_directory(self) -> str:
        return next((tree.base for tree in self._trees if tree.version == 2), "")

    @property
    def kill_mechanism(self) -> str:
        """The mechanism that kills a whole task: ``cgroup``, ``freezer``, or ``process-group``."""
        if _supports_atomic_kill(self._trees):
            return "cgroup"
        return "freezer" if any("freezer" in tree.controllers for tree in self._trees) else "process-group"

    def get_task_cgroups(self, task_id: str, *, background: bool = False) -> TaskCgroups:
        """Return a task's groups, whether or not they have been created.

        A weight counts only among siblings. Background tasks therefore have their own parent, alongside that of the
        other tasks, so that they also yield to the node's processes and to containers.
        """
        if not background or not self._trees:
            return TaskCgroups(self._trees, task_id)
        name = os.path.basename(self._trees[0].base)
        disks = (
            CgroupHierarchy(f"{each.own}/{name}", 1, each.controllers)
            for each in _read_own_cgroup_mounts()
            if each.controllers == {"blkio"} and os.access(each.own, os.W_OK)
        )
        trees = tuple(tree._replace(base=f"{tree.base}-background") for tree in (*self._trees, *disks))
        return TaskCgroups(trees, task_id, is_ours=False)

    def group_from_json(self, value: object, task_id: str) -> TaskCgroups:
        """Return a task's groups that an earlier taskd created, possibly in other hierarchies."""
        trees = tuple(
            CgroupHierarchy(base, version, frozenset(names))
            for base, version, names in cast("list[_TreeFields]", value)
        )
        return TaskCgroups(trees, task_id, is_ours=trees == self._trees)

    def remove(self) -> None:
        """Remove the parent cgroups if they have no tasks, along with empty cgroups left by tasks that were slow to
        exit.
        """
        for tree in self._trees:
            for directory, groups, _ in os.walk(tree.base, topdown=False):
                for group in groups:
                    with suppress(OSError):
                        os.rmdir(f"{directory}/{group}")
            with suppress(OSError):
                os.rmdir(tree.base)


@cache
def available_memory() -> int:
    """Return the memory available to taskd and its tasks: the host's, or an enclosing group's limit if that is lower."""
    limit = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return max(min([limit, *(each for _, each in _list_memory_limits())]), 1)


def measure_memory_headroom() -> int:
    """Return the additional memory that the tasks can use before a cgroup that encloses the node reaches its limit."""
    headroom = available_memory()
    for directory, limit in _list_memory_limits():
        with suppress(OSError, ValueError):
            files = CgroupUsageFiles.find([directory])
            key = b"active_file" if files.memory.endswith(".current") else b"total_active_file"
            used = (files.read_memory_bytes() or 0) - read_counter(f"{directory}/memory.stat", key)
            headroom = min(headroom, limit - used)
    return max(headroom, 1)


@cache
def _list_memory_limits() -> tuple[tuple[str, int], ...]:
    """Return the cgroups that enclose this process and have a memory limit, with their limits."""
    found = []
    for mount in _read_own_cgroup_mounts():
        for directory in _iter_path_and_parents(mount.own, mount.path):
            # Skip cgroups that have no limit file, or no limit: that is "max" in v2, and a huge number in v1.
            with suppress(OSError, ValueError):
                if (limit := int(_read_file(f"{directory}/{_LIMIT_FILES[mount.version]}"))) < 1 << 60:
                    found.append((directory, limit))
    return tuple(found)


def _create_background_cgroup(tree: CgroupHierarchy) -> None:
    os.makedirs(tree.base, exist_ok=True)
    if tree.version == 2 and tree.controllers:
        _delegate_controllers(tree.base)
        with suppress(OSError):
            _write_file(f"{os.path.dirname(tree.base)}/cgroup.subtree_control", "+io")
    if "cpu" in tree.controllers:
        name, weight = ("cpu.weight", "1") if tree.version == 2 else ("cpu.shares", "2")
        _write_file(f"{tree.base}/{name}", weight)
    for name, weight in _LOWEST_IO_WEIGHTS:
        with suppress(OSError):  # Each file exists only if the kernel has the matching I/O scheduler.
            _write_file(f"{tree.base}/{name}", weight)


def _prevent_unaccounted_swap(tree: CgroupHierarchy, path: str) -> None:
    if tree.version == 1:
        _write_file(f"{path}/memory.swappiness", "0")
    elif os.path.exists("/proc/swaps") and _read_file("/proc/swaps").count("\n") > 1:
        raise OSError("the kernel cannot limit swap: boot the node with swapaccount=1")


def _read_own_cgroup_mounts() -> tuple[Mount, ...]:
    with open("/proc/self/mountinfo") as mounts, open("/proc/self/cgroup") as membership:
        return parse_cgroup_mounts(mounts.read(), membership.read())


def parse_cgroup_mounts(mountinfo: str, membership: str) -> tuple[Mount, ...]:
    """Parse the cgroup mounts from the contents of ``/proc/self/mountinfo`` and ``/proc/self/cgroup``."""
    own: dict[str, str] = {}
    for line in membership.splitlines():
        _, controllers, path = line.split(":", 2)
        own[controllers] = path
    mounts = []
    for line in mountinfo.splitlines():
        left, _, right = line.partition(" - ")
        root, mount_point = left.split()[3:5]
        kind, _, options = right.split(" ", 2)
        if kind == "cgroup2":
            mounts.append(
                Mount(mount_point, _resolve_own_cgroup_path(mount_point, root, own.get("", "/")), 2, frozenset())
            )
        elif kind == "cgroup":
            names = frozenset(options.split(","))
            key = next((key for key in own if key and frozenset(key.split(",")) <= names), None)
            if key is not None:
                path = _resolve_own_cgroup_path(mount_point, root, own[key])
                mounts.append(Mount(mount_point, path, 1, frozenset(key.split(","))))
    return tuple(mounts)


def _resolve_own_cgroup_path(mount_point: str, root: str, own: str) -> str:
    """Return the directory of this process's group under a mount, which may expose only part of its hierarchy."""
    inside = own[len(root) :] if root != "/" and own.startswith(root) else own
    path = f"{mount_point}/{inside.strip('/')}".rstrip("/")
    return path if os.path.isdir(path) else mount_point


def _create_cgroup(parent: str, name: str, version: int, controllers: frozenset[str]) -> CgroupHierarchy | None:
    base = f"{parent}/{name}"
    try:
        os.makedirs(base, exist_ok=True)
        usable = os.access(f"{base}/cgroup.procs", os.W_OK)
    except OSError:
        return None
    return CgroupHierarchy(base, version, controllers) if usable else None


def _create_v2_parent_cgroup(mount: Mount, name: str) -> CgroupHierarchy | None:
    """Create the tasks' parent cgroup under the nearest cgroup v2 ancestor that can delegate its controllers.

    Except for the root, a cgroup that contains processes can't delegate controllers, so the result is usually one level
    above this process's own cgroup, in the slice of its systemd unit. A unit's own cgroup never gets controllers, even if
    the node runs in a subgroup: systemd starts the main process there, so the unit couldn't restart while tasks run.
    """
    ancestors = tuple(_iter_path_and_parents(mount.own, mount.path))
    for parent in ancestors:
        if not _is_service_cgroup(parent) and not _has_internal_processes(parent) and _delegate_controllers(parent):
            if (tree := _create_v2_child_cgroup(parent, name)) and tree.controllers:
                return tree
            with suppress(OSError):
                os.rmdir(f"{parent}/{name}")
    return next(filter(None, (_create_v2_child_cgroup(parent, name) for parent in ancestors)), None)


def _create_v2_child_cgroup(parent: str, name: str) -> CgroupHierarchy | None:
    tree = _create_cgroup(parent, name, 2, frozenset())
    return tree and tree._replace(controllers=_delegate_controllers(tree.base))


def _is_service_cgroup(path: str) -> bool:
    """Return whether a cgroup belongs to a systemd service other than a user's service manager."""
    return path.endswith(".service") and not os.path.isdir(f"{path}/init.scope")


def _has_internal_processes(path: str) -> bool:
    """Return whether a cgroup other than the root has processes.

    The kernel accepts ``cpu`` and ``pids`` for such a cgroup, but makes it threaded, so its children are unusable.
    """
    return os.path.exists(f"{path}/cgroup.type") and bool(_read_names(path, "cgroup.procs"))


def _delegate_controllers(path: str) -> frozenset[str]:
    """Enable the controllers for a cgroup's children where possible, and return those that are enabled."""
    available = _read_names(path, "cgroup.controllers") & set(LIMITS)
    for controller in sorted(available - _read_names(path, "cgroup.subtree_control")):
        with suppress(OSError):
            _write_file(f"{path}/cgroup.subtree_control", f"+{controller}")
    return _read_names(path, "cgroup.subtree_control") & available


def _iter_path_and_parents(path: str, top: str) -> Iterator[str]:
    while True:
        yield path
        if path == top:
            return
        path = os.path.dirname(path)


def _read_names(path: str, name: str) -> frozenset[str]:
    try:
        return frozenset(_read_file(f"{path}/{name}").split())
    except OSError:
        return frozenset()


def _supports_atomic_kill(trees: tuple[CgroupHierarchy, ...] | list[CgroupHierarchy]) -> bool:
    return any(tree.version == 2 for tree in trees)


def _build_limit_settings(tree: CgroupHierarchy, spec: TaskSpec) -> Iterator[tuple[str, str]]:
    """Yield the files and values that set a task's limits, in the order that the kernel requires."""
    quota = max(spec.nano_cpus * _PERIOD_US // _BILLION, _QUOTA_US_MIN)
    v2 = tree.version == 2
    if spec.nano_cpus and "cpu" in tree.controllers:
        if v2:
            yield "cpu.max", f"{quota} {_PERIOD_US}"
        else:
            yield "cpu.cfs_period_us", str(_PERIOD_US)
            yield "cpu.cfs_quota_us", str(quota)
    if spec.memory_bytes and "memory" in tree.controllers:
        yield _LIMIT_FILES[tree.version], str(spec.memory_bytes)
        if v2:
            # Make an OOM kill terminate all of the task's processes, so that the task isn't left partly running.
            yield "memory.oom.group", "1"
    if spec.pids and "pids" in tree.controllers:
        yield "pids.max", str(spec.pids)


def find_cgroups_of_process(pid: int, name: str) -> tuple[str, ...]:
    """Return the directories of a process's cgroups, or of their ancestors, that have ``name`` in their own name.

    Raises OSError if the process isn't visible.
    """
    with open("/proc/self/mountinfo") as mounts, open(f"/proc/{pid}/cgroup", errors="replace") as membership:
        found = parse_cgroup_mounts(mounts.read(), membership.read())
    parts = (mount.own.partition(name) for mount in found)
    return tuple(before + name + after.partition("/")[0] for before, match, after in parts if match)


def read_kernel_file(path: str) -> bytes:
    """Read a small file in ``/proc`` or ``/sys`` with as few system calls as possible."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(descriptor, 16 << 10)
    finally:
        os.close(descriptor)


def read_counter(path: str, key: bytes) -> int:
    """Return a value from a file with lines of the form ``KEY VALUE``, or 0 if the key is missing."""
    return int((b"\n" + read_kernel_file(path)).partition(b"\n" + key + b" ")[2].partition(b"\n")[0] or 0)


def _read_file(path: str) -> str:
    with open(path) as file:
        return file.read()


def _write_file(path: str, text: str) -> None:
    with open(path, "w") as file:
        file.write(text)
