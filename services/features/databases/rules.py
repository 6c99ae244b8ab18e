"""Adds the rules of databases to the dispatcher: their labels, their loops, their issues, and their remedies."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.allocator.allocate import Allocator
from swarmbus.dispatcher.core.base.rules_part import FeatureLoop, RulesPart
from swarmbus.dispatcher.core.permissions.reserved_labels import (
    ADMINS_ONLY,
    ON_SERVICES,
    REMOVABLE,
    LabeledObjectType,
    LabelPermissions,
)
from swarmbus.features.databases.core.detached import suggest_detached_database
from swarmbus.features.databases.core.first_start import FirstStartLoop, restore_without_origin
from swarmbus.features.databases.core.issues import find_database_issues, find_outage_issues, find_volume_owner
from swarmbus.features.databases.core.member_issues import describe_database
from swarmbus.features.databases.core.member_replacement import MemberReplacementLoop
from swarmbus.features.databases.records import (
    ADMIN_LABEL,
    DEFINITION_LABEL,
    FIRST_NODE_LABEL,
    MEMBER_LABEL,
    ORIGIN_LABEL,
    REMOTE_BACKUP_LABEL,
    REMOVING_LABEL,
)

_MEMBERS: Final = (LabeledObjectType.SERVICE, LabeledObjectType.SECRET, LabeledObjectType.NETWORK)

PART: Final = RulesPart(
    # An operator's labels grant nothing, because ``core/definitions.py`` checks them against the service's spec.
    reserved_labels={
        **dict.fromkeys((DEFINITION_LABEL, FIRST_NODE_LABEL, ORIGIN_LABEL, REMOVING_LABEL), ON_SERVICES),
        MEMBER_LABEL: LabelPermissions(set_on=_MEMBERS, removable=True),
        ADMIN_LABEL: REMOVABLE,
        REMOTE_BACKUP_LABEL: ADMINS_ONLY,
    },
    # These run before every loop that replaces tasks, so that a replacement has no origin, and follows the new pin.
    loops=(
        FeatureLoop(after=Allocator, create=lambda _new_id, _pinning: FirstStartLoop()),
        FeatureLoop(after=Allocator, create=lambda _new_id, pinning: MemberReplacementLoop(pinning)),
    ),
    find_volume_owner=find_volume_owner,
    find_service_issues=find_database_issues,
    find_outage_issues=find_outage_issues,
    describe_service=describe_database,
    suggest_database=suggest_detached_database,
    restore_object=restore_without_origin,
)
