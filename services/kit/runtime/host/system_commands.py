"""Runs system commands with a timeout: nft for firewall rules, and ip for devices and routes."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Mapping, Sequence
from subprocess import DEVNULL, PIPE, CompletedProcess

from swarmbus.kit.runtime.host.process_capabilities import find_missing_capabilities

TIMEOUT_S = 10.0
_SBIN_PATH = "/usr/sbin:/sbin:/usr/local/sbin"


class SystemCommandFailed(Exception):
    """A command is missing or failed."""


def find_command_path(program: str) -> str | None:
    """Return the path of a command, or None if it isn't installed."""
    return shutil.which(program, path=os.environ.get("PATH", "") + ":" + _SBIN_PATH)


def can_run_nft() -> bool:
    return os.geteuid() == 0 and not find_missing_capabilities(("NET_ADMIN",)) and find_command_path("nft") is not None


async def run(program: str, *arguments: str, input_text: str = "", namespace: str = "") -> str:
    """Run a command and return its output.

    ``namespace`` is the path of a network namespace to run it in. Raises SystemCommandFailed.
    """
    path = find_command_path(program)
    if path is None:
        raise SystemCommandFailed(f"the {program} program is not installed")
    command = [path, *arguments]
    if namespace:
        command = [find_command_path("nsenter") or "nsenter", f"--net={namespace}", *command]
    try:
        done = await run_program(command, TIMEOUT_S, stdin=input_text.encode())
    except TimeoutError:
        raise SystemCommandFailed(f"{program} timed out") from None
    except OSError as error:
        raise SystemCommandFailed(f"cannot run {program}: {error.strerror}") from None
    if done.returncode != 0:
        why = done.stderr.strip().splitlines()
        raise SystemCommandFailed(f"{program}: {why[0]}" if why else f"{program} failed")
    return done.stdout


async def run_program(
    command: Sequence[str],
    timeout_s: float | None,
    *,
    stdin: bytes | int = DEVNULL,
    stderr: int = PIPE,
    env: Mapping[str, str] | None = None,
) -> CompletedProcess[str]:
    """Run a program until it exits. A timeout or a cancellation kills it. Raises TimeoutError or OSError.

    ``stdin`` is the program's input, or a descriptor to read it from.
    """
    source, data = (PIPE, stdin) if isinstance(stdin, bytes) else (stdin, None)
    process = await asyncio.create_subprocess_exec(*command, stdin=source, stdout=PIPE, stderr=stderr, env=env)
    try:
        async with asyncio.timeout(timeout_s):
            output, errors = await process.communicate(data)
    finally:
        if process.returncode is None:
            process.kill()
        code = await process.wait()
    return CompletedProcess(command, code, output.decode(errors="replace"), (errors or b"").decode(errors="replace"))
