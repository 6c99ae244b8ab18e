"""Runs stack and backup operations for the dashboard, by calling ``swarmctl stack`` and ``swarmctl volume``.

The command runs as a subprocess, so that it can be stopped at the timeout, however long a file takes to parse.

Invariants:

- The commands of each role run one at a time, with a timeout, so a viewer's plan doesn't delay a deployment.
- The node's environment variables are never substituted into a stack file, not even those that the subprocess inherits.
- The stack file of a signed-in user has no access to this host (``spec/stack/file_reader.py``).
"""

from __future__ import annotations

import asyncio
import os
import sys

import msgspec
from aiohttp import web

from swarmbus.client.connection import IN_NAME_OF, IN_NAME_OF_VARIABLE
from swarmbus.kit.errors import DeadlineExceeded, Internal
from swarmbus.kit.model.security.shared_pool import SharedPool
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.command_result import CommandResult
from swarmbus.spec.json import BadRequest, read_object_strictly
from swarmbus.web.shell.context import HandlerContext, json_response, read_json_body

_COMMAND = "swarmbus.cli.web_command"
_VARIABLES = ("HOME", "LANG", "PATH", "PYTHONPATH", "TMPDIR")
"""The environment variables that swarmctl inherits from the node. None of them are substituted into stack files."""
TIMEOUT_S = 60.0
QUEUED_MAX = 8
"""The number of running and waiting commands that the users of each role share."""


class StackHandlers:
    def __init__(self, context: HandlerContext, owner: TaskOwner) -> None:
        self._context = context
        self._owner = owner
        self._queues = {role: (SharedPool("dashboard commands", QUEUED_MAX), asyncio.Lock()) for role in UserRole}
        self._log = Log("web")

    async def preview_deploy(self, request: web.Request) -> web.StreamResponse:
        """Return the changes that deploying a file would make, without applying them."""
        return await self._run_queued(request, *await self._parse_request(request, "plan"))

    async def deploy(self, request: web.Request) -> web.StreamResponse:
        """Deploy a stack file, and return when the cluster has accepted it.

        The deployment completes even if the user leaves the dashboard.
        """
        arguments, file = await self._parse_request(request, "deploy", "--detach")
        return await asyncio.shield(self._owner.spawn("deploy", self._run_queued(request, arguments, file)))

    async def remove(self, request: web.Request) -> web.StreamResponse:
        """Remove a stack and its objects."""
        with read_object_strictly(await read_json_body(request)) as body:
            arguments = ("stack", "rm", _validate_name(body.get_str("stack"), "stack"))
        return await asyncio.shield(self._owner.spawn("remove", self._run_queued(request, arguments)))

    async def schedule_volume_backup(self, request: web.Request) -> web.StreamResponse:
        """Schedule backups of a volume, and run the first one immediately."""
        with read_object_strictly(await read_json_body(request)) as body:
            flags = (f"--{each}={body.get_str(each)}" for each in ("to", "schedule", "schedule-time-zone"))
            arguments = ("volume", "backup", "--detach", *flags, _validate_name(body.get_str("volume"), "volume"))
        return await asyncio.shield(self._owner.spawn("backup", self._run_queued(request, arguments)))

    async def _parse_request(self, request: web.Request, *subcommand: str) -> tuple[tuple[str, ...], str]:
        """Return the command's arguments and the stack file for its standard input."""
        body = await read_json_body(request)
        name, file, prune = body.get("stack", ""), body.get("file", ""), body.get("prune", False)
        if not (isinstance(name, str) and isinstance(file, str) and isinstance(prune, bool)):
            raise BadRequest("the request fields stack and file must be strings, and prune must be true or false")
        _validate_name(name, "stack")
        more = ("--prune",) if prune else ()
        return ("stack", *subcommand, "--no-environment", "--compose-file", "-", *more, name), file

    async def _run_queued(self, request: web.Request, arguments: tuple[str, ...], file: str = "") -> web.Response:
        caller = self._context.require_caller(request)
        pool, lock = self._queues[caller.role]
        with pool.hold(caller.name):
            async with lock:
                return json_response({"said": await self._run_swarmctl(arguments, file)})

    async def _run_swarmctl(self, arguments: tuple[str, ...], file: str) -> str:
        """Return the output of ``swarmctl``, with its warnings first. Raises BadRequest with its error message."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", _COMMAND, "--socket", os.path.abspath(self._context.client.socket)),  # noqa: ASYNC240 - doesn't access the file system
            *arguments,
            env={name: os.environ[name] for name in _VARIABLES if name in os.environ}
            | {IN_NAME_OF_VARIABLE: IN_NAME_OF.get().hex()},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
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


def _validate_name(text: str, noun: str) -> str:
    """Validate a name, so that the command can't interpret it as a flag."""
    if not text.isprintable() or not text or text.startswith("-"):
        raise BadRequest(f"the {noun} name must be printable, not empty, and not start with a dash")
    return text
