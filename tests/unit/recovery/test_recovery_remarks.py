"""Tests the severity of the remarks in a recovery's report."""

from __future__ import annotations

from swarmbus.features.recovery.core.progress import DataResult, ItemProgress, Progress, RecoveryRequest
from swarmbus.features.volume_backups.core.data_items import DataItem
from swarmbus.kit.model.ids import NodeId


def test_inconsistent_volume_is_warning_with_hint() -> None:
    result = DataResult(kind="volume", name="data", warnings=("old",), inconsistency="live", remedy="restore")
    item = ItemProgress(item=DataItem(kind="volume", name="data"), node_id=NodeId("n1"), result=result)
    progress = Progress(request=RecoveryRequest(), predecessors=(), state_at=0.0, items=(item,))
    assert [(each.level, each.remedy) for each in progress.list_remarks()] == [("note", ""), ("warning", "restore")]
