"""Declares who may call the methods of applications."""

from __future__ import annotations

from swarmbus.features.applications.cluster_builds import messages as builds
from swarmbus.features.applications.core import follow_messages as follows
from swarmbus.kit.messages.methods_part import FeatureMethod, MethodsPart, StackAccess
from swarmbus.kit.model.security.users import UserRole

_BY_HANDLER = StackAccess.CHECKED_BY_HANDLER

PART = MethodsPart(
    methods=(
        FeatureMethod(call=follows.FOLLOW_BRANCH, role=UserRole.ADMIN, is_serialized=True),
        FeatureMethod(call=follows.UNFOLLOW_BRANCH, role=UserRole.ADMIN),
        FeatureMethod(call=follows.LIST_FOLLOWS, role=UserRole.VIEWER, stack_access=_BY_HANDLER),
        *(
            FeatureMethod(call=x, role=UserRole.OPERATOR, stack_access=StackAccess.OWN_STACK, is_self_authorizing=True)
            for x in (follows.RETRY_BRANCH, follows.REPORT_FOLLOWER)
        ),
        FeatureMethod(
            call=builds.START_BUILD, role=UserRole.OPERATOR, stack_access=_BY_HANDLER, is_self_authorizing=True
        ),
        FeatureMethod(call=builds.FINISH_BUILD, role=UserRole.OPERATOR, stack_access=_BY_HANDLER),
        FeatureMethod(call=builds.STORE_BUILD_IMAGE, role=UserRole.OPERATOR, stack_access=_BY_HANDLER),
    )
)
