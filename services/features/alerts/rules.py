"""The dispatcher's rules for alerts."""

from __future__ import annotations

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.permissions.reserved_labels import ADMINS_ONLY
from swarmbus.features.alerts.records import ADDRESS_OF

PART = RulesPart(reserved_labels={ADDRESS_OF: ADMINS_ONLY})
