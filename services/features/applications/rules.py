"""Adds the rules of applications to the dispatcher."""

from __future__ import annotations

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.permissions.reserved_labels import ADMINS_ONLY
from swarmbus.features.applications.cluster_builds import admission
from swarmbus.features.applications.objects import BUILD_LABEL

PART = RulesPart(
    reserved_labels={BUILD_LABEL: ADMINS_ONLY},
    check_service_spec=admission.check_service_spec,
    authorize_task_access=admission.authorize_task_access,
)
