"""Checks the host: the state directory and its disk, clock synchronization, limits, and the container engine."""

from __future__ import annotations

import ctypes
import os
import resource
import shlex
import shutil
import socket
import stat
from collections.abc import Iterator
from pathlib import Path

from swarmbus.agent.taskd.cgroups import parse_cgroup_mounts
from swarmbus.cli.doctor.findings import DiagnosticFinding, error_finding, ok_finding, warning_finding
from swarmbus.kit.model.status.remedy import Remedy, host_command, host_script, suggest
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import REAL_DISK
from swarmbus.kit.runtime.host.ownership import find_ownership_problem
from swarmbus.kit.runtime.host.process_capabilities import OTHER_USERS, find_missing_capabilities

FREE_BYTES_PROBLEM = 64 << 20
FREE_BYTES_WARNING = 1 << 30
FREE_SHARE_WARNING = 0.05
SYNC_SLOW_S = 0.05
"""Disk sync time above which a warning is reported.

Slow syncs delay every cluster change and can cause leader elections.
"""
FILES_MIN = 4096
ENGINE_TIMEOUT_S = 3.0
_UNSYNCED = 0x40
_STATUS_INDEX = 5
"""Index of ``status`` among the first fields of ``struct timex``: modes, offset, freq, maxerror, esterror, status."""


def check_state_directory(path: Path) -> Iterator[DiagnosticFinding]:
    """Check that the state directory exists or can be created, has the right owner and mode, and has free disk space."""
    reason = find_ownership_problem(path.parent, is_shared=True)
    if reason:
        yield error_finding("state", f"other users could replace {path} with another directory", reason)
    if not path.exists():
        parent = next(each for each in path.parents if each.exists())
        if not os.access(parent, os.W_OK):
            yield error_finding(
                "state",
                f"{path} does not exist and {parent} is not writable",
                _suggest_creating_state_directory(shlex.quote(str(path))),
            )
            return
        yield ok_finding("state", f"{path} does not exist yet, and can be created")
        yield from check_free_disk_space(parent)
        return
    found = path.stat()
    if not path.is_dir():
        yield error_finding("state", f"{path} is not a directory", "choose another path with --state-dir")
        return
    if found.st_uid != os.geteuid():
        yield error_finding(
            "state",
            f"{path} belongs to user {found.st_uid}, not to {os.geteuid()}",
            suggest("run as that user, or ", host_command("chown -R", str(os.geteuid()), str(path), backticks=False)),
        )
        return
    if not (path / "certificates").exists():
        yield ok_finding("state", f"{path} exists and contains no node yet")
    # Check only the read and write bits. Execute permission is allowed, because tasks that run as other users must
    # traverse the state directory to reach their own directories.
    elif stat.S_IMODE(found.st_mode) & 0o066:
        yield error_finding(
            "state",
            f"{path} contains keys, but is accessible to other users",
            host_command("chmod 700", str(path), backticks=False),
        )
    else:
        yield ok_finding("state", f"{path} exists and is private")
    for key in sorted((path / "certificates").glob("*.key")):
        if stat.S_IMODE(key.stat().st_mode) & 0o077:
            yield error_finding(
                "state", f"{key} can be read by other users", host_command("chmod 600", str(key), backticks=False)
            )
    yield from check_free_disk_space(path)


def check_free_disk_space(path: Path) -> Iterator[DiagnosticFinding]:
    usage = shutil.disk_usage(path)
    share = usage.free / usage.total if usage.total else 0.0
    message = f"{usage.free >> 20} MiB free ({share:.0%}) at {path}"
    remedy = "free disk space: if the store cannot be written, the node exits with code 69"
    if usage.free < FREE_BYTES_PROBLEM:
        yield error_finding("disk", message, remedy)
    elif usage.free < FREE_BYTES_WARNING or share < FREE_SHARE_WARNING:
        yield warning_finding("disk", message, remedy)
    else:
        yield ok_finding("disk", message)


