"""Exec and attach sessions with processes in Docker containers."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import TYPE_CHECKING

from swarmbus.agent.drivers.api import Controller, DriverError, TaskGone
from swarmbus.kit.errors import AlreadyExists, NotFound
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.kit.runtime.notifier import wait_at_most

if TYPE_CHECKING:
    from swarmbus.agent.drivers.docker.attach import DockerAttachStream
    from swarmbus.agent.drivers.docker.engine import DockerEngineClient

CHECK_INTERVAL_S = 1.0
"""How often to poll the state of an exec command, in case the engine's exit event is missed."""
START_TIMEOUT_S, START_CHECK_INTERVAL_S = 10.0, 0.05
"""How long closing a session waits for its command to start, so that it can kill the command."""


class _BaseExecSession:
    """The I/O that exec and attach sessions have in common."""

    def __init__(self, engine: DockerEngineClient, container_id: str, attached: DockerAttachStream) -> None:
        self._engine = engine
        self._container_id = container_id
        self._attached = attached

    def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        return self._attached.output()

    async def write(self, data: bytes) -> None:
        await self._attached.write(data)

    async def close_input(self) -> None:
        self._attached.close_input()

    async def close(self) -> None:
        self._attached.close()


class DockerExecSession(_BaseExecSession):
    """A session with a command that runs in a container."""

    def __init__(
        self, engine: DockerEngineClient, name: str, container_id: str, exec_id: str, attached: DockerAttachStream
    ) -> None:
        super().__init__(engine, container_id, attached)
        self._name = name
        self._exec_id = exec_id

    async def resize(self, rows: int, columns: int) -> None:
        with contextlib.suppress(DriverError, NotFound, AlreadyExists):
            await self._engine.resize_exec(self._exec_id, rows, columns)

    async def wait(self) -> int | None:
        """Return the exit code, or None if the engine discarded it along with the container."""
        with self._engine.subscribe_to_container(self._name) as changed:
            while True:
                changed.clear()
                try:
                    state = await self._engine.inspect_exec(self._exec_id)
                except NotFound:
                    return None
                if not state.running and state.exit_code is not None:
                    return state.exit_code
                await wait_at_most(CHECK_INTERVAL_S, changed)

    async def close(self) -> None:
        """Disconnect, and kill the command if it is still running.

        The engine has no API to kill an exec command, so this method sends the signal directly to the local process.
        """
        await super().close()
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                # The engine accepts the stream before it starts the process, so there may be no PID yet.
                state = await self._engine.inspect_exec(self._exec_id)
                while not state.pid and state.exit_code is None:
                    await asyncio.sleep(START_CHECK_INTERVAL_S)
                    state = await self._engine.inspect_exec(self._exec_id)
        except DriverError, NotFound, AlreadyExists, TimeoutError:
            return
        if state.running and state.pid and self._is_in_container(state.pid):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(state.pid, signal.SIGKILL)

    def _is_in_container(self, pid: int) -> bool:
        """Verify that the PID belongs to the container, because the engine may run in another PID namespace."""
        return self._container_id in read_text_or_empty(Path(f"/proc/{pid}/cgroup"))


class DockerAttachSession(_BaseExecSession):
    """A session with a container's main process."""

    def __init__(
        self, engine: DockerEngineClient, task: Controller, container_id: str, attached: DockerAttachStream
    ) -> None:
        super().__init__(engine, container_id, attached)
        self._task = task

    async def resize(self, rows: int, columns: int) -> None:
        with contextlib.suppress(DriverError, NotFound, AlreadyExists):
            await self._engine.resize(self._container_id, rows, columns)

    async def wait(self) -> int | None:
        try:
            return (await self._task.wait()).status
        except TaskGone:
            return None
