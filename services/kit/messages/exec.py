"""Exec sessions: running a command in a task, copying files, reading resource usage, and forwarding ports.

The user calls ``OPEN`` on the leader's dispatcher, and the stream's first item has the exec session's ID. The
dispatcher sends an ``ExecRequest`` to the agent on the task's node, over that agent's session stream. The agent opens
``SERVE`` to receive the user's input. It sends output with ``PUBLISH``, which the dispatcher forwards as items of
``OPEN``. The user sends input with ``INPUT``.

``INPUT`` and ``PUBLISH`` return when the data has been accepted. Each side has only one call outstanding, which
provides backpressure.

An exec session closes in any of these cases:

- An ``ExecOutput`` has ``done`` set.
- The user's stream closes. The dispatcher then resends the ``ExecRequest`` with ``closed`` set.
- The agent's session with the dispatcher closes.

The dispatcher responds with ``NotFound`` to ``SERVE``, ``PUBLISH``, and ``INPUT`` for an exec session that is unknown
or belongs to another caller. It records an event with the user, the task, and the operation.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.messages.method import MANAGERS, NODES, Call, Empty, Owner, declare_leader_call, declare_leader_stream
from swarmbus.kit.model.ids import ExecId, TaskId
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.value import FrozenStruct, Value
from swarmbus.kit.model.workloads.stack_image_store import STORE_COMMAND

CHUNK_BYTES_MAX = 64 << 10
"""The maximum size of one chunk of input or output."""


class RunCommand(Value, tag="command"):
    """Run a command inside the task."""

    argv: tuple[str, ...]
    env: tuple[str, ...] = ()
    """``NAME=value`` entries, which override the task's environment."""
    dir: str = ""
    user: str = ""
    terminal: bool = False
    input: bool = False
    """Whether the user sends input. Otherwise, the command's standard input is empty."""


class Attach(Value, tag="attach"):
    """Attach to the task's main process. If the driver can't attach, the output is followed and input is rejected."""

    input: bool = False


class ReadFiles(Value, tag="read-files"):
    """Send a file or directory of the task as a tar archive."""

    path: str


class WriteFiles(Value, tag="write-files"):
    """Extract a tar archive, which is sent as input, into a directory of the task."""

    path: str


class ForwardPort(Value, tag="forward-port"):
    """Forward one TCP connection to a port of the task."""

    port: str
    """The port's name or target number. Empty selects the first port."""


class Measure(Value, tag="measure"):
    """Report the task's resource usage."""

    interval_s: float = 0.0
    """The reporting interval, or 0 to report once."""


Act = RunCommand | Attach | ReadFiles | WriteFiles | ForwardPort | Measure


class ExecSource(Value):
    """A command on the session's node that receives the user's input, and whose output becomes the session's input."""

    task_id: TaskId
    act: Act

    @classmethod
    def of(cls, request: OpenExec) -> ExecSource:
        return cls(task_id=request.task_id, act=request.act)

    @property
    def request(self) -> OpenExec:
        """The request that would run the command on its own, and so needs the same permission."""
        return OpenExec(task_id=self.task_id, act=self.act)


class OpenExec(Value):
    """A user's request to open an exec session in a task."""

    task_id: TaskId
    act: Act
    source: ExecSource | None = None


class ExecRequest(Value):
    """The dispatcher's request that an agent serve an exec session."""

    conversation_id: ExecId
    task_id: TaskId
    act: Act
    closed: bool = False
    """Whether the user has disconnected, so that the agent must close the exec session."""
    source: ExecSource | None = None


class TerminalSize(Value):
    """The size of the user's terminal."""

    rows: int
    columns: int


class ExecInput(Value):
    """Input for one exec session, sent from the user through the dispatcher to the agent."""

    conversation_id: ExecId
    sequence: int
    """The input's sequence number, starting at 1. Input that was already accepted is dropped if it is sent again."""
    data: bytes = b""
    ended: bool = False
    """Whether this is the end of the input."""
    size: TerminalSize | None = None


class ServeExec(Value):
    """An agent accepts an exec session and requests its input."""

    conversation_id: ExecId


class OutputChunk(Value):
    """A chunk of output."""

    stream: LogStream = LogStream.STDOUT
    data: bytes


class Measured(Value):
    """A task's resource usage."""

    at: float
    """The time of the sample, in seconds since the epoch, by the node's clock."""
    cpu_s: float = 0.0
    """The CPU time used since the task started, in seconds."""
    memory_bytes: int = 0
    pids: int = 0


class ExecOutput(Value):
    """Output from one exec session."""

    conversation_id: ExecId
    pieces: tuple[OutputChunk, ...] = ()
    measured: Measured | None = None
    done: bool = False
    """Whether this is the last output."""
    exit_code: int | None = None
    """The command's exit code, as a shell reports it. Set only with ``done``.

    None if there was no command or the code is unknown.
    """
    error: str = ""
    """The reason that the exec session failed or was interrupted. Set only with ``done``."""


OPEN = declare_leader_stream("exec.open", OpenExec, ExecOutput, MANAGERS)
INPUT = declare_leader_call("exec.input", ExecInput, Empty, Owner.DISPATCHER, MANAGERS)
SERVE = declare_leader_stream("exec.serve", ServeExec, ExecInput, NODES)
PUBLISH = Call(name="exec.publish", request=ExecOutput, reply=Empty, owner=Owner.DISPATCHER, roles=NODES, leader=True)


class TaskCall[Request, Event](FrozenStruct):
    """Declares a program in a task that exchanges typed messages with its caller (``operations/task_calls.py``).

    Each message is a line of JSON. Both sides ignore unknown fields, because their versions can differ.
    """

    command: tuple[str, ...]
    event: object = bytes
    """The type of the program's messages. ``bytes`` selects its plain output."""
    has_input: bool = False
    is_binary: bool = False
    """Whether each side sends only one message, as msgpack."""
    event_bytes_max: int = 16 << 20

    def with_arguments(self, *arguments: str) -> TaskCall[Request, Event]:
        return replace(self, command=(*self.command, *arguments))


def is_store_command(act: Act) -> bool:
    """Return whether an exec request is meant for the stack image store."""
    return isinstance(act, RunCommand) and act.argv[: len(STORE_COMMAND)] == STORE_COMMAND
