"""``swarmctl cp``: copies files to and from tasks as archives, which ``tar`` packs or unpacks in the task."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path, PurePosixPath

from swarmbus.cli.formatting.terminal import read_input_chunks
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import UsageError, argument
from swarmbus.cli.framework.task_selection import TASK_HELP, find_task
from swarmbus.client.task_exec import ExecSession
from swarmbus.kit.messages.exec import ReadFiles, WriteFiles
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.tar_archives import open_archive_unpacker, stream_tar_archive

STREAM = "-"
"""The path argument that stands for a tar archive on standard input or output."""


@declare_command(
    "cp",
    "copy files to or from a task",
    argument("source", metavar="SOURCE", help="PATH, TASK:PATH, or - for a tar archive on standard input"),
    argument("target", metavar="TARGET", help=f"PATH, TASK:PATH, or - for a tar archive; TASK: {TASK_HELP}"),
)
async def _copy_files(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    source, target = _parse_location(flags.source), _parse_location(flags.target)
    if (source[0] == "") == (target[0] == ""):
        raise UsageError(
            "exactly one of SOURCE and TARGET must be in a task", "write the path in the task as TASK:PATH"
        )
    if source[0]:
        task = (await find_task(context, source[0])).task.id
        return await _copy_from_task(context, task, source[1], flags.target)
    task = (await find_task(context, target[0])).task.id
    return await _copy_to_task(context, flags.source, task, target[1])


def _parse_location(text: str) -> tuple[str, str]:
    """Return the task and the path. The task is empty for a local path."""
    task, colon, path = text.partition(":")
    if not colon or "/" in task or task.startswith("."):
        return "", text
    if not path:
        raise UsageError(f"{text!r} is missing a path in the task", f"use {task}:/path")
    return task, path


async def _copy_from_task(context: Context, task: TaskId, path: str, target: str) -> CommandExitCode:
    async with context.client.exec.open(task, ReadFiles(path=path)) as session:
        tar_output = _TarOutput()
        if target == STREAM:
            async for data in tar_output.of(session):
                await asyncio.to_thread(_write_to_stdout, data)
        else:
            try:
                async with open_archive_unpacker(*_resolve_unpack_destination(target)) as write_chunk:
                    async for data in tar_output.of(session):
                        await write_chunk(data)
            except OSError as error:
                if not tar_output.errors:
                    context.output.print_error(f"cannot unpack: {error}")
                    return CommandExitCode.FAILED
        return tar_output.report_exit_status(context, session)


async def _copy_to_task(context: Context, source: str, task: TaskId, path: str) -> CommandExitCode:
    """Copy into a task: into ``path`` if it is an existing directory, otherwise to that new name."""
    into, chunks = path, read_input_chunks()
    if source != STREAM:
        file, name = _resolve_source(source)
        if not path.endswith("/") and (await context.client.exec.run(task, ("test", "-d", path)))[0] != 0:
            into, name = str(PurePosixPath(path).parent), PurePosixPath(path).name
        chunks = stream_tar_archive(file, name)
    async with context.client.exec.open(task, WriteFiles(path=into)) as session, TaskOwner("cp") as owner:
        tar_output = _TarOutput()
        draining = owner.spawn("hear", tar_output.collect_stderr(session))
        async with aclosing(chunks):
            try:
                await session.send_all(chunks)  # If tar stops reading, its error output has the reason.
            except OSError as error:
                context.output.print_error(f"cannot read {error.filename or source}: {error.strerror or error}")
                return CommandExitCode.FAILED
        await draining
        return tar_output.report_exit_status(context, session)


def _resolve_unpack_destination(target: str) -> tuple[Path, str]:
    """Return the directory to unpack into, and the new name. An empty name keeps the original."""
    path = Path(target)
    if path.is_dir():
        return path, ""
    if not path.parent.is_dir():
        raise UsageError(f"directory {path.parent} does not exist")
    return path.parent, path.name


def _resolve_source(source: str) -> tuple[Path, str]:
    """Return a local source's resolved path and its name. A symbolic link is followed but keeps its own name."""
    path = Path(source)
    if not path.exists():
        raise UsageError(f"{source} does not exist")
    return path.resolve(), os.path.basename(os.path.abspath(source))


class _TarOutput:
    """The output of ``tar`` in the task."""

    def __init__(self) -> None:
        self.errors = bytearray()

    async def of(self, session: ExecSession) -> AsyncGenerator[bytes]:
        """Yield standard output, and collect standard error."""
        async for chunk in session.output():
            if chunk.stream is LogStream.STDERR:
                self.errors += chunk.data
            else:
                yield chunk.data

    async def collect_stderr(self, session: ExecSession) -> None:
        """Collect standard error, and discard standard output."""
        async for _ in self.of(session):
            continue

    def report_exit_status(self, context: Context, session: ExecSession) -> CommandExitCode:
        if session.exit_code == 0:
            return CommandExitCode.OK
        text = bytes(self.errors).decode(errors="replace").strip()
        context.output.print_error(text or f"tar in the task exited with code {session.exit_code}")
        return CommandExitCode.FAILED


def _write_to_stdout(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


COMMANDS = (_copy_files,)
