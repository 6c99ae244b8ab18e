"""Adds the recovery of a database's lost volume to the dispatcher's remedies."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.local_volumes.protection import VolumeProtectionPart
from swarmbus.features.databases.core.issues import find_volume_owner

PART: Final = VolumeProtectionPart(find_volume_owner=find_volume_owner)
