"""Tests which changes after an instant can be left out of a volume's copy."""

from __future__ import annotations

import stat

import pytest

from swarmbus.features.volume_backups.core.instants import Entry, Instant, Scan, plan_cut

AT = 100


def file(inode: int, changed: int, size: int = 1) -> Entry:
    return Entry(stat.S_IFREG, inode, size, changed, changed)


def root(changed: int) -> dict[str, Entry]:
    return {"": Entry(stat.S_IFDIR, 1, 0, changed, changed)}


OLD = {"a": file(2, 10)}
NOW = Instant(AT)
WITH_DATABASE = Instant(AT, copied={"db"})


@pytest.mark.parametrize(
    ("after", "births", "instant", "sizes"),
    [
        pytest.param(root(90) | OLD | {"b": file(3, 90)}, {"b": 90}, NOW, {"a": 1, "b": 1}, id="added before"),
        pytest.param(root(110) | OLD | {"b": file(3, 110)}, {"b": 110}, NOW, {"a": 1}, id="added after"),
        pytest.param(root(110) | OLD | {"b": file(3, 110)}, {}, NOW, None, id="no birth time"),
        pytest.param(root(110) | OLD | {"b": file(3, 110)}, {"b": 90}, NOW, {"a": 1, "b": 1}, id="finished after"),
        pytest.param(root(110) | OLD | {"b": file(3, 110)}, {"b": 90}, WITH_DATABASE, None, id="overlaps commit"),
        pytest.param(
            root(110) | OLD | {"b": file(3, 110), "c": file(4, 105)}, {"b": 90, "c": 105}, NOW, None, id="overlaps file"
        ),
        pytest.param(root(10) | {"a": file(2, 110, 9)}, {}, Instant(AT, {"a": 5}), {"a": 5}, id="appended"),
        pytest.param(root(10) | {"a": file(2, 110, 9)}, {}, NOW, None, id="appended, size unknown"),
        pytest.param(root(10) | {"a": file(2, 90)}, {}, NOW, None, id="rewritten before"),
        pytest.param(root(10) | {"a": file(2, 90)}, {}, Instant(AT, is_paused=True), {"a": 1}, id="before pause"),
        pytest.param(root(10) | {"a": file(2, 110)}, {}, Instant(AT, is_paused=True), None, id="during pause"),
        pytest.param(root(90) | {"a": file(3, 90)}, {"a": 90}, NOW, {"a": 1}, id="replaced before"),
        pytest.param(root(110) | {"a": file(3, 110)}, {"a": 110}, NOW, None, id="replaced after"),
        pytest.param(root(90), {}, NOW, {}, id="deleted before"),
        pytest.param(root(110) | {"b": file(2, 110)}, {"b": 110}, NOW, None, id="deleted, inode reused"),
        pytest.param(root(110) | OLD, {}, NOW, None, id="unseen file deleted"),
        pytest.param(root(110) | OLD, {}, WITH_DATABASE._replace(listed={"b"}), None, id="listed file deleted"),
    ],
)
def test_cut_has_files_of_instant_or_conflict(after, births, instant, sizes):
    cut = plan_cut(root(10) | OLD, Scan(after, births, {}), instant, ())
    assert (None if cut.conflicts else {path: each.size for path, each in cut.entries.items() if path}) == sizes


def test_unstable_file_or_directory_never_counts_as_growing():
    after = Scan(root(110) | {"a": file(2, 110, 9), "b": file(3, 110)}, {"b": 110}, {})
    assert not plan_cut(root(10) | OLD, after, Instant(AT, {"a": 5}), ()).conflicts
    assert plan_cut(root(10) | OLD, after, Instant(AT, {"a": 5}), {"", "a"}).conflicts == {"", "a"}
