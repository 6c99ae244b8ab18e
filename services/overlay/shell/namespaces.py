"""Creates named network namespaces, and runs functions in them on short-lived threads.

A namespace's name is a file on which the namespace is mounted. The file can exist without the mount after a container
restarts, or if the node has its own mount namespace, as in a systemd unit with ``PrivateTmp``.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, run
from swarmbus.kit.runtime.threads import await_completion

_NETNS_DIR = "/run/netns"
_HOST_MOUNT_NAMESPACE = "/proc/1/ns/mnt"
"""The mount namespace of PID 1.

A mount that is created there propagates to the mount namespaces that systemd creates.
"""
_MAKE = f"""
mkdir -p {_NETNS_DIR}
mountpoint -q {_NETNS_DIR} || mount --bind {_NETNS_DIR} {_NETNS_DIR}
exec ip netns add "$1"
"""
"""A shell script that creates a named network namespace.

It first makes the directory a mount point. Otherwise, newer releases of ``ip`` turn the directory into a mount that
doesn't propagate to existing mount namespaces.
"""
_NEW_NETWORK = 0x40000000
_LIBC = ctypes.CDLL(None, use_errno=True)


def get_namespace_path(name: str) -> str:
    return f"{_NETNS_DIR}/{name}"


def exists(name: str) -> bool:
    try:
        return os.stat(get_namespace_path(name)).st_dev == os.stat("/proc/self/ns/net").st_dev
    except FileNotFoundError:
        return False


def list_namespaces_with_prefix(prefix: str) -> tuple[str, ...]:
    with contextlib.suppress(FileNotFoundError):
        return tuple(sorted(name for name in os.listdir(_NETNS_DIR) if name.startswith(prefix)))
    return ()


async def ensure_namespace(name: str) -> str:
    """Ensure that a named network namespace exists, and return its path.

    The name is also made visible in other mount namespaces. This lets tasks keep using it after the node stops, and
    lets the node find it after a restart.
    """
    if not exists(name):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(get_namespace_path(name))
        if not (_has_own_mount_namespace() and await _create_on_host(name)):
            await run("ip", "netns", "add", name)
    return get_namespace_path(name)


async def _create_on_host(name: str) -> bool:
    """Create a named network namespace from within PID 1's mount namespace.

    Return whether this process can see the name. It can't if PID 1 is on another host.
    """
    nsenter = ("nsenter", f"--mount={_HOST_MOUNT_NAMESPACE}", "--")
    try:
        await run(*nsenter, "sh", "-c", _MAKE, "sh", name)
        if not exists(name):
            with contextlib.suppress(SystemCommandFailed):
                await run("mount", "--bind", f"/proc/1/root{get_namespace_path(name)}", get_namespace_path(name))
        if not exists(name):
            await run(*nsenter, "ip", "netns", "del", name)
    except SystemCommandFailed:
        return False
    return exists(name)


def _has_own_mount_namespace() -> bool:
    with contextlib.suppress(OSError):
        return not os.path.samefile(_HOST_MOUNT_NAMESPACE, "/proc/self/ns/mnt")
    return False


async def remove(name: str) -> None:
    """Remove a named namespace. Idempotent."""
    if name in list_namespaces_with_prefix(name):
        await run("ip", "netns", "del", name)


def call_in_namespace[ResultT](path: str, function: Callable[[], ResultT]) -> ResultT:
    """Call a function in a namespace and return its result. A socket that it opens stays in that namespace. Blocks."""

    def enter_and_call() -> ResultT:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            if _LIBC.setns(descriptor, _NEW_NETWORK) != 0:
                raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {path}")
        finally:
            os.close(descriptor)
        return function()

    # Enter the namespace in a dedicated thread that exits with the pool, so that no other code ever runs in that
    # namespace.
    with ThreadPoolExecutor(1, thread_name_prefix="namespace") as pool:
        return pool.submit(enter_and_call).result()


async def call_in_namespace_async[ResultT](path: str, function: Callable[[], ResultT]) -> ResultT:
    """Run ``inside`` outside the event loop. The call completes even if the caller is canceled."""
    return await await_completion(asyncio.get_running_loop().run_in_executor(None, call_in_namespace, path, function))
