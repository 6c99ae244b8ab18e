"""Defines a service's lease and record, and the protocol of the socket through which its tasks use them.

The tasks of a service that opts in share three things:

- The *lease*, which at most one task holds. The store has its holder, and the leader's memory has its renewals.
- The *record*, a small text in the store that changes only by compare-and-swap. Cluster backups omit it.
- One *note* for each task, in the leader's memory only.

A task sends one ``LeaseRequest`` per line of JSON to ``$SWARMBUS_TASK_SOCKET``, and gets one ``LeaseReply`` per line.

Invariants:

- A task holds the lease until ``duration_s`` after it *sent* its last successful acquisition or renewal, unless it
  releases the lease or exits. No other task can acquire the lease before then.
- Expiry writes nothing. The holder keeps its routes, and can still renew, until another task acquires the lease.
- A task that is being stopped can't acquire the lease. It can do everything else, so that it can hand over.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import ServiceSpec, TaskSpec
from swarmbus.kit.model.syntax.value_parsing import parse_duration_s
from swarmbus.kit.model.value import Value

LEASE_LABEL: Final = "swarmbus.lease"
"""The container label with the lease's duration, such as ``10s``. It gives each task the socket."""
LEASE_SCOPE_LABEL: Final = "swarmbus.lease-scope"
"""An optional container label. A new value empties the record, and locks out the tasks that have another value."""
ROUTE_TO_LABEL: Final = "swarmbus.route-to"
"""A service label. With ``LEASE_HOLDER``, the service's name, virtual IP, and ports lead only to the lease holder.

The exceptions are the names of slots, and ports with ``IngressConfig.slot``.
"""
LEASE_HOLDER: Final = "lease-holder"
TASK_SOCKET_VARIABLE: Final = "SWARMBUS_TASK_SOCKET"
RECORD_BYTES_MAX: Final = 64 << 10
NOTE_BYTES_MAX: Final = 4 << 10
DURATION_S_MIN: Final = 2.0
DURATION_S_MAX: Final = 300.0
SCOPE_LENGTH_MAX: Final = 128
TIMEOUT_S_MAX: Final = 60.0
REQUEST_BYTES_MAX: Final = 512 << 10
"""The maximum length of a line, which suffices even if JSON escapes every byte of the record and the note."""
LISTED_TASKS_MAX: Final = 256
"""If a service has more tasks, a reply lists those with the lowest slots, and ``has_all_notes`` is false."""


class LeaseAction(StrEnum):
    READ = "read"
    ACQUIRE = "acquire"
    """Takes a free or expired lease. For the holder, it is a renewal."""
    RENEW = "renew"
    RELEASE = "release"
    WRITE = "write"
    """Replaces the record if it still has ``record_version``."""


class LeaseRequest(Value):
    action: LeaseAction = LeaseAction.READ
    note: str | None = None
    """Replaces the task's note, with any action."""
    record: str = ""
    record_version: int = 0
    timeout_s: float = 5.0


class LeaseTask(Value):
    """A task of the service and the scope that is assigned to a node and hasn't terminated."""

    task_id: str
    slot: int = 0
    is_stopping: bool = False
    note: str | None = None
    """None if this leader has received none, or no request from the task within the lease's duration."""


class LeaseReply(Value):
    """The state after the action, which is linearizable. The socket omits no field."""

    error: str = ""
    """If set, the outcome is unknown, and the other fields mean nothing. For example, the managers have no quorum."""
    is_done: bool = False
    """Whether the action took effect."""
    task_id: str = ""
    """The caller."""
    duration_s: float = 0.0
    holder_id: str = ""
    """Empty if the lease is free, because no task has acquired it, or its holder has released it or exited."""
    holder_slot: int = 0
    """The slot of the holder, or of the last holder if the lease is free."""
    is_expired: bool = False
    """Whether another task could take the lease from its holder."""
    lease_number: int = 0
    """Increases with each acquisition, so it can serve as a fencing token."""
    record: str = ""
    record_version: int = 0
    tasks: tuple[LeaseTask, ...] = ()
    has_all_notes: bool = False
    """False for one duration after a leader change, during which a missing note doesn't mean that its task is silent."""


