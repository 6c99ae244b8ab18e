"""Serves the streams of exec sessions, which carry a user's input to a task and the task's output back.

The logic is in ``core/sessions``.

The streams apply backpressure. Input is buffered here until the agent reads it, and output until the user reads it.
When a buffer is full, the reply to the sender is delayed. After a few seconds, the sender gets an error that requests a
retry.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from swarmbus.dispatcher.core.brokers.exec import ExecBroker, User, describe_exec_action, is_audited_action
from swarmbus.dispatcher.core.permissions.check import authorize_exec_session
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.dispatcher.shell.agents import AgentStreams
from swarmbus.dispatcher.shell.linearizable_reads import ReadBarrier
from swarmbus.dispatcher.shell.requests import describe_caller
from swarmbus.dispatcher.shell.stream_signals import StreamSignal, StreamSignalGroup, wait_for_buffer_space
from swarmbus.kit.bus.api import Caller, Context
from swarmbus.kit.errors import Conflict
from swarmbus.kit.messages.exec import ExecInput, ExecOutput, Measure, OpenExec, RunCommand, ServeExec
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import ExecId, NodeId, ServiceId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.security.shared_pool import SharedPool
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.kit.store.client import StoreClient

WAITING_MAX = 4
"""The number of chunks to buffer in each direction. Each chunk is at most about 256 KiB."""
ATTEMPTS_MAX = 20
"""The maximum number of attempts to record an exec session in the event log, if the task changes concurrently."""
NODE_POOL_SIZE = 192
"""The part of a node's 256 sessions, including statistics streams, that viewers and operators share."""
INPUT_POOL_SIZE = 256
"""Their part of the cluster's other sessions. Each takes a stream from the connection that serves all nodes."""
NODE_GONE = "the task's node lost its session"


class _ExecBuffer[ItemT: (ExecInput, ExecOutput)]:
    """A buffer of items for one reader."""

    def __init__(self) -> None:
        self.wake_up: StreamSignal | None = None
        self._items: deque[ItemT] = deque()
        self._has_space = asyncio.Event()
        self._has_space.set()

    async def wait_for_space(self, context: Context) -> None:
        await wait_for_buffer_space(self._has_space, context, retry_ms=50)

    def put(self, item: ItemT) -> None:
        self._items.append(item)
        if len(self._items) >= WAITING_MAX:
            self._has_space.clear()
        if self.wake_up is not None:
            self.wake_up.notify()

    def pop(self) -> ItemT | None:
        if not self._items:
            return None
        item = self._items.popleft()
        self._has_space.set()
        return item

    def open(self) -> None:
        """Unblock all senders, because the reader is gone."""
        self._has_space.set()


class _ExecSessionBuffers:
    """The input and output buffers of one exec session."""

    def __init__(self) -> None:
        self.inputs: _ExecBuffer[ExecInput] = _ExecBuffer()
        self.outputs: _ExecBuffer[ExecOutput] = _ExecBuffer()


