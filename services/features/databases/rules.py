"""Adds the rules of databases to the dispatcher: their labels, and their state after a cluster restore."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.base.label_permissions import LabeledObjectType, LabelPermissions
from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.permissions.reserved_labels import ADMINS_ONLY, ON_SERVICES, REMOVABLE
from swarmbus.features.databases.core.derivation import restore_without_origin
from swarmbus.features.databases.core.issues import find_volume_owner
from swarmbus.features.databases.core.label_records import REMOVING_LABEL
from swarmbus.features.databases.objects import DEFINITION_LABEL, REMOTE_BACKUP_LABEL
from swarmbus.features.databases.records import (
    ADMIN_LABEL,
    FIRST_NODE_LABEL,
    MEMBER_LABEL,
)
from swarmbus.kit.model.previous_release.database_variables import LABELS

_MEMBERS: Final = (LabeledObjectType.SERVICE, LabeledObjectType.SECRET, LabeledObjectType.NETWORK)

PART: Final = RulesPart(
    # The leader sets these labels in an operator's name. On any other service, they grant nothing.
    reserved_labels={
        **dict.fromkeys((DEFINITION_LABEL, FIRST_NODE_LABEL, REMOVING_LABEL, *LABELS.values()), ON_SERVICES),
        MEMBER_LABEL: LabelPermissions(set_on=_MEMBERS, removable=True),
        ADMIN_LABEL: REMOVABLE,
        REMOTE_BACKUP_LABEL: ADMINS_ONLY,
    },
    restore_object=restore_without_origin,
    find_volume_owner=find_volume_owner,
)
