"""Identifies the stored objects of cluster backups."""

from __future__ import annotations

from typing import Final

from swarmbus.features.recovery.records import is_recovery_secret_name
from swarmbus.features.recovery.system_tasks import StateStoreTask
from swarmbus.features.volume_backups.core.cluster_location import SECRET_PREFIX
from swarmbus.kit.model.objects_part import ObjectsPart, SystemSecretType

PART: Final = ObjectsPart(
    system_tasks=(StateStoreTask,),
    system_secrets=(SystemSecretType(matches_name=is_recovery_secret_name, purpose="opens the cluster's backups"),),
    reserved_secret_prefixes={SECRET_PREFIX: "the cluster's backups"},
)
