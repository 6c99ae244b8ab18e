"""Brokers exec sessions between users and the nodes that run their tasks. There is one broker per leadership term.

An exec session belongs to the user who opened it and to the task's node. No other caller can send or receive data in
it.

Invariant: an exec session closes as soon as its user disconnects, the node's agent session closes, or its final output
is sent.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection

from msgspec import Struct

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted
from swarmbus.kit.messages import exec as messages
from swarmbus.kit.messages.exec import Act, ExecInput, ExecOutput, ExecRequest, ExecSource, OpenExec, RunCommand
from swarmbus.kit.model.ids import ExecId, NodeId, TaskId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.previous_release.nodes import is_outdated
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.app_directories import CHECK_COMMAND
from swarmbus.kit.model.text import truncate
from swarmbus.kit.state.view import StoreView

EXEC_SESSIONS_MAX = 1024
"""The maximum number of concurrent exec sessions. Further sessions are rejected."""
CAUSE_LENGTH_MAX = 200

User = tuple[str, str, str, bytes]
"""The identity of a user for the duration of an exec session."""


class _ExecSession(Struct):
    node: NodeId
    task: TaskId
    act: Act
    user: User
    last_sequence: int = 0
    """The sequence number of the last accepted input."""
    is_done: bool = False
    """Whether the final output has been sent."""


class ExecBroker:
    def __init__(self) -> None:
        self._sessions: dict[ExecId, _ExecSession] = {}

    def check(self, view: StoreView, connected: Collection[NodeId], request: OpenExec) -> Task:
        """Return the task if an exec session can be opened in it now. Otherwise, raise NotFound or another error."""
        _validate_exec_action(request.act)
        task = view.tasks.get(request.task_id)
        if task is None:
            raise NotFound(f"there is no task {request.task_id!r}")
        state = task.status.state
        is_check = isinstance(request.act, RunCommand) and request.act.argv[:-1] == CHECK_COMMAND
        if task.node_id is None or not (is_check or TaskState.STARTING <= state <= TaskState.RUNNING):
            raise FailedPrecondition(f"task {task.id} is not running: its state is {state.name.lower()}")
        if task.node_id not in connected:
            raise FailedPrecondition(f"node {task.node_id} of task {task.id} is not connected")
        if len(self._sessions) >= EXEC_SESSIONS_MAX:
            raise ResourceExhausted(f"too many exec sessions: the limit is {EXEC_SESSIONS_MAX}")
        if (source := request.source) is not None:
            if not all(isinstance(act, RunCommand) and act.input for act in (source.act, request.act)):
                raise InvalidArgument.at("source", "must connect two commands that have input")
            if self.check(view, connected, source.request).node_id != task.node_id:
                raise InvalidArgument.at("source.task_id", f"must be on the node of task {task.id}", source.task_id)
            if is_outdated(view.nodes[task.node_id]):
                raise FailedPrecondition(f"cannot connect commands on node {task.node_id}, which runs version 0.5.0")
        return task

    def start(self, exec_id: ExecId, task: Task, act: Act, user: User, source: ExecSource | None = None) -> ExecRequest:
        """Start an exec session in a task that ``check`` returned, and return the request for its node."""
        assert task.node_id is not None, "check() verified that the task has a node"
        self._sessions[exec_id] = _ExecSession(node=task.node_id, task=task.id, act=act, user=user)
        return ExecRequest(conversation_id=exec_id, task_id=task.id, act=act, source=source)

    def end(self, exec_id: ExecId) -> tuple[NodeId, ExecRequest] | None:
        """Close an exec session after its user disconnected or read all output.

        If the node hasn't finished the session yet, return the node and the request that closes the session there.
        """
        ended = self._sessions.pop(exec_id, None)
        if ended is None or ended.is_done:
            return None
        request = ExecRequest(conversation_id=exec_id, task_id=ended.task, act=ended.act, closed=True)
        return ended.node, request

    def close_node_sessions(self, node: NodeId) -> list[ExecId]:
        """Close and return the exec sessions on a node whose agent session has closed."""
        lost = [each for each, session in self._sessions.items() if session.node == node and not session.is_done]
        for each in lost:
            self._sessions[each].is_done = True
        return lost

    def apply_output(self, node: NodeId, output: ExecOutput) -> None:
        """Process a node's output. Raises NotFound if the session belongs to another node or is closed."""
        session = self._session_for_node(node, output.conversation_id)
        session.is_done = output.done

    def serve(self, node: NodeId, exec_id: ExecId) -> None:
        """Validate a node's request for a session's input. Raises NotFound."""
        self._session_for_node(node, exec_id)

    def is_new_input(self, user: User, item: ExecInput) -> bool:
        """Return whether an input is new. Raises NotFound, or InvalidArgument if an earlier input is missing."""
        session = self._sessions.get(item.conversation_id)
        if session is None or session.user != user or session.is_done:
            raise _not_found_error(item.conversation_id)
        if len(item.data) > messages.CHUNK_BYTES_MAX:
            raise InvalidArgument.at("data", f"is longer than {messages.CHUNK_BYTES_MAX} bytes", str(len(item.data)))
        if item.sequence > session.last_sequence + 1:
            raise InvalidArgument.at("sequence", f"must be at most {session.last_sequence + 1}", str(item.sequence))
        return item.sequence == session.last_sequence + 1

    def apply_input(self, item: ExecInput) -> None:
        session = self._sessions.get(item.conversation_id)
        if session is not None:
            session.last_sequence = item.sequence

    def __len__(self) -> int:
        return len(self._sessions)

    def _session_for_node(self, node: NodeId, exec_id: ExecId) -> _ExecSession:
        session = self._sessions.get(exec_id)
        if session is None or session.node != node or session.is_done:
            raise _not_found_error(exec_id)
        return session


def describe_exec_action(act: Act) -> str:
    """Describe a user's action in a task, for the event log. The environment and input are private and omitted."""
    match act:
        case messages.RunCommand():
            text = f"runs {shlex.join(act.argv)}"
            text += f" as {act.user}" if act.user else ""
            text += " in a terminal" if act.terminal else ""
        case messages.Attach():
            text = "attaches" + (" with input" if act.input else "")
        case messages.ReadFiles():
            text = f"copies files from {act.path}"
        case messages.WriteFiles():
            text = f"copies files to {act.path}"
        case messages.ForwardPort():
            text = f"connects to port {act.port}" if act.port else "connects to the first port"
        case messages.Measure():
            text = "measures"
    text = f"exec: {text}"
    return truncate(text, CAUSE_LENGTH_MAX)


def is_audited_action(act: Act) -> bool:
    """Return whether an action is recorded in the event log. Everything except reading usage statistics is."""
    return not isinstance(act, messages.Measure)


def _validate_exec_action(act: Act) -> None:
    match act:
        case messages.RunCommand() if not act.argv:
            raise InvalidArgument.at("act.argv", "is missing")
        case messages.ReadFiles() | messages.WriteFiles() if not act.path:
            raise InvalidArgument.at("act.path", "is missing")
        case _:
            return


def _not_found_error(exec_id: ExecId) -> NotFound:
    return NotFound(f"there is no exec session {exec_id!r}")
