"""Relays exec sessions between tasks and the dispatcher, in both directions.

Each exec session runs in its own asyncio task, which is canceled when the node's session with the dispatcher closes.

Both directions have backpressure. At most ``WAITING_BYTES_MAX`` of output is buffered while the dispatcher hasn't
acknowledged the previous output message. The next input message is read only after the task has accepted the previous
one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

import msgspec

from swarmbus.agent.drivers import api
from swarmbus.agent.shell.exec_sessions import PipedSession, open_exec_session
from swarmbus.agent.shell.outbox import publish_output_with_retry
from swarmbus.agent.shell.tasks import TaskRunner
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import exec as messages
from swarmbus.kit.messages.exec import ExecInput, ExecOutput, ExecRequest, Measured, OutputChunk
from swarmbus.kit.model.ids import ExecId, TaskId
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.app_directories import CHECK_COMMAND, ReleaseCheck
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

SESSIONS_MAX = 256
"""Maximum number of concurrent exec sessions on a node. Additional sessions are rejected with an error."""
WAITING_BYTES_MAX = 256 << 10
PUBLISH_TIMEOUT_S = 30.0
STATS_INTERVAL_MIN_S = 0.5


class ExecRelay:
    def __init__(
        self, *, connection: Connection, tasks: TaskRunner, clock: Clock, node_addr: str, owner: TaskOwner
    ) -> None:
        self._connection = connection
        self._tasks = tasks
        self._clock = clock
        self._node_addr = node_addr or "127.0.0.1"
        self._owner = owner
        self._log = Log("exec")
        self._running: dict[ExecId, asyncio.Task[None]] = {}

    def handle_request(self, request: ExecRequest) -> None:
        """Open or close an exec session."""
        exec_id = request.conversation_id
        if request.closed:
            if (running := self._running.pop(exec_id, None)) is not None:
                running.cancel()
        elif exec_id not in self._running:
            rejection = (
                f"the limit is {SESSIONS_MAX} exec sessions on this node" if len(self._running) >= SESSIONS_MAX else ""
            )
            task = self._owner.spawn(f"exec {exec_id}", self._run_session_and_report_exit(request, rejection))
            self._running[exec_id] = task
            task.add_done_callback(lambda _: self._running.pop(exec_id, None))

    async def _run_session_and_report_exit(self, request: ExecRequest, rejection: str) -> None:
        log_start = self._log.debug if isinstance(request.act, messages.Measure) else self._log.info
        log_start("exec session started", conversation=request.conversation_id, task=request.task_id)
        try:
            if rejection:
                raise api.Failed(rejection)
            exit_code = await self._relay_session(request)
            last = ExecOutput(conversation_id=request.conversation_id, done=True, exit_code=exit_code)
        except (SwarmError, OSError) as error:
            last = ExecOutput(conversation_id=request.conversation_id, done=True, error=str(error))
        except Exception as error:  # noqa: BLE001 - a driver bug must end only this session, not the node
            self._log.crash("driver crashed", error, task=request.task_id)
            last = ExecOutput(conversation_id=request.conversation_id, done=True, error="the task's driver crashed")
        try:
            await self._publish_output(last)
        except SwarmError as error:
            self._log.debug(
                "failed to send exec session result", conversation=request.conversation_id, reason=str(error)
            )

    async def _relay_session(self, request: ExecRequest) -> int | None:
        if isinstance(act := request.act, messages.RunCommand) and act.argv[:-1] == CHECK_COMMAND:
            await self._check_release(request, act.argv[-1])
            return 0
        controller = await self._get_running_task_controller(request.task_id)
        if isinstance(request.act, messages.Measure):
            await self._stream_task_stats(request, controller, request.act.interval_s)
            return None
        session = await open_exec_session(controller, request.act, self._node_addr)
        try:
            if (source := request.source) is not None:
                controller = await self._get_running_task_controller(source.task_id)
                session = PipedSession(await open_exec_session(controller, source.act, self._node_addr), session)
            async with TaskOwner("conversation") as owner:
                input_task = owner.spawn("input", self._forward_input(request.conversation_id, session))
                output_task = owner.spawn("output", self._forward_output(request.conversation_id, session))
                await asyncio.wait({input_task, output_task}, return_when=asyncio.FIRST_COMPLETED)
                if not output_task.done():
                    # The input stream ended before the output. If it failed, the client is gone, so raise that error.
                    # Otherwise, keep forwarding the output.
                    input_task.result()
                await output_task
            return await session.wait()
        finally:
            await session.close()

    async def _check_release(self, request: ExecRequest, release: str) -> None:
        try:
            check = msgspec.json.decode(release, type=ReleaseCheck)
        except msgspec.DecodeError as error:
            raise api.Failed(f"the release to check is invalid: {error}") from error
        if (entry := self._tasks.entries.get(request.task_id)) is None:
            raise api.Failed(f"task {request.task_id} is not on this node")
        result = await self._tasks.files.check_release(entry, check)
        chunk = OutputChunk(data=msgspec.json.encode(result))
        await self._publish_output(ExecOutput(conversation_id=request.conversation_id, pieces=(chunk,)))

    async def _get_running_task_controller(self, task_id: TaskId) -> api.Controller:
        found = self._tasks.find(task_id)
        if found is None or not TaskState.STARTING <= found[1] <= TaskState.RUNNING:
            raise api.Failed(f"task {task_id} is not running on this node")
        return await self._tasks.controller(task_id)

    async def _forward_input(self, exec_id: ExecId, session: api.ExecSession) -> None:
        """Forward input until the stream closes."""
        taken = 0
        async with self._connection.open(messages.SERVE, messages.ServeExec(conversation_id=exec_id)) as inputs:
            async for item in inputs:
                if item.sequence > taken:
                    taken = item.sequence
                    await _apply_input(session, item)

    async def _forward_output(self, exec_id: ExecId, session: api.ExecSession) -> None:
        """Forward output until EOF.

        Output that arrives while a message is being sent is batched into the next message.
        """
        buffer = _OutputBuffer()
        async with TaskOwner("output") as owner:
            reading = owner.spawn("read", buffer.read_from_session(session))
            async for chunks in buffer.iter_batches():
                await self._publish_output(ExecOutput(conversation_id=exec_id, pieces=chunks))
            await reading

    async def _stream_task_stats(self, request: ExecRequest, controller: api.Controller, interval_s: float) -> None:
        if not isinstance(controller, api.SupportsStats):
            raise api.Failed("the driver of this task does not report statistics")
        while True:
            stats = await controller.stats()
            measured = Measured(
                at=self._clock.wall(), cpu_s=stats.cpu_s, memory_bytes=stats.memory_bytes, pids=stats.pids
            )
            await self._publish_output(ExecOutput(conversation_id=request.conversation_id, measured=measured))
            if interval_s <= 0:
                return
            await asyncio.sleep(max(interval_s, STATS_INTERVAL_MIN_S))

    async def _publish_output(self, output: ExecOutput) -> None:
        await publish_output_with_retry(self._connection, messages.PUBLISH, output, timeout_s=PUBLISH_TIMEOUT_S)


async def _apply_input(session: api.ExecSession, item: ExecInput) -> None:
    if item.size is not None:
        await session.resize(item.size.rows, item.size.columns)
    if item.data:
        await session.write(item.data)
    if item.ended:
        await session.close_input()


class _OutputBuffer:
    """A size-limited buffer for a task's output that is waiting to be sent to the dispatcher."""

    def __init__(self) -> None:
        self._chunks: list[OutputChunk] = []
        self._size = 0
        self._ended = False
        self._changed = asyncio.Condition()

    async def read_from_session(self, session: api.ExecSession) -> None:
        try:
            async with aclosing(session.output()) as output:
                async for stream, data in output:
                    async with self._changed:
                        await self._changed.wait_for(lambda: self._size < WAITING_BYTES_MAX)
                        self._chunks.append(OutputChunk(stream=stream, data=data))
                        self._size += len(data)
                        self._changed.notify_all()
        finally:
            async with self._changed:
                self._ended = True
                self._changed.notify_all()

    async def iter_batches(self) -> AsyncIterator[tuple[OutputChunk, ...]]:
        """Yield the buffered output in batches until EOF."""
        while True:
            async with self._changed:
                await self._changed.wait_for(lambda: self._chunks or self._ended)
                chunks, self._chunks, self._size = tuple(self._chunks), [], 0
                self._changed.notify_all()
            if not chunks:
                return
            yield chunks
