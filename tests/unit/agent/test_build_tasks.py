"""Tests the disk space, caches, cgroups, and registry settings of builds."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.agent.core.build_disks import BuildCache, can_reuse_cache, choose_disk_limit, select_cache_removals
from swarmbus.agent.core.cleanup import Retention
from swarmbus.agent.taskd.cgroups import LIMITS, CgroupHierarchy, TaskCgroups
from swarmbus.agent.taskd.records import TaskSpec
from swarmbus.kit.runtime.host.registry_settings import PREFIX, export_registry_settings

GIB = 1 << 30
BUILD = TaskSpec("t1", ("true",), memory_bytes=GIB, pids=9, background=True)


@pytest.mark.parametrize(
    ("first_free", "free", "is_reused"), [(15, 15, True), (15, 8, True), (9, 15, True), (15, 6, False), (8, 19, False)]
)
def test_build_cache_is_reused_while_it_leaves_enough_space(first_free: int, free: int, is_reused: bool) -> None:
    size, limit = (choose_disk_limit(20 * GIB, each * GIB) for each in (first_free, free))
    assert can_reuse_cache(limit, size, 2500 << 20) is is_reused


def test_small_server_retains_two_large_build_caches() -> None:
    caches = [BuildCache(1, "ruby.confined", 2500 << 20), BuildCache(2, "next.confined", 1300 << 20)]
    assert not set(select_cache_removals(caches, 18 * GIB, Retention(), ()))


def test_build_caches_share_tenth_of_large_disk() -> None:
    sizes = {"huge.root": 101, "new.root": 60, "old.root": 50}
    caches = [BuildCache(age, name, size * GIB) for age, (name, size) in enumerate(sizes.items())]
    assert set(select_cache_removals(caches, 1000 * GIB, Retention(), ())) == {"old.root", "huge.root"}
    assert len(set(select_cache_removals(caches, 9000 * GIB, Retention(is_urgent=True), ()))) == 3


def test_build_cache_is_removed_after_its_stack() -> None:
    ages = {"live": 9000, "removed": 1, "new": 1, "abandoned": 9000}
    caches = [BuildCache(age, f"{stack}.root", 1) for stack, age in ages.items()]
    removed = select_cache_removals(caches, GIB, Retention(stacks=frozenset({"live"})), {"live", "removed"})
    assert set(removed) == {"removed.root", "abandoned.root"}
    assert not set(select_cache_removals(caches, GIB, Retention(), {"removed"}))


def test_build_gets_lowest_weights_on_cgroups_v2(tmp_path: Path) -> None:
    TaskCgroups((CgroupHierarchy(str(tmp_path / "base"), 2, frozenset(LIMITS)),), "t1").make(BUILD)
    files = {"cpu.weight": "1", "io.weight": "1", "t1/memory.swap.max": "0", "../cgroup.subtree_control": "+io"}
    assert {name: (tmp_path / "base" / name).read_text() for name in files} == files


@pytest.mark.parametrize("missing", LIMITS)
def test_build_fails_to_start_without_controller(tmp_path: Path, missing: str) -> None:
    with pytest.raises(OSError, match=f"the {missing} cgroup controller"):
        TaskCgroups((CgroupHierarchy(str(tmp_path), 2, frozenset(LIMITS) - {missing}),), "t1").make(BUILD)


@pytest.mark.parametrize(
    ("value", "exported"),
    [
        ("me:secret@proxy:3128", "proxy:3128"),
        ("https://me:s/e,c@ret@a.test,https://secret@b.test|direct", "https://a.test,https://b.test|direct"),
        ("own=https://a.test/?key=secret https://b.test/t/secret/forge", "own=https://a.test/ https://b.test/forge"),
    ],
)
def test_registry_settings_omit_credentials(value: str, exported: str) -> None:
    assert export_registry_settings({"https_proxy": value, "NPM_TOKEN": "secret"}) == {f"{PREFIX}https_proxy": exported}
