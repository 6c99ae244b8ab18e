"""Messages for the results of status commands (``kit/model/workloads/task_reports.py``).

Nodes send the results in their heartbeats. The leader retains them in memory, outside of the cluster store.
"""

from __future__ import annotations

from swarmbus.kit.messages.method import declare_user_list
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.task_reports import StatusReport

HEARTBEAT_RESULTS_MAX = 200
"""The maximum number of results in one heartbeat. If a node has more, they take turns."""
OUT_OF_MEMORY_S = 3600.0
"""How long an out-of-memory kill remains an issue."""


class MemoryKills(Value):
    """The processes of a running task that were recently killed for lack of memory."""

    task_id: TaskId
    count: int
    age_s: float = 0.0
    """The time since the first of them was killed."""


class StatusResult(Value):
    """The state of one task's status command. Its node judges the durations, so clocks don't have to agree."""

    task_id: TaskId
    report: StatusReport | None = None
    """The latest valid report, even if later runs failed."""
    age_s: float = 0.0
    is_stale: bool = False
    error: str = ""
    """Why the command produces no valid report. Empty until that has lasted for the grace period."""


class TaskReport(Value):
    """The latest valid status report of a running task."""

    service_id: ServiceId
    service_name: str
    task_id: TaskId
    node_id: NodeId
    report: StatusReport
    age_s: float = 0.0
    """The seconds since the report was written, or since the command printed it if it has no ``written_at``."""
    is_stale: bool = False
    """Whether the report is older than its ``max_age_s``, the command keeps failing, or the task's node is down."""


class TaskReportsRequest(Value):
    """Request the latest status reports of services."""

    services: tuple[str, ...] = ()
    """IDs, names, or ID prefixes. Empty means all services."""


class TaskReportsReply(Value):
    """The reports, by service and then by slot. A task that has no report yet is omitted."""

    reports: tuple[TaskReport, ...] = ()


TASK_REPORTS = declare_user_list("control.task_reports", TaskReportsRequest, TaskReportsReply)
