"""Adds the recovery of a cluster to the leader's operations."""

from __future__ import annotations

from typing import Final

from swarmbus.features.recovery.workflows.recover import RECOVERY
from swarmbus.operations.stored.kinds import OperationsPart

PART: Final = OperationsPart(kinds=(RECOVERY,))
