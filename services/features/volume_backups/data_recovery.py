"""Adds plain volumes to the recovery of a cluster."""

from __future__ import annotations

from typing import Final

from swarmbus.features.volume_backups.core.cluster_jobs import VOLUME_KIND
from swarmbus.features.volume_backups.workflows.recovery_parts import DataRecoveryPart
from swarmbus.features.volume_backups.workflows.volume_recovery import list_volume_items, recover_volume

PART: Final = DataRecoveryPart(kind=VOLUME_KIND, list_items=list_volume_items, recover_item=recover_volume)
