"""Runs a driver that is an external executable, once per step, with the request on stdin and the response on stdout.

Used for volumes (``volume_driver``), and by the agent for secrets. A driver that runs longer than ``STEP_S`` is killed,
along with every process that it started.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from pathlib import Path

from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, NotFound
from swarmbus.kit.model.text import get_last_line
from swarmbus.kit.runtime.host.ownership import check_safe_path, find_ownership_problem
from swarmbus.kit.runtime.host.process_groups import kill_process_group

STEP_S = 15.0
RESPONSE_BYTES_MAX = 1 << 20
_READ_BYTES = 1 << 16
_KILL_WAIT_S = 1.0
"""How long to wait for a killed driver's output pipes to close.

A child process in another session could hold them open indefinitely.
"""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_INHERITED_VARIABLES = ("PATH", "HOME", "LANG", "TZ")


def find_driver_executable(directory: Path, name: str, kind: str) -> Path:
    """Return a driver's executable. Raises NotFound, or FailedPrecondition if another user could have replaced it."""
    program = directory / name
    if not _NAME.fullmatch(name) or not os.access(program, os.X_OK) or not program.is_file():
        raise NotFound(f"there is no {kind} driver {name!r} in {directory}")
    check_safe_path(program, f"the {kind} driver")
    return program


def list_driver_names(directory: Path) -> tuple[str, ...]:
    """Return the names of the drivers in a directory, except those that ``find_driver_executable`` rejects."""
    try:
        entries = sorted(entry.name for entry in os.scandir(directory) if entry.is_file())
    except OSError:
        return ()
    usable = (name for name in entries if _NAME.fullmatch(name) and os.access(directory / name, os.X_OK))
    return tuple(name for name in usable if not find_ownership_problem(directory / name))


async def run_driver_step(program: Path, step: str, request: bytes, step_s: float = STEP_S) -> bytes:
    """Run one step and return the driver's response.

    Raises FailedPrecondition with the driver's last error line, DeadlineExceeded, or NotFound.
    """
    environment = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ}
    try:
        process = await asyncio.create_subprocess_exec(
            str(program),
            step,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=environment,
            cwd="/",
            start_new_session=True,
        )
    except FileNotFoundError:
        raise NotFound(f"there is no driver {program}") from None
    except OSError as error:
        raise FailedPrecondition(f"{program.name} cannot be run: {error.strerror}") from error
    assert process.stdin is not None
    assert process.stdout is not None
    assert process.stderr is not None
    has_exited = False
    try:
        async with asyncio.timeout(step_s):
            process.stdin.write(request)
            process.stdin.close()
            data, stderr = await asyncio.gather(
                _read_limited_output(process.stdout), _read_limited_output(process.stderr)
            )
            has_exited = await process.wait() is not None
    except TimeoutError:
        raise DeadlineExceeded(f"{program.name} {step} timed out after {step_s:g} s") from None
    finally:
        # Kill the process group if the driver is still running, or if it has exited but one of its children still holds
        # its output open.
        if not has_exited:
            kill_process_group(process.pid)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_KILL_WAIT_S):
                    await process.communicate()
    if process.returncode:
        last = get_last_line(stderr)[:500] or f"exited with code {process.returncode}"
        raise FailedPrecondition(f"{program.name} {step}: {last}")
    if len(data) > RESPONSE_BYTES_MAX:
        raise FailedPrecondition(f"{program.name} {step} returned more than {RESPONSE_BYTES_MAX} bytes")
    return data


async def _read_limited_output(output: asyncio.StreamReader) -> bytes:
    """Read until EOF, and return at most one byte more than the limit."""
    data = bytearray()
    while chunk := await output.read(_READ_BYTES):
        data += chunk[: RESPONSE_BYTES_MAX + 1 - len(data)]
    return bytes(data)
