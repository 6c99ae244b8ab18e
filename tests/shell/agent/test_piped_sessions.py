"""Tests the pipe between the commands of two tasks."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.agent.drivers.api import Command, Failed
from swarmbus.agent.drivers.process.exec import exec_before_task_start
from swarmbus.agent.shell.exec_sessions import PipedSession
from swarmbus.agent.taskd.records import TaskSpec
from tests.support.running import run_async


async def pipe(directory: Path, *scripts: str) -> tuple[int | None, bytes]:
    spec = TaskSpec("task", ("true",), directory=str(directory))
    commands = (Command(argv=("sh", "-c", script), input=True) for script in scripts)
    session = PipedSession(*[await exec_before_task_start(spec, command) for command in commands])
    try:
        await session.write(b"3000000\n")
        await session.close_input()
        output = b"".join([data async for _, data in session.output()])
        return await session.wait(), output
    finally:
        await session.close()


def test_pipe_passes_only_standard_output(tmp_path: Path) -> None:
    assert run_async(pipe(tmp_path, "read size; echo noise >&2; head -c $size /dev/zero", "wc -c")) == (0, b"3000000\n")


def test_pipe_reports_target_that_stops_reading(tmp_path: Path) -> None:
    assert run_async(pipe(tmp_path, "yes", "echo full; exit 3")) == (3, b"full\n")


def test_pipe_fails_when_source_fails(tmp_path: Path) -> None:
    with pytest.raises(Failed, match="exited with code 137"):
        run_async(pipe(tmp_path, "echo half; kill -9 $$", "cat"))
