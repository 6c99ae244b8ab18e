"""Declares who may call the methods of backup policies. A job runs as the node's user, so only admins may."""

from __future__ import annotations

from swarmbus.features.volume_backups.policies import LIST_POLICIES, UPDATE_POLICY
from swarmbus.kit.messages.methods_part import FeatureMethod, MethodsPart
from swarmbus.kit.model.security.users import UserRole

PART = MethodsPart(
    methods=(
        FeatureMethod(call=LIST_POLICIES, role=UserRole.ADMIN),
        FeatureMethod(call=UPDATE_POLICY, role=UserRole.ADMIN, writes_services=True),
    )
)