def has_lease(task: TaskSpec) -> bool:
    return LEASE_LABEL in task.container.labels


def is_routed_to_holder(spec: ServiceSpec) -> bool:
    return spec.annotations.labels.get(ROUTE_TO_LABEL) == LEASE_HOLDER


def get_lease_duration_s(task: TaskSpec) -> float:
    """Return the duration of a task's lease, or 0 if it has none, or an invalid one that an earlier release stored."""
    try:
        duration_s = parse_duration_s(task.container.labels.get(LEASE_LABEL, "0"), LEASE_LABEL)
    except InvalidArgument:
        return 0.0
    return duration_s if DURATION_S_MIN <= duration_s <= DURATION_S_MAX else 0.0


def get_lease_scope(task: TaskSpec) -> str | None:
    """Return the scope of a task's lease, which is empty by default, or None if it has no lease."""
    return task.container.labels.get(LEASE_SCOPE_LABEL, "") if has_lease(task) else None


def check_lease_labels(problems: Problems, spec: ServiceSpec) -> None:
    """Validate the labels that give a service a lease."""
    for label in (LEASE_LABEL, LEASE_SCOPE_LABEL):
        if label in spec.annotations.labels:
            hint = "use --container-label, or the service's labels: instead of deploy.labels: in a stack file"
            problems.add(f"annotations.labels[{label}]", "must be a container label", hint=hint)
    labels, scope_path = spec.task.container.labels, f"task.container.labels[{LEASE_SCOPE_LABEL}]"
    if has_lease(spec.task) and not get_lease_duration_s(spec.task):
        path = f"task.container.labels[{LEASE_LABEL}]"
        problems.add(path, "must be a duration from 2s to 5m", labels[LEASE_LABEL], "use a value such as 10s")
    if LEASE_SCOPE_LABEL in labels and not has_lease(spec.task):
        problems.add(scope_path, "needs a lease", hint=f"add the container label {LEASE_LABEL}=10s")
    elif len(labels.get(LEASE_SCOPE_LABEL, "")) > SCOPE_LENGTH_MAX:
        problems.add(scope_path, f"must have at most {SCOPE_LENGTH_MAX} characters")


def measure_record_bytes(record: str) -> int:
    """Return a record's size in the store, where JSON's escapes take up to six bytes for a character."""
    return len(msgspec.json.encode(record)) - len('""')


def decode_lease_request(line: bytes) -> LeaseRequest:
    """Parse a request. Unknown keys are ignored. Raises InvalidArgument, which quotes neither record nor note."""
    try:
        request = msgspec.json.decode(line, type=LeaseRequest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgument(f"invalid lease request: {str(error)[:200]}") from None
    if measure_record_bytes(request.record) > RECORD_BYTES_MAX:
        raise InvalidArgument.at("record", f"must have at most {RECORD_BYTES_MAX} bytes, including JSON's escapes")
    if len((request.note or "").encode()) > NOTE_BYTES_MAX:
        raise InvalidArgument.at("note", f"must have at most {NOTE_BYTES_MAX} bytes")
    if not 0 < request.timeout_s <= TIMEOUT_S_MAX:
        raise InvalidArgument.at("timeout_s", f"must be more than 0, and at most {TIMEOUT_S_MAX:g}")
    if not 0 <= request.record_version < 1 << 63:
        raise InvalidArgument.at("record_version", "must be the version from an earlier reply")
    return request


def encode_lease_reply(reply: LeaseReply) -> bytes:
    """Return a reply as a line of JSON with every field."""
    tasks = [msgspec.structs.asdict(each) for each in reply.tasks]
    return msgspec.json.encode(msgspec.structs.asdict(reply) | {"tasks": tasks}) + b"\n"
