"""Adds the state of backups to the dispatcher's volume listings, remedies, and checks before a node's removal."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmbus.dispatcher.core.local_volumes.protection import Recovery, VolumeProtection, VolumeProtectionPart
from swarmbus.features.volume_backups.core import issues, status, stores
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.volumes import LocalVolumeEntry, VolumeProblem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.state.view import StoreView


class _Backups(VolumeProtection):
    def add_status(self, view: StoreView, entries: Iterable[LocalVolumeEntry]) -> Iterable[LocalVolumeEntry]:
        return status.add_backup_statuses(view, entries)

    def find_problems(self, view: StoreView) -> Iterable[VolumeProblem]:
        return status.find_backup_problems(view)

    def find_recovery(self, view: StoreView, key: VolumeKey) -> Recovery | None:
        return status.find_recovery(view, key)

    def describe_data_on_node(self, view: StoreView, node_id: NodeId) -> str:
        return stores.describe_backups_on_node(view, node_id)

    def diagnose_node(self, view: StoreView, node_id: NodeId) -> Iterable[Issue]:
        return issues.diagnose_stores_on_node(view, node_id)


PART: Final = VolumeProtectionPart(volume_protection=_Backups())
