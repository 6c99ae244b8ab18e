"""Runs ``swarmctl`` for the dashboard.

The command runs as a subprocess, so that it can be stopped at the timeout, however long a file takes to parse.

Invariants:

- The commands of each role run one at a time, with a timeout, so a viewer's plan doesn't delay a deployment.
- The node's environment variables are never substituted into a stack file, not even those that the subprocess inherits.
- The stack file of a signed-in user has no access to this host (``spec/stack/file_reader.py``). Outside a node's
  web process, no stack file has, because another user may have written it.
"""

from __future__ import annotations

import asyncio
import os
import sys

import msgspec

from swarmbus.client.client import Client
from swarmbus.client.connection import IN_NAME_OF, IN_NAME_OF_VARIABLE, ISOLATED_VARIABLE
from swarmbus.kit.errors import DeadlineExceeded, Internal
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.runtime.log import Log
from swarmbus.operations.command_result import CommandResult
from swarmbus.spec.json import BadRequest
from swarmbus.web.shell.role_queue import RoleQueue

_COMMAND = "swarmbus.cli.web_command"
_VARIABLES = (
    "HOME", "LANG", "PATH", "PYTHONPATH", "TMPDIR",
    # A deployment downloads the locked packages of a runtime that the cluster lacks.
    "SWARMBUS_PACKAGE_CACHE", "SWARMBUS_CONDA_MIRROR", "SSL_CERT_FILE",
)  # fmt: skip  # several items per line
"""The environment variables that swarmctl inherits from the node. None of them are substituted into stack files."""
TIMEOUT_S = 60.0


class CommandRunner:
    def __init__(self, *, is_isolated: bool, ignores_terminal: bool = False) -> None:
        """If the runner ``is_isolated``, no stack file has access to this host, whoever the caller is."""
        self._is_isolated = is_isolated
        self._ignores_terminal = ignores_terminal  # If set, Ctrl+C reaches only the server, which stops its commands.
        self._queue = RoleQueue("dashboard commands")
        self._log = Log("web")

    async def run(self, client: Client, caller: CallerInfo, arguments: tuple[str, ...], file: str) -> str:
        """Run a command after the earlier ones of the caller's role. ``file`` is its standard input."""
        async with self._queue.take_turn(caller):
            return await self._run_swarmctl(client, arguments, file)

    async def _start_swarmctl(self, client: Client, arguments: tuple[str, ...]) -> asyncio.subprocess.Process:
        """Start a command in the caller's name, without any limit. It prints a ``CommandResult``."""
        return await asyncio.create_subprocess_exec(
            sys.executable, "-P", "-m", _COMMAND, "--socket", os.path.abspath(client.socket),  # noqa: ASYNC240 - doesn't access the file system
            *arguments,
            env={name: os.environ[name] for name in _VARIABLES if name in os.environ}
            | {IN_NAME_OF_VARIABLE: IN_NAME_OF.get().hex(), ISOLATED_VARIABLE: "1" if self._is_isolated else ""},
            start_new_session=self._ignores_terminal,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip  # related arguments share a line

    async def _run_swarmctl(self, client: Client, arguments: tuple[str, ...], file: str) -> str:
        """Return the output of ``swarmctl``, with its warnings first. Raises BadRequest with its error message."""
        process = await self._start_swarmctl(client, arguments)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                stdout, stderr = await process.communicate(file.encode())
        except TimeoutError:
            raise DeadlineExceeded(
                "the command took too long; operations that already started continue: check the result, then try again"
            ) from None
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        messages = stderr.decode(errors="replace")
        if process.returncode:
            self._log.error("dashboard command crashed", code=process.returncode, stderr=messages)
            raise Internal("the command crashed: check the node's log")
        result = msgspec.json.decode(stdout, type=CommandResult)
        if result.exit_code:
            raise BadRequest((f"{messages}error: {result.error}" if messages else result.error).strip())
        return f"{messages}{result.error}{result.output}".strip()


def validate_name(text: str, noun: str) -> str:
    """Validate a name, so that the command can't interpret it as a flag."""
    if not text.isprintable() or not text or text.startswith("-"):
        raise BadRequest(f"the {noun} name must be printable, not empty, and not start with a dash")
    return text
