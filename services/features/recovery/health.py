"""Adds the issues of cluster backups to the dispatcher."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.features.recovery.core.status import find_issues

PART: Final = HealthPart(find_cluster_issues=lambda context: find_issues(context.view, context.now))