def check_fsync_latency(path: Path, clock: Clock) -> Iterator[DiagnosticFinding]:
    """Measure how long the disk takes to make a small write durable."""
    probe = path / ".doctor"
    try:
        descriptor = REAL_DISK.create(probe)
        try:
            times = []
            for _ in range(5):
                started_at = clock.monotonic()
                REAL_DISK.write(descriptor, b"x" * 4096)
                REAL_DISK.sync(descriptor)
                times.append(clock.monotonic() - started_at)
        finally:
            REAL_DISK.close(descriptor)
            REAL_DISK.remove(probe)
    except OSError as error:
        yield error_finding(
            "disk", f"cannot write to {path}: {error.strerror}", "mount it read-write, or free disk space"
        )
        return
    typical_s = sorted(times)[len(times) // 2]
    message = f"a durable write takes {typical_s * 1000:.1f} ms"
    if typical_s > SYNC_SLOW_S:
        yield warning_finding("disk", message, "put the state directory of a manager on a local, less busy disk")
    else:
        yield ok_finding("disk", message)


def check_clock_synchronization() -> Iterator[DiagnosticFinding]:
    """Check whether the kernel reports its clock as synchronized."""
    timex = (ctypes.c_long * 64)()
    try:
        state = ctypes.CDLL(None, use_errno=True).adjtimex(ctypes.byref(timex))
    except AttributeError, OSError:
        state = -1
    if state < 0:
        yield warning_finding(
            "clock", "the kernel does not report whether the clock is synchronized", "run chrony or ntpd"
        )
        return
    status = ctypes.cast(
        ctypes.byref(timex, _STATUS_INDEX * ctypes.sizeof(ctypes.c_long)), ctypes.POINTER(ctypes.c_int)
    )
    if status[0] & _UNSYNCED:
        yield warning_finding(
            "clock",
            "the kernel reports that the clock is not synchronized",
            "run chrony, ntpd, or systemd-timesyncd; a container uses the host's clock, so this may be harmless there",
        )
    else:
        yield ok_finding("clock", "the kernel reports that the clock is synchronized")


def check_host_limits() -> Iterator[DiagnosticFinding]:
    """Check the open file limit, root's capabilities, and whether cgroups are writable."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = hard if hard != resource.RLIM_INFINITY else soft
    if 0 <= allowed < FILES_MIN:
        yield warning_finding(
            "machine", f"a process may open {allowed} files", f"LimitNOFILE={FILES_MIN * 16} in the unit, or ulimit -n"
        )
    else:
        yield ok_finding("machine", f"a process may open {allowed} files")
    yield from check_root_capabilities()
    mounts = parse_cgroup_mounts(Path("/proc/self/mountinfo").read_text(), Path("/proc/self/cgroup").read_text())
    if any(os.access(mount.own, os.W_OK) for mount in mounts):
        yield ok_finding(
            "machine",
            "cgroups are writable: task memory and CPU limits are enforced where the controllers support them",
        )
    elif os.geteuid() != 0:
        yield ok_finding(
            "machine", "not running as root, and no cgroup is writable: task memory and CPU limits are not enforced"
        )
    else:
        yield warning_finding(
            "machine",
            "no cgroup is writable: task memory and CPU limits are not enforced",
            "mount cgroup v2 at /sys/fs/cgroup; a container needs its own writable cgroup",
        )


def check_root_capabilities() -> Iterator[DiagnosticFinding]:
    """Check that root has the capabilities that are needed to isolate native processes from one another."""
    if os.geteuid() == 0 and (missing := find_missing_capabilities(OTHER_USERS)):
        flags = " ".join(f"--cap-add {name}" for name in missing)
        yield warning_finding(
            "machine",
            f"root lacks the capabilities {', '.join(missing)}: native processes run as the node's own user",
            f"if the node runs in a container, add {flags}",
        )


def check_container_engine(addr: str) -> Iterator[DiagnosticFinding]:
    """Check that the container engine responds.

    A missing engine isn't a problem, because other drivers don't need one.
    """
    path = Path(addr.removeprefix("unix://"))
    if not path.exists():
        yield ok_finding("engine", f"no container engine at {path}: this node cannot run tasks with the docker driver")
        return
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(ENGINE_TIMEOUT_S)
            connection.connect(str(path))
            connection.sendall(b"GET /_ping HTTP/1.0\r\nHost: engine\r\n\r\n")
            response = connection.recv(4096)
    except PermissionError:
        yield error_finding(
            "engine", f"this user has no permission to use {path}", "run as root, or join the socket's group"
        )
    except OSError as error:
        yield error_finding(
            "engine", f"cannot connect to {path}: {error.strerror or error}", "start it: systemctl start docker"
        )
    else:
        head = response.partition(b"\r\n")[0].decode(errors="replace")
        if " 200 " in f"{head} ":
            yield ok_finding("engine", f"a container engine is listening at {path}")
        else:
            yield error_finding(
                "engine",
                f"{path} is not a container engine: {head[:60]}",
                "set the engine's address with --engine-addr",
            )


def _suggest_creating_state_directory(quoted: str) -> Remedy:
    script = f"mkdir -p {quoted} && chown {os.geteuid()} {quoted} && chmod 700 {quoted}"
    return suggest("as root: ", host_script(script, backticks=False), "; or set --state-dir")
