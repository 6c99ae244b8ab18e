"""The bus methods of cluster backups, with their permissions."""

from __future__ import annotations

from swarmbus.features.recovery.messages import (
    CONFIRM_LEADERSHIP,
    GET_REPORT,
    READ_KIT_SECRETS,
    SAVE_STATUS,
    WAIT_FOR_INSPECTION,
)
from swarmbus.kit.messages.methods_part import FeatureMethod, MethodsPart
from swarmbus.kit.model.security.users import UserRole

PART = MethodsPart(
    methods=(
        FeatureMethod(call=GET_REPORT, role=UserRole.VIEWER),
        FeatureMethod(call=READ_KIT_SECRETS, role=UserRole.ADMIN),
        FeatureMethod(call=CONFIRM_LEADERSHIP),
        FeatureMethod(call=WAIT_FOR_INSPECTION),
        FeatureMethod(call=SAVE_STATUS),
    )
)
