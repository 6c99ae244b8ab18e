"""Adds the rules of applications to the dispatcher."""

from __future__ import annotations

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.permissions.reserved_labels import ADMINS_ONLY
from swarmbus.features.applications.cluster_builds import admission
from swarmbus.features.applications.git.follow.records import pause_restored_follow
from swarmbus.features.applications.objects import BUILD_LABEL, FOLLOWER_LABEL

PART = RulesPart(
    reserved_labels={BUILD_LABEL: ADMINS_ONLY, FOLLOWER_LABEL: ADMINS_ONLY},
    restore_object=pause_restored_follow,
    authorize_task_access=admission.authorize_task_access,
)
