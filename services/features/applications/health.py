"""Adds followed branches to ``why`` and alerts."""

from __future__ import annotations

from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.features.applications.git.follow.records import FOLLOWS
from swarmbus.features.applications.git.follow.status import describe_follow, find_follow_issues

PART = HealthPart(
    find_cluster_issues=find_follow_issues,
    describe_stack=describe_follow,
    has_stack=lambda view, stack: FOLLOWS.find(view, stack) is not None,
)
