"""Tests which out-of-memory kills a node reports."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.agent.core.memory_kills import MemoryKillTracker
from swarmbus.agent.core.usage import Reading, StartedTask
from swarmbus.agent.taskd.cgroups import CgroupUsageFiles


@pytest.mark.parametrize(
    ("counters", "reported"),
    [
        ({0: 0, 5: 1}, []),
        ({0: 0, 5: 1, 10: 3}, [(3, 5)]),
        ({0: 0, 5: 1, 3000: 2, 4000: 2}, [(2, 3995)]),
        ({0: 0, 5: 1, 4000: 1}, []),
        ({0: 0, 5: 1, 4000: 2, 4005: 2}, [(1, 5)]),
        ({60: 9, 65: 9}, [(9, 65)]),
        ({9000: 9, 9005: 9}, []),
        ({9000: 9, 9005: 10, 9010: 10}, [(1, 5)]),
    ],
)
def test_memory_kills_are_reported_when_recent_and_task_survives(counters: dict[int, int], reported: object) -> None:
    tracker = MemoryKillTracker()
    for at, counter in counters.items():
        tracker.record_pass([StartedTask("t", "s", at)], {"t": Reading(at, 0, 0, counter)})
    assert [(each.count, each.age_s) for each in tracker.list_recent(max(counters))] == reported


def test_memory_kills_are_read_from_cgroup_v2(tmp_path: Path) -> None:
    for name in ("cgroup.controllers", "memory.current"):
        (tmp_path / name).touch()
    (tmp_path / "memory.events").write_text("max 50\noom 4\noom_kill 3\noom_group_kill 0\n")
    assert CgroupUsageFiles.find([str(tmp_path)]).count_oom_kills() == 3
