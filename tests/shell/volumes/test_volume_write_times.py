"""Tests the time of a volume's last write, which decides whether a stopped database's copy is current."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.agent.shell import local_volumes
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.running import run_async


@pytest.mark.parametrize("is_mounted", [False, True])
def test_write_time_is_exact_when_unused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_mounted: bool) -> None:
    monkeypatch.setattr(local_volumes, "MEASURE_AFTER_S", 0)
    key = VolumeKey(engine="", name="data")
    agent = Mock(_former_ids=(), _clock=SystemClock(), _save_volume_records=AsyncMock(side_effect=InterruptedError))
    agent._inventory.volumes, agent._mounted.return_value = [key], [key] * is_mounted
    agent._data_path.return_value = tmp_path
    with pytest.raises(InterruptedError):
        run_async(local_volumes.LocalVolumeTracker._measure_sizes_periodically(agent))
    assert agent._inventory.record_usage.call_args.kwargs["is_exact"] != is_mounted
