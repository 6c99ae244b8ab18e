"""Messages that list the cluster's issues: problems that need attention and don't resolve automatically.

Part of the control API.
"""

from __future__ import annotations

from msgspec import field

from swarmbus.kit.messages.method import declare_user_list
from swarmbus.kit.model.status.issues import Issue as Issue
from swarmbus.kit.model.value import Value


class IssuesRequest(Value):
    """List the issues that currently need attention."""

    stale: bool = False


class IssuesReply(Value):
    """The root causes by severity, with nodes first and then the oldest first. Each is followed by its effects."""

    issues: tuple[Issue, ...] = field(default=(), name="needs")


LIST_ISSUES = declare_user_list("control.needs", IssuesRequest, IssuesReply)
