"""Control API messages that request an object's history, and the reasons that it isn't in its desired state."""

from __future__ import annotations

from swarmbus.kit.messages.control import ObjectEvents
from swarmbus.kit.messages.method import declare_user_list
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.issues import NearestMiss as NearestMiss
from swarmbus.kit.model.status.issues import PlacementFailure as PlacementFailure
from swarmbus.kit.model.value import Value

STACK_PREFIX = "stack/"
"""Precedes a stack's name in a reference that must not match a service, task, or node."""
DIRECTORY_UNREACHABLE = "directory unreachable"
"""The state of a finding about a service that last used a bind mount on a node that is down or drained."""


class HistoryRequest(Value):
    """Request the audit log history of one object of any type, by ID, name, or ID prefix."""

    ref: str
    related: bool = False
    """Whether to include a service's tasks, or the tasks that were assigned to a node."""
    most: int = 200
    """The maximum number of transactions. The newest ones are returned."""


class HistoryReply(Value):
    """Transactions in order, with each object's state before and after."""

    steps: tuple[ObjectEvents, ...] = ()
    since: int = 0
    """The store version after which the history is complete."""


class WhyRequest(Value):
    """Request the reasons that a task, service, node, or stack isn't in its desired state."""

    ref: str
    stale: bool = False


class WhyReply(Value):
    """The findings, most relevant first. Empty if the object is in its desired state."""

    noun: str
    """One of task, service, node, or stack. An application is a stack."""
    name: str
    findings: tuple[Issue, ...] = ()
    notes: tuple[str, ...] = ()
    """Explanations that aren't problems, such as the reason for an autoscaled service's number of replicas."""
    issues: tuple[Issue, ...] = ()
    """The object's issues and their root causes, as in the list of all issues. A task has those of its service."""
    is_access_change_pending: bool = False
    """Whether some gateways have yet to apply the service's current access controls."""
    can_roll_back: bool = False
    """Whether a rollback of the service would undo its last update."""
    can_roll_back_stack: bool = False
    """Whether a rollback of the service's stack would do that instead."""

    @property
    def failed_task(self) -> str:
        """A task whose last log lines may show the cause."""
        tasks = (*(finding.failed_task for finding in self.findings), *(issue.task for issue in self.issues))
        return next(filter(None, tasks), "")


HISTORY = declare_user_list("control.history", HistoryRequest, HistoryReply)
WHY = declare_user_list("control.why", WhyRequest, WhyReply)
