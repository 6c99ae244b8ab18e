"""The typed reasons of task, node, and update statuses, and their wording for users.

Decisions use a reason's code and fields, and never its text. ``status_reasons.py`` returns the reason of a status. These
types can be stored, so "Version compatibility" in docs/internals/development.md applies to them.
"""

from __future__ import annotations

from enum import StrEnum

from swarmbus.kit.model.value import Value


class ReasonCode(StrEnum):
    """The kind of a reason. A member's docstring names the fields that it uses, apart from ``detail``."""

    NONE = "none"
    """There is nothing to report: the status only repeats its state."""
    NOTE = "note"
    """Information that isn't an error, such as the progress of a download."""
    OTHER = "other"
    """An error or a shutdown that has no code of its own."""

    EXITED = "exited"
    """The process exited with the nonzero ``exit_code``."""
    OUT_OF_MEMORY = "out-of-memory"
    NEVER_HEALTHY = "never-healthy"
    HOST_RESTARTED = "host-restarted"
    ENGINE_STOPPED = "engine-stopped"
    """The container was stopped by a stop or restart of the Docker engine."""
    ADDRESS_CHANGED = "address-changed"
    """The container was stopped because its ports were bound to a former address of its node."""
    PORT_ACCESS_CHANGED = "port-access-changed"
    """The container was stopped because its ports must be closed or opened to other hosts."""
    NODE_CONDITION = "node-condition"
    """The task was moved before it ran, because its node has the condition ``subject``."""
    IMAGE_UNAVAILABLE = "image-unavailable"
    """The image ``subject`` doesn't exist or can't be pulled."""
    NO_DISK_SPACE = "no-disk-space"
    NO_SUITABLE_NODE = "no-suitable-node"
    WAITING = "waiting"
    """The task waits for a service that it depends on, or for the node that has its volume."""
    WAITING_FOR_ADDRESS = "waiting-for-address"
    """The network ``subject`` has no free address."""
    VOLUME_IN_USE = "volume-in-use"
    """The task waits for exclusive access to the volume ``subject``. ``remedy`` ends the wait."""
    CONNECTIONS_OPEN = "connections-open"
    """The task waits, because its node can't block its connections in a rehearsal."""
    HOST_VOLUME_DENIED = "host-volume-denied"
    """The volume ``subject`` is a host volume on the task's node, and an operator chose it."""
    DIRECTORY_MISSING = "directory-missing"
    """The task's node lacks the data of the bind mount ``detail``, which the service last used on the node ``subject``."""
    DIRECTORY_LOST = "directory-lost"
    """The source of the bind mount ``detail`` isn't the one that earlier tasks used on the same node."""
    PREEMPTED = "preempted"
    """The task was stopped to free resources for the service ``subject``."""
    IDLE = "idle"
    """The task was stopped because its service scaled to zero."""
    STOPPED_FOR_BACKUP = "stopped-for-backup"
    """The task was stopped for a backup of the volume ``subject``."""
    RUNS_AS_ROOT = "runs-as-root"
    """The task runs as root, because it names a path in the private directory ``detail`` and has no sandbox."""

    RESTARTING = "restarting"
    """The node announced a restart, and is ``expected_by`` a certain time."""
    DUPLICATE_IDENTITY = "duplicate-identity"

    TASK_FAILED = "task-failed"
    CANARY_FAILED = "canary-failed"
    CHECK_FAILED = "check-failed"
    """A deployment ended before the new tasks passed its check."""
    ROTATION_FAILED = "rotation-failed"
    """Another service failed with a new version of a secret or config that this service also uses."""


class Reason(Value):
    """Why a task or a node has its status."""

    code: ReasonCode = ReasonCode.NONE
    subject: str = ""
    """The name of the object that the reason is about. For a running task, its image's short digest, if reported."""
    detail: str = ""
    """Text for display only."""
    remedy: str = ""
    exit_code: int | None = None
    before_healthy: bool = False
    """Whether the task exited before it first passed its health check."""
    expected_by: float = 0.0
    """Seconds since the epoch."""

    @property
    def is_caused_by_node(self) -> bool:
        """Whether the task's node stopped it, so that the exit is no failure of the application."""
        return self.code in {
            ReasonCode.HOST_RESTARTED,
            ReasonCode.ENGINE_STOPPED,
            ReasonCode.ADDRESS_CHANGED,
            ReasonCode.PORT_ACCESS_CHANGED,
        }


