"""The bus methods of alerts, with their permissions."""

from __future__ import annotations

from swarmbus.features.alerts.messages import DESTINATION, GET_PAUSE, NOTICES, SEND_TEST, TRY
from swarmbus.kit.messages.methods_part import FeatureMethod, MethodsPart
from swarmbus.kit.model.security.users import UserRole

PART = MethodsPart(
    methods=(
        FeatureMethod(call=TRY, role=UserRole.ADMIN),
        # Only the processes of one node call these, so they have no role.
        FeatureMethod(call=SEND_TEST),
        FeatureMethod(call=DESTINATION),
        FeatureMethod(call=NOTICES),
        FeatureMethod(call=GET_PAUSE),
    )
)