class ExecStreams:
    def __init__(
        self,
        state: StoreState,
        ids: IdSource,
        store: StoreClient,
        reads: ReadBarrier,
        agents: AgentStreams,
        count_command: Callable[[ServiceId, int], None],
    ) -> None:
        """``count_command`` is called with 1 when a command starts in a service's task, and with -1 when it exits."""
        self._count_command = count_command
        self._state = state
        self._ids = ids
        self._store = store
        self._reads = reads
        self._agents = agents
        self.wake_ups = StreamSignalGroup()
        self._rules = ExecBroker()
        self._input_pool = SharedPool("exec sessions", INPUT_POOL_SIZE)
        self._node_pools: defaultdict[NodeId | None, SharedPool] = defaultdict(
            lambda: SharedPool("exec sessions and statistics streams on the task's node", NODE_POOL_SIZE)
        )
        self._pipes: dict[ExecId, _ExecSessionBuffers] = {}

    # -- users

    async def open(self, context: Context, request: OpenExec) -> AsyncGenerator[ExecOutput]:
        """Open an exec session for a user, and yield its output until it closes."""
        rules = self._rules
        await self._reads.fresh()
        user = find_user(self._state, context.caller.addr)
        request = authorize_exec_session(self._state, context.caller.addr, request)
        if (wanted := self._state.tasks.get(request.task_id)) is not None and wanted.node_id is not None:
            await self._agents.wait_for_session(wanted.node_id)
        task = rules.check(self._state, self._agents.get_connected_nodes(), request)
        owner, has_input = None if user is None else user.name, not isinstance(request.act, Measure)
        with self._node_pools[task.node_id].hold(owner), self._input_pool.hold(owner if has_input else None):
            async with aclosing(self._run_session(context, request, task)) as outputs:
                async for output in outputs:
                    yield output

    async def _run_session(self, context: Context, request: OpenExec, task: Task) -> AsyncGenerator[ExecOutput]:
        rules = self._rules
        if is_audited_action(request.act):
            caller = describe_caller(context.caller)
            if (source := request.source) is not None:
                await self._record_audit_event(
                    self._state.tasks[source.task_id], caller, describe_exec_action(source.act)
                )
            await self._record_audit_event(task, caller, describe_exec_action(request.act))
            task = rules.check(self._state, self._agents.get_connected_nodes(), request)
        exec_id = ExecId(self._ids.new("conversation"))
        pipes = self._pipes[exec_id] = _ExecSessionBuffers()
        pipes.outputs.wake_up = wake_up = self.wake_ups.add()
        if isinstance(request.act, RunCommand):
            self._count_command(task.service_id, 1)
        try:
            exec_request = rules.start(exec_id, task, request.act, _get_caller_identity(context.caller), request.source)
            assert task.node_id is not None, "a running task has a node"
            self._agents.send_request(task.node_id, exec_request)
            yield ExecOutput(conversation_id=exec_id)
            while True:
                output = pipes.outputs.pop()
                if output is None:
                    await wake_up.wait()
                    continue
                yield output
                if output.done:
                    return
        finally:
            self.wake_ups.remove(wake_up)
            del self._pipes[exec_id]
            if isinstance(request.act, RunCommand):
                self._count_command(task.service_id, -1)
            pipes.inputs.open()
            pipes.outputs.open()
            if pipes.inputs.wake_up is not None:
                pipes.inputs.wake_up.notify()
            closing = rules.end(exec_id)
            if closing is not None:
                self._agents.send_request(*closing)

    async def receive_user_input(self, context: Context, item: ExecInput) -> Empty:
        """Accept a user's input. Duplicates are ignored."""
        user = _get_caller_identity(context.caller)
        if not self._rules.is_new_input(user, item):
            return Empty()
        pipes = self._pipes[item.conversation_id]
        await pipes.inputs.wait_for_space(context)
        if self._rules.is_new_input(user, item):
            self._rules.apply_input(item)
            pipes.inputs.put(item)
        return Empty()

    # -- agents

    async def serve(self, context: Context, request: ServeExec) -> AsyncGenerator[ExecInput]:
        """Yield a user's input to the agent until the exec session closes."""
        self._rules.serve(NodeId(context.caller.node_id), request.conversation_id)
        pipes = self._pipes[request.conversation_id]
        pipes.inputs.wake_up = wake_up = self.wake_ups.add()
        try:
            while self._pipes.get(request.conversation_id) is pipes:
                item = pipes.inputs.pop()
                if item is None:
                    await wake_up.wait()
                else:
                    yield item
        finally:
            self.wake_ups.remove(wake_up)

    async def receive_agent_output(self, context: Context, output: ExecOutput) -> Empty:
        """Accept an agent's output. Waiting here slows the agent down to the reader's pace."""
        node = NodeId(context.caller.node_id)
        self._rules.serve(node, output.conversation_id)
        pipes = self._pipes[output.conversation_id]
        if not output.done:
            await pipes.outputs.wait_for_space(context)
        self._rules.apply_output(node, output)
        pipes.outputs.put(output)
        return Empty()

    def on_node_disconnected(self, node: NodeId) -> None:
        for exec_id in self._rules.close_node_sessions(node):
            self._pipes[exec_id].outputs.put(ExecOutput(conversation_id=exec_id, done=True, error=NODE_GONE))

    # -- internals

    async def _record_audit_event(self, task: Task, actor: str, cause: str) -> None:
        """Record the user's access to a task in the event log, before the access happens."""
        for _ in range(ATTEMPTS_MAX):
            known = self._state.tasks.get(task.id)
            if known is None:
                return
            result = await self._store.propose(
                (build_update_op(known, base=known.meta.version),), raise_conflict=False, actor=actor, cause=cause
            )
            await self._reads.reached(result.version)
            if result.conflict is None:
                return
        raise Conflict(f"cannot open the exec session because task {task.id} keeps changing: try again")


def _get_caller_identity(caller: Caller) -> User:
    return (caller.node_id, caller.role, caller.addr, caller.public_key)
