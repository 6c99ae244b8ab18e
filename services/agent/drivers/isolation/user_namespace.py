"""Runs a command of a confined task as root of a user namespace, so that it can build a Dockerfile.

That root is the task's own user on the node, and has no privilege over the node's files, devices, cgroups, or network.
It can mount file systems, which exposes more of the kernel than confinement alone does.

Invariants:

- The agent creates the namespace, so the task's seccomp filter still denies further ones.
- The task's main process stays outside the namespace. A command therefore can't change the mounts in which the next
  command starts as the node's root.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from asyncio.subprocess import PIPE, STDOUT
from pathlib import Path
from typing import Final

from swarmbus.agent.drivers.api import Failed
from swarmbus.agent.drivers.isolation.sandbox import OWNER, SYSTEM_PATH
from swarmbus.agent.taskd.launch import SHELL
from swarmbus.agent.taskd.records import User

_OTHER_IDS: Final = f"1 {0x6FFE_0001} 65535"
"""Maps an image's other users to IDs below the dynamic users. Builds share them, but can't see each other's files."""


async def create_user_namespace(root: User) -> int:
    """Return a descriptor of a new user namespace. Raises Failed."""
    try:
        holder = await asyncio.create_subprocess_exec(
            _locate("unshare"), "--user", SHELL, "-c", "echo; read -r line", stdin=PIPE, stdout=PIPE, stderr=STDOUT
        )
        assert holder.stdout is not None and holder.stdin is not None, "both are pipes"  # noqa: PT018
        try:
            if message := (await holder.stdout.readline()).strip():
                raise OSError(message.decode(errors="replace"))
            _map_ids(holder.pid, root)
            return os.open(f"/proc/{holder.pid}/ns/user", os.O_RDONLY)
        finally:
            holder.stdin.close()
    except OSError as error:
        raise Failed(f"cannot create a user namespace, which a Dockerfile's build needs: {error}") from None


def build_enter_user_namespace_args() -> tuple[str, ...]:
    """Return the arguments that switch from the node's root to the root of the namespace in descriptor ``OWNER``."""
    enter = (_locate("nsenter"), f"--user=/proc/self/fd/{OWNER}", "--setuid=0", "--setgid=0", "--")
    return (*enter, SHELL, "-c", f'exec "$@" {OWNER}<&-', "sh", _locate("unshare"), "--mount", "--")


def _map_ids(pid: int, root: User) -> None:
    for name, own in (("uid_map", root.uid), ("gid_map", root.gid)):
        Path(f"/proc/{pid}/{name}").write_text(f"0 {own} 1\n{_OTHER_IDS}\n")


def _locate(program: str) -> str:
    return shutil.which(program, path=SYSTEM_PATH) or program
