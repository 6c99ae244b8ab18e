"""Links each issue to its root cause, such as the dead node that a database waits for.

The detectors set ``caused_by`` to the issue that they suspect. This module keeps a link only if that issue exists.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.status.issues import get_issue_rank, order_by_cause

CHAIN_MAX = 20


def link_and_sort_issues(issues: Mapping[str, Issue], services: Mapping[ServiceId, Service]) -> tuple[Issue, ...]:
    """Return the issues, given by key, with each root cause followed by its direct and then its indirect effects."""
    roots = {key: _find_root_cause(issues, issue) for key, issue in issues.items()}
    linked = [replace(issue, caused_by=roots[key][0]) for key, issue in issues.items()]
    linked.sort(
        key=lambda each: (
            roots[each.key][1],
            get_issue_rank(each),
            _rank_as_cause(each, services),
            not each.since,
            each.since,
            each.name,
            each.key,
        )
    )
    return tuple(issue for issue, _ in order_by_cause(linked))


def _rank_as_cause(issue: Issue, services: Mapping[ServiceId, Service]) -> int:
    """Order the root causes: a service with data that is down, any other that is down, and the rest.

    A database's clients often report errors before its own outage is detected, so the start times would mislead.
    """
    if issue.caused_by or not issue.is_unavailable:
        return 2
    service = services.get(ServiceId(issue.object_id))
    return 0 if service is not None and service.spec.task.container.mounts else 1


def _find_root_cause(issues: Mapping[str, Issue], issue: Issue) -> tuple[str, int]:
    """Return the key of an issue's root cause, which is empty if it has none, and the number of links to it."""
    root = issue
    for links in range(CHAIN_MAX):
        if root.caused_by not in issues:
            return root.key if links else "", links
        root = issues[root.caused_by]
    return "", 0
