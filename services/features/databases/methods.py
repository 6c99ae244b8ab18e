"""Declares who may call the methods of databases."""

from __future__ import annotations

from swarmbus.features.databases.messages import LIST_DATABASES, UPDATE_DATABASE
from swarmbus.kit.messages.methods_part import FeatureMethod, MethodsPart, StackAccess
from swarmbus.kit.model.security.users import UserRole

PART = MethodsPart(
    methods=(
        FeatureMethod(call=LIST_DATABASES, role=UserRole.VIEWER, stack_access=StackAccess.CHECKED_BY_HANDLER),
        FeatureMethod(
            call=UPDATE_DATABASE,
            role=UserRole.OPERATOR,
            stack_access=StackAccess.CHECKED_BY_HANDLER,
            is_self_authorizing=True,
            writes_services=True,
        ),
    )
)
