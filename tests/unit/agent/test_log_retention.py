"""Tests which logs of removed tasks a node retains, and which users can find them."""

from __future__ import annotations

import pytest

from swarmbus.agent.core.log_retention import (
    SEGMENTS_MAX,
    LogSegment,
    LogSource,
    compute_size_budget,
    find_matching_refs,
    select_segments_to_delete,
)
from swarmbus.kit.messages.logs import RemovedLogSearch
from swarmbus.kit.model.ids import ServiceId, TaskId

GIB = 1 << 30


def make_source(name: str, stack: str = "") -> LogSource:
    return LogSource(task_id=TaskId("task"), service_id=ServiceId("service"), service_name=name, stack=stack)


def make_segment(name: str, last_at: float) -> LogSegment:
    return LogSegment(source=make_source(name), number=1, last_at=last_at, lines=1, size_bytes=10)


def test_expired_segments_are_deleted() -> None:
    old, new = make_segment("web", 99.0), make_segment("web", 100.0)
    assert select_segments_to_delete((old, new), expired_before=100.0, budget_bytes=GIB) == [old]


def test_logs_of_verbose_service_are_deleted_before_logs_of_quiet_service() -> None:
    quiet, verbose = make_segment("quiet", 1.0), [make_segment("verbose", 2.0 + number) for number in range(5)]
    assert select_segments_to_delete((quiet, *verbose), expired_before=0.0, budget_bytes=30) == verbose[:3]
    assert len(select_segments_to_delete((quiet, *verbose), expired_before=0.0, budget_bytes=0)) == 6


def test_number_of_segments_is_limited() -> None:
    segments = [make_segment("web", float(number)) for number in range(SEGMENTS_MAX + 2)]
    assert select_segments_to_delete(segments, expired_before=0.0, budget_bytes=GIB) == segments[:2]


@pytest.mark.parametrize(
    ("free_bytes", "disk_bytes", "expected"),
    [(50 * GIB, 100 * GIB, GIB), (2 * GIB - 100, 100 * GIB, 400), (GIB, 100 * GIB, 0), (1000, 10_000, 500)],
)
def test_log_size_budget_leaves_free_disk_space(free_bytes: int, disk_bytes: int, expected: int) -> None:
    assert compute_size_budget(GIB, used_bytes=500, free_bytes=free_bytes, disk_bytes=disk_bytes) == expected


@pytest.mark.parametrize("ref", ["Shop_DB", "service", "task"])
def test_log_search_limited_to_stacks_finds_only_tasks_of_those_stacks(ref: str) -> None:
    search = RemovedLogSearch(refs=(ref,), everything=True, stacks=("shop", "pr-*"))
    assert find_matching_refs(search, make_source("shop_db", "shop")) == (ref,)
    assert find_matching_refs(search, make_source("shop_db", "pr-7")) == (ref,)
    assert find_matching_refs(search, make_source("shop_db", "shop_old")) is None
    assert find_matching_refs(search, make_source("shop_db")) is None


def test_log_search_finds_all_tasks_of_permitted_service_and_none_of_other_services() -> None:
    search = RemovedLogSearch(service_ids=(ServiceId("service"),), stacks=("shop",))
    assert find_matching_refs(search, make_source("web", "earlier")) == ()
    assert find_matching_refs(RemovedLogSearch(refs=("we",)), make_source("web")) is None
