"""Tests which remote snapshots a restore tries, and the tags that describe them."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.history_selection import Unrestorable, describe_copy, list_choices, select_backup
from swarmbus.features.databases.core.remote_copies import (
    CopyTags,
    RemoteCopy,
    parse_copy_tags,
)
from swarmbus.features.databases.records import Engine, Term

TAGS = CopyTags(engine=Engine.POSTGRES, major_version=17, volume="first", since=1000.0, is_confined=False)


def build_copies(engine: Engine) -> list[RemoteCopy]:
    """Return the snapshots of a name that got another instance at 2000, and the first one again at 3000."""
    terms = (
        ("shop-1_archive", 1000, (1100, 1400, 1990)),
        ("new-2_archive", 2000, (2100, 2900)),
        ("shop-1_archive", 3000, (3100,)),
    )
    return [
        RemoteCopy(
            snapshot_id=str(at),
            at=at,
            tags=replace(TAGS, engine=engine, volume=volume, since=since, first_volume="shop-1_archive"),
        )
        for volume, since, times in terms
        for at in times
    ]


def select(copies: list[RemoteCopy], at: float | None, chosen: str = "", own: str = "") -> RemoteCopy | None:
    return select_backup("shop", [Term(volume=own)] if own else [], list(map(describe_copy, copies)), at, chosen).copy


@pytest.mark.parametrize(("at", "expected"), [(None, 3100), (500, 1100), (1090, 1400), (2000, 2100), (3050, 3100)])
def test_remote_restore_uses_only_instance_that_served_name(at: float | None, expected: int) -> None:
    assert select(build_copies(Engine.POSTGRES), at).at == expected


@pytest.mark.parametrize(("at", "expected"), [(None, 3100), (1500, 1400), (2950, 2900)])
def test_valkey_restore_never_uses_later_snapshot(at: float | None, expected: int) -> None:
    assert select(build_copies(Engine.VALKEY), at).at == expected


@pytest.mark.parametrize(("engine", "at"), [(Engine.VALKEY, 500), (Engine.VALKEY, 2050), (Engine.POSTGRES, 2950)])
def test_remote_restore_is_rejected_when_only_other_instance_has_time(engine: Engine, at: float) -> None:
    with pytest.raises(Unrestorable, match="covers only"):
        select(build_copies(engine), at)


@pytest.mark.parametrize("tag", ["terms=a", "terms=$(id)@1", "terms=a@2+b@1", "periods=2-1", "periods=1-nan"])
def test_snapshot_with_malformed_history_is_not_database_copy(tag: str) -> None:
    assert parse_copy_tags([*TAGS.format(), f"swarmbus-database-{tag}"]) is None


@pytest.mark.parametrize("tags", [TAGS, replace(TAGS, is_confined=True, extensions="vector+uuid-ossp")])
def test_copy_tags_survive_restic_tag_list(tags: CopyTags) -> None:
    assert parse_copy_tags(f"swarmbus-consistent,{','.join(tags.format())}".split(",")) == tags


@pytest.mark.parametrize("extensions", ["x,swarmbus-database-is_confined=false", "{{.Node.ID}}"])
def test_snapshot_with_repeated_or_malformed_tag_is_not_database_copy(extensions: str) -> None:
    assert parse_copy_tags(",".join(replace(TAGS, is_confined=True, extensions=extensions).format()).split(",")) is None


def test_snapshot_without_confinement_tag_is_not_database_copy() -> None:
    assert parse_copy_tags(each for each in TAGS.format() if "is_confined" not in each) is None


def build_copy(volume: str, since: float, at: float, first_volume: str = "") -> RemoteCopy:
    return RemoteCopy(
        snapshot_id=str(at), at=at, tags=replace(TAGS, volume=volume, since=since, first_volume=first_volume)
    )


LOST, PROMOTED = build_copy("shop-1_archive", 1000, 1900), build_copy("new-2_archive", 2000, 2900, "shop-1_archive")
EMPTY, REWOUND = build_copy("shop-3_archive", 3000, 3100), build_copy("shop-1_archive", 1000, 3100)


def test_promotion_continues_history() -> None:
    assert [select([LOST, PROMOTED], at) for at in (1500, None)] == [LOST, PROMOTED]


@pytest.mark.parametrize("latest", [EMPTY, REWOUND], ids=["new cluster", "cluster restore"])
def test_remote_restore_needs_choice_between_databases_with_one_name(latest: RemoteCopy) -> None:
    copies = [LOST, PROMOTED, latest]
    with pytest.raises(Unrestorable, match="several databases"):
        select(copies, None)
    choices = list_choices(list(map(describe_copy, copies)), None)
    assert {each.instance for each in choices} == {each.tags.volume for each in copies}
    assert select(copies, None, chosen=PROMOTED.tags.volume, own=EMPTY.tags.volume) == PROMOTED


def test_existing_database_is_restored_only_from_own_copies() -> None:
    copies = [LOST, PROMOTED, EMPTY]
    assert select(copies, None, own=PROMOTED.tags.volume) == PROMOTED
    with pytest.raises(Unrestorable, match="no complete backup of volume shop-4_archive"):
        select(copies, None, own="shop-4_archive")


def test_branches_conflict_only_in_one_repository_and_until_user_chooses() -> None:
    later = replace(REWOUND, branch="b", branched_at=REWOUND.at)
    with pytest.raises(Unrestorable, match="several branches"):
        select([LOST, later], None)
    assert select([LOST, later], None, chosen=f"{LOST.tags.volume}@{LOST.snapshot_id}") == LOST
    assert select([replace(LOST, is_superseded=True), later], None) == later
    assert select_backup("shop", [], [describe_copy(LOST, "n1"), describe_copy(later, "n2")], None).copy == later


def test_confined_restore_uses_last_snapshot_with_time_because_periods_are_estimates() -> None:
    copies = [
        replace(LOST, at=end, tags=replace(LOST.tags, is_confined=True, periods=f"{start}-{end}"))
        for start, end in ((1000, 1500), (1000, 2000), (1800, 2500))
    ]
    assert select(copies, 1200) == copies[1]
