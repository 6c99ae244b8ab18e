"""Declares who may call the methods of releases."""

from __future__ import annotations

from swarmbus.kit.messages import releases as messages
from swarmbus.kit.messages.methods_part import FeatureMethod, MethodsPart, StackAccess
from swarmbus.kit.model.security.users import UserRole

PART = MethodsPart(
    methods=(
        FeatureMethod(
            call=messages.START_RELEASE,
            role=UserRole.OPERATOR,
            stack_access=StackAccess.CHECKED_BY_HANDLER,
            is_serialized=True,  # Two releases that start concurrently would get the same number.
            is_self_authorizing=True,
        ),
        FeatureMethod(
            call=messages.REPORT_REJECTION,
            role=UserRole.OPERATOR,
            stack_access=StackAccess.OWN_STACK,
            is_self_authorizing=True,
        ),
        FeatureMethod(
            call=messages.SAVE_BUILD,
            role=UserRole.OPERATOR,
            stack_access=StackAccess.OWN_STACK,
            is_serialized=True,  # Concurrent records could exceed the stack's limit.
            is_self_authorizing=True,
        ),
        # A log has the build's command lines, which can contain the values of variables.
        FeatureMethod(call=messages.LIST_BUILDS, role=UserRole.OPERATOR, stack_access=StackAccess.OWN_STACK),
        FeatureMethod(call=messages.FOLLOW_RELEASE, role=UserRole.OPERATOR, stack_access=StackAccess.OWN_STACK),
        FeatureMethod(call=messages.GET_RELEASE, role=UserRole.OPERATOR, stack_access=StackAccess.OWN_STACK),
        FeatureMethod(call=messages.LIST_RELEASES, role=UserRole.VIEWER, stack_access=StackAccess.OWN_STACK),
        FeatureMethod(call=messages.SAVE_STATUS),
        FeatureMethod(call=messages.WAIT_FOR_SUPERSEDED),
        FeatureMethod(call=messages.FIND_VERIFIED),
    )
)
