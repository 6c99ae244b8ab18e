"""Encodes log lines as Docker streams them: in frames prefixed with the stream number and length, or as raw lines."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from urllib.parse import quote_plus

from swarmbus.kit.messages.logs import LogLine
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.text import parse_assignments
from swarmbus.web.core.times import format_rfc3339

_NUMBER = {LogStream.STDOUT: 1, LogStream.STDERR: 2}
MULTIPLEXED = "application/vnd.docker.multiplexed-stream"
RAW = "application/vnd.docker.raw-stream"
_SYSTEM_ERROR = 3
"""The stream number for the daemon's own errors. The docker client prints a message on this stream and exits."""
_SWARM = "com.docker.swarm"


def encode_log_line(line: LogLine, *, timestamps: bool, details: Mapping[str, str] | None, tty: bool) -> bytes:
    """Encode a log line. If ``details`` isn't None, prefix the line with them and with its node, service, and task IDs."""
    text = line.data if line.unfinished else line.data + (b"\r\n" if tty else b"\n")
    if details is not None:
        ids = {"node": line.node_id, "service": line.service_id, "task": line.task_id}
        facts = {**details, **{f"{_SWARM}.{noun}.id": value for noun, value in ids.items()}}
        prefix = ",".join(f"{quote_plus(name)}={quote_plus(facts[name])}" for name in sorted(facts))
        text = prefix.encode() + b" " + text
    if timestamps:
        text = format_rfc3339(line.timestamp).encode() + b" " + text
    return text if tty else _encode_frame(_NUMBER[line.stream], text)


def encode_stream_error(cause: str, *, tty: bool) -> bytes:
    """Encode the final error message of an incomplete log stream."""
    text = f"Error grabbing logs: {cause}\n".encode()
    return text if tty else _encode_frame(_SYSTEM_ERROR, text)


def _encode_frame(stream: int, text: bytes) -> bytes:
    return struct.pack(">BxxxL", stream, len(text)) + text


def get_log_details(task: TaskSpec) -> dict[str, str]:
    """Return the details that the log driver options ``labels=a,b`` and ``env=C`` add to each line."""
    options, container = task.log_driver.options, task.container
    known = parse_assignments(container.env), container.labels
    return {
        name: values[name]
        for option, values in zip(("env", "labels"), known, strict=True)
        for name in options.get(option, "").split(",")
        if name in values
    }
