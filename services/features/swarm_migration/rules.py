"""The dispatcher's rules for migrated services."""

from __future__ import annotations

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.permissions.reserved_labels import REMOVABLE
from swarmbus.kit.model.workloads.constraints import RETURNED_LABEL

PART = RulesPart(reserved_labels={RETURNED_LABEL: REMOVABLE})
