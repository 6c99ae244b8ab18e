"""Messages for streaming task logs: a user subscribes on the dispatcher, which requests the logs from the agents."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from swarmbus.kit.messages.method import MANAGERS, NODES, Call, Empty, Owner, declare_leader_stream
from swarmbus.kit.model.ids import NodeId, ServiceId, SubscriptionId, TaskId
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.value import Value

Moment = Annotated[float, Meta(ge=0.0, lt=253_402_300_800.0)]
"""Seconds since the epoch, up to the year 9999, so that every reader can format the value as a date."""


class LogSelector(Value, frozen=True, kw_only=True):
    """Selects the logs of all listed services, tasks, and nodes."""

    service_ids: tuple[ServiceId, ...] = ()
    task_ids: tuple[TaskId, ...] = ()
    node_ids: tuple[NodeId, ...] = ()


class LogOptions(Value, frozen=True, kw_only=True):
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


class LogLine(Value, frozen=True, kw_only=True):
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


class LogRequest(Value, frozen=True, kw_only=True):
    """The dispatcher's request that an agent send logs."""

    subscription_id: SubscriptionId
    task_ids: tuple[TaskId, ...] = ()
    options: LogOptions = LogOptions()
    closed: bool = False


class PublishLogs(Value, frozen=True, kw_only=True):
    """A batch of lines for one subscription. The agent waits for the reply, which provides backpressure."""

    subscription_id: SubscriptionId
    lines: tuple[LogLine, ...] = ()
    done: bool = False
    """Whether this node has sent all of its lines. Never set with ``follow``."""
    error: str = ""


class SubscribeLogs(Value, frozen=True, kw_only=True):
    """A user's request for logs."""

    selector: LogSelector
    options: LogOptions = LogOptions()


class LogBatch(Value, frozen=True, kw_only=True):
    """Log lines for the user.

    ``missing`` lists the nodes that couldn't send their logs. Each node is listed once, either when its failure is
    detected or at the end of the stream.
    """

    lines: tuple[LogLine, ...] = ()
    missing: tuple[str, ...] = ()


PUBLISH = Call(name="logs.publish", request=PublishLogs, reply=Empty, owner=Owner.DISPATCHER, roles=NODES, leader=True)
SUBSCRIBE = declare_leader_stream("logs.subscribe", SubscribeLogs, LogBatch, MANAGERS)
