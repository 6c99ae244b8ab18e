"""The bus methods of cluster backups, with their permissions."""

from __future__ import annotations

from swarmbus.features.recovery.messages import READ_KIT_SECRETS
from swarmbus.kit.messages.methods_part import FeatureMethod, MethodsPart
from swarmbus.kit.model.security.users import UserRole

PART = MethodsPart(methods=(FeatureMethod(call=READ_KIT_SECRETS, role=UserRole.ADMIN),))