class UpdateReason(Value):
    """Why an update has its status. Several of the fields can be set together, and all text is for display only."""

    code: ReasonCode = ReasonCode.NONE
    """The failure that paused the update or rolled it back. NONE if there was none, as in a manual rollback."""
    detail: str = ""
    """How the task, canary, or rotation failed. Without a failure, the update's current activity."""
    task_id: str = ""
    """The task that failed, if any."""
    task_name: str = ""
    """That task's short name and node, such as ``web.1 on n2``, if known."""
    canary_note: str = ""
    """Qualifies the result of a canary that was promoted."""
    is_canary_failure_ignored: bool = False
    """Whether the canary failed and the update continued. ``canary_note`` describes the failure."""
    is_stop_first_fallback: bool = False
    """Whether old tasks stop first, because no node can run an additional task."""
    waiting_for_node: str = ""
    """Why the next task can't be scheduled, or an empty string if it can."""

    @property
    def has_failed(self) -> bool:
        return self.code is not ReasonCode.NONE


NO_REASON = Reason()

_DESCRIPTIONS = {
    ReasonCode.EXITED: "exit code {exit_code}{detail}",
    ReasonCode.OUT_OF_MEMORY: "killed for exceeding its memory limit",
    ReasonCode.NEVER_HEALTHY: "never healthy: {detail}",
    ReasonCode.HOST_RESTARTED: "the host was restarted, and its exit status is not known",
    ReasonCode.ENGINE_STOPPED: "the Docker engine was stopped or restarted",
    ReasonCode.ADDRESS_CHANGED: "the node's address changed",
    ReasonCode.PORT_ACCESS_CHANGED: "the access to its ports changed",
    ReasonCode.NODE_CONDITION: "moved because of node condition {subject}",
    ReasonCode.IMAGE_UNAVAILABLE: "cannot pull image {subject}: {detail}",
    ReasonCode.NO_SUITABLE_NODE: "no node can run it: {detail}",
    ReasonCode.WAITING: "waiting for {detail}",
    ReasonCode.WAITING_FOR_ADDRESS: "waiting for a free address in network {subject}",
    ReasonCode.VOLUME_IN_USE: "waiting for exclusive access to volume {subject}: {detail}; to fix: {remedy}",
    ReasonCode.HOST_VOLUME_DENIED: "volume {subject} gives access to the host, and an operator has changed the service",
    ReasonCode.DIRECTORY_MISSING: "this node lacks the data that the service had in {detail} on node {subject}",
    ReasonCode.DIRECTORY_LOST: "bind source {detail} is missing or was replaced: its disk may not be mounted",
    ReasonCode.PREEMPTED: "preempted by service {subject}",
    ReasonCode.IDLE: "idle",
    ReasonCode.STOPPED_FOR_BACKUP: "volume {subject} is being backed up",
    ReasonCode.RUNS_AS_ROOT: "runs as root to reach a path in {detail}",
    ReasonCode.RESTARTING: "restarting",
    ReasonCode.DUPLICATE_IDENTITY: "two hosts are using this node's identity: {detail}",
}


def describe_reason(reason: Reason) -> str:
    """Return a reason as a phrase for users, or an empty string if there is nothing to report."""
    template = _DESCRIPTIONS.get(reason.code, "{detail}")
    template = template if reason.detail else template.removesuffix(": {detail}")
    text = template.format_map({name: getattr(reason, name) for name in reason.__struct_fields__})
    return f"exited before it became healthy: {text}" if reason.before_healthy else text


def describe_update_failure(reason: UpdateReason) -> str:
    """Return the failure of an update as a clause, such as ``web.1 on n2 failed: exit code 3``, or an empty string."""
    if reason.code is ReasonCode.TASK_FAILED:
        return f"{reason.task_name or 'a task'} failed" + (f": {reason.detail}" if reason.detail else "")
    return reason.detail if reason.has_failed else ""
