"""Computes the issues of every object. This is the only judgment of health: every view and every wait presents it.

Invariants:

- A problem is listed as an issue only if waiting doesn't resolve it.
- Each problem produces one issue, whose kind and ID stay the same for as long as the problem lasts.
- A root cause comes before its effects.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.credentials import find_ca_issues, find_user_issues
from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.dispatcher.core.health.nodes import find_node_issues
from swarmbus.dispatcher.core.health.quorum import find_former_manager_issues, find_quorum_issues
from swarmbus.dispatcher.core.health.root_causes import CHAIN_MAX, link_and_sort_issues
from swarmbus.dispatcher.core.health.services import find_service_issues
from swarmbus.dispatcher.core.health.stored_operations import list_operation_issues
from swarmbus.dispatcher.core.health.volume_issues import find_volume_driver_issues, find_volume_issues
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.issues import Issue, IssuesReply
from swarmbus.kit.model.ids import NodeId, ServiceId


def list_issues(context: IssueContext) -> Iterator[IssuesReply]:
    """Yield a sequence of replies, of which the last contains all issues.

    The earlier replies are empty. They let the caller pause and run other work.
    """
    yield IssuesReply()
    found: dict[str, Issue] = {}

    def add_unique_issues(issues: Iterable[Issue]) -> None:
        for issue in issues:
            found.setdefault(issue.key, issue)

    for service in tuple(context.state.services.values()):
        add_unique_issues(find_service_issues(context, service))
        yield IssuesReply()
    for node in tuple(context.state.nodes.values()):
        add_unique_issues(find_node_issues(context, node))
    add_unique_issues(find_volume_issues(context, (each for each in context.volume_problems if not each.service)))
    add_unique_issues(find_volume_driver_issues(context))
    add_unique_issues(list_operation_issues(context))
    add_unique_issues(find_quorum_issues(context))
    add_unique_issues(find_former_manager_issues(context))
    add_unique_issues(find_user_issues(context))
    add_unique_issues(find_ca_issues(context))
    for part in load_parts(HealthPart):
        add_unique_issues(part.find_cluster_issues(context))
    yield IssuesReply(issues=link_and_sort_issues(found, context.state.services))


def list_object_issues(context: IssueContext, object_id: str) -> tuple[Issue, ...]:
    """Return the part of the list that has one service's or node's issues and their root causes.

    Only that object and the suspected causes are examined.
    """
    found: dict[str, Issue] = {}
    examined = [object_id]
    for each in islice(examined, CHAIN_MAX):  # The loop appends to ``examined``.
        service, node = context.state.services.get(ServiceId(each)), context.state.nodes.get(NodeId(each))
        for issue in (
            find_service_issues(context, service) if service else find_node_issues(context, node) if node else ()
        ):
            found.setdefault(issue.key, issue)
            if issue.caused_by and (suspect := issue.caused_by.split(":")[1]) not in examined:
                examined.append(suspect)
    found |= {issue.key: issue for issue in list_operation_issues(context) if issue.object_id == object_id}
    linked = link_and_sort_issues(found, context.state.services)
    keys = {key for issue in linked if issue.object_id == object_id for key in (issue.key, issue.caused_by)}
    return tuple(issue for issue in linked if issue.key in keys)
