"""Messages for streaming task logs: a user subscribes on the dispatcher, which requests the logs from the agents."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.method import MANAGERS, NODES, Call, Empty, Owner, declare_leader_stream
from swarmbus.kit.model.ids import NodeId, ServiceId, SubscriptionId, TaskId
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.value import Value

Moment = Annotated[float, Meta(ge=0.0, lt=253_402_300_800.0)]
"""Seconds since the epoch, up to the year 9999, so that every reader can format the value as a date."""
PATTERN_LENGTH_MAX = 1024
REFS_MAX = 1000
LINE_BYTES_MAX = 32 << 20
"""Readers reassemble a line from its fragments up to this size. A longer line is split."""
ACCESS_LOG = "access.log"
"""The file in a node's state directory that gateways log requests to."""
RECORDING_S = 3600.0
"""How long gateways keep logging a service's requests after their last reader has left."""
REQUESTS_MAX = 1500
"""The number of a service's earlier requests that one node sends."""


class LogSelector(Value):
    """Selects the logs of all listed services, tasks, and nodes."""

    service_ids: tuple[ServiceId, ...] = ()
    task_ids: tuple[TaskId, ...] = ()
    node_ids: tuple[NodeId, ...] = ()
    include_removed: bool = False
    """Whether to include the removed tasks of these services and nodes, and of earlier services with the same names."""
    removed_refs: Annotated[tuple[Annotated[str, Meta(max_length=256)], ...], Meta(max_length=REFS_MAX)] = ()
    """Names or full IDs of removed services, and full IDs of removed tasks. Requires ``include_removed``."""
    stacks: tuple[str, ...] = ()
    """If not empty, removed services are included only if they were in a stack that matches one of these patterns.

    The gateway sets this for a user who is limited to stacks.
    """


class LogOptions(Value):
    """Selects the part of the logs to send."""

    streams: tuple[LogStream, ...] = ()
    """Empty means both stdout and stderr."""
    follow: bool = False
    tail: int = -1
    """The number of most recent lines per task. -1 means all."""
    since: float = 0.0
    """The start time, in seconds since the epoch. 0 means from the start of the log."""
    before_stop: bool = False
    """Whether ``tail`` counts back from the time when a task was requested to stop, instead of from the end of its log.

    This applies only if the task has lines from before that request.
    """
    grep: Annotated[str, Meta(max_length=PATTERN_LENGTH_MAX)] = ""
    """A regular expression that lines must match. The agent applies it, so drivers ignore it."""
    grep_tail: int = -1
    """The number of most recent matching lines per task. -1 means all.

    This is separate from ``tail`` because the driver applies ``tail`` before the agent applies ``grep``.
    """
    requests: bool = False
    """Whether to send the HTTP requests that gateways received for the selected services, instead of task output."""


class LogLine(Value):
    """One line, without its newline."""

    task_id: TaskId
    node_id: NodeId
    service_id: ServiceId
    slot: int = 0
    timestamp: Moment
    stream: LogStream
    data: bytes
    unfinished: bool = False
    """Whether the line continues in the next entry for this task and stream."""
    service_name: str = ""
    stack: str = ""
    """The stack that the service was in. Set only for the lines of removed tasks."""


class RemovedLogSearch(Value):
    """Selects tasks that the cluster has removed or is removing, among those whose logs a node still has."""

    service_ids: tuple[ServiceId, ...] = ()
    """Existing services whose logs the user may read."""
    refs: tuple[str, ...] = ()
    """Service names, service IDs, and task IDs."""
    everything: bool = False
    stacks: tuple[str, ...] = ()
    """If not empty, ``refs`` and ``everything`` select only tasks of the stacks that match these patterns."""
    except_tasks: tuple[TaskId, ...] = ()
    """Tasks whose logs are requested separately."""
    omits_private: bool = False
    """Whether ``refs`` and ``everything`` omit the tasks of data stores, whose logs can quote data."""


class LogRequest(Value):
    """The dispatcher's request that an agent send logs."""

    subscription_id: SubscriptionId
    task_ids: tuple[TaskId, ...] = ()
    options: LogOptions = LogOptions()
    closed: bool = False
    search: RemovedLogSearch | None = None


class PublishLogs(Value):
    """A batch of lines for one subscription. The agent waits for the reply, which provides backpressure."""

    subscription_id: SubscriptionId
    lines: tuple[LogLine, ...] = ()
    done: bool = False
    """Whether this node has sent all of its lines. Never set with ``follow``."""
    error: str = ""
    found_refs: tuple[str, ...] = ()
    """The references in the search that selected a log. Sent with ``done``."""
    is_pattern_slow: bool = False
    """Whether the node stopped reading because ``grep`` exceeded its CPU time limit."""


class SubscribeLogs(Value):
    """A user's request for logs."""

    selector: LogSelector
    options: LogOptions = LogOptions()


class LogBatch(Value):
    """Log lines for the user.

    ``missing`` lists the nodes that couldn't send their logs. Each node is listed once, either when its failure is
    detected or at the end of the stream.
    """

    lines: tuple[LogLine, ...] = ()
    missing: tuple[str, ...] = ()
    unsearched: tuple[str, ...] = ()
    """Unavailable nodes that have none of the selected tasks, but may have the logs of removed ones."""
    found_refs: tuple[str, ...] = ()
    """The selector's ``removed_refs`` for which a node has a log, even if none of its lines were selected."""
    recording: Literal["", "started", "continued"] = ""
    """In the first batch of a request log, whether gateways were already recording."""


def format_request_source(service: ServiceId, node: NodeId) -> TaskId:
    """Return the placeholder task ID of the requests that one node received for a service."""
    return TaskId(f"{service}@{node}")


def parse_request_source(source: TaskId) -> ServiceId:
    return ServiceId(source.partition("@")[0])


def build_slow_pattern_error() -> InvalidArgument:
    return InvalidArgument.at(
        "grep",
        "took too much CPU time, so the search was stopped",
        hint="simplify the pattern: avoid a leading .* and nested repetition such as (a+)+",
    )


PUBLISH = Call(name="logs.publish", request=PublishLogs, reply=Empty, owner=Owner.DISPATCHER, roles=NODES, leader=True)
SUBSCRIBE = declare_leader_stream("logs.subscribe", SubscribeLogs, LogBatch, MANAGERS)
