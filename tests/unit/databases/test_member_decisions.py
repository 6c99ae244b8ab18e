"""The rules that decide which copy of a highly available database may start, vote, lead, or be replaced."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarmbus.features.databases.core import member_record as records
from swarmbus.features.databases.core import member_volumes as volumes
from swarmbus.features.databases.core.member_record import Electorate, MemberNote, MemberRecord
from swarmbus.features.databases.core.member_space import FULL_BYTES, choose_standby_with_space
from swarmbus.features.databases.core.member_volumes import (
    Marker,
    Peers,
    Progress,
    SeedState,
    SeedStep,
    Space,
    Step,
    Volume,
)
from swarmbus.features.databases.programs.member import cloning
from swarmbus.features.databases.programs.member.plugin.launcher import PATRONI_VERSION
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS, read_lock
from swarmbus.features.databases.task_contract import ServerSettings, Standby
from swarmbus.kit.errors import FailedPrecondition, ResourceExhausted

A, B, C = records.MEMBER_NAMES
SETTINGS = ServerSettings(
    name="db", engine=Engine.POSTGRES, major_version=18, generation="new", former_generation="old"
)
EMPTY, UNMARKED = Volume(), Volume(has_data=True)
OWN, FORMER, FOREIGN = (Volume(marker=Marker(generation=each), has_data=True) for each in ("new", "old", "other"))
SEED = Volume(marker=Marker(generation="new", is_seed=True), has_data=True)
RETIRED = Volume(has_data=True, is_retired=True)


@pytest.mark.parametrize(
    ("slot", "volume", "peers", "has_origin", "step"),
    [
        (1, EMPTY, Peers(), True, Step.FILL),
        (1, EMPTY, Peers(), False, Step.CLONE),
        (1, EMPTY, Peers(has_data=True), True, Step.CLONE),
        (1, EMPTY, Peers(has_all_notes=False), True, Step.WAIT),
        (1, EMPTY, None, True, Step.WAIT),
        (1, Volume(marker=OWN.marker), Peers(), True, Step.CLONE),
        (2, EMPTY, Peers(), True, Step.CLONE),
        (1, UNMARKED, Peers(), False, Step.SEED),
        (1, UNMARKED, None, False, Step.WAIT),
        (1, FORMER, Peers(), False, Step.TAKE_OVER),
        (2, FORMER, Peers(), False, Step.CLONE),
        (1, OWN, None, False, Step.RUN),
        (3, OWN, None, False, Step.WAIT),
        (3, OWN, Peers(), False, Step.RUN),
        (1, SEED, Peers(), False, Step.RUN),
        (2, SEED, Peers(has_data=True, leader=A), False, Step.RUN),
        (1, SEED, Peers(has_data=True, leader=B), False, Step.JOIN),
        (1, SEED, Peers(has_data=True, leader=A, is_replicated=True), False, Step.JOIN),
        (2, SEED, Peers(has_data=True, is_replicated=True), False, Step.JOIN),
        (1, RETIRED, Peers(), False, Step.WARN),
        (1, RETIRED, Peers(has_data=True), False, Step.WARN),
        (1, Volume(marker=OWN.marker, has_data=True, is_retired=True), Peers(), False, Step.WARN),
        (1, Volume(marker=OWN.marker, has_data=True, is_unusable=True), Peers(), True, Step.CLONE),
    ],
)
def test_member_step_follows_volume_and_peers(
    slot: int, volume: Volume, peers: Peers | None, has_origin: bool, step: Step
) -> None:
    assert volumes.choose_member_step(SETTINGS, slot, volume, peers, has_origin=has_origin, waited_s=0.0) is step


@pytest.mark.parametrize(("slot", "volume"), [(1, UNMARKED), (2, UNMARKED), (1, FORMER), (1, FOREIGN), (3, FOREIGN)])
def test_member_never_replaces_data_of_unknown_origin(slot: int, volume: Volume) -> None:
    with pytest.raises(FailedPrecondition, match="neither uses nor replaces"):
        volumes.choose_member_step(SETTINGS, slot, volume, Peers(has_data=True), has_origin=True, waited_s=0.0)


def test_standby_with_empty_record_waits_for_first_member() -> None:
    def choose(peers: Peers, waited_s: float = 0.0) -> Step:
        return volumes.choose_member_step(SETTINGS, 2, OWN, peers, has_origin=False, waited_s=waited_s)

    assert choose(Peers(has_first_note=False)) is Step.WAIT
    assert choose(Peers(has_first_note=False), volumes.FIRST_NOTE_WAIT_S) is Step.RUN
    assert choose(Peers(has_first_note=False, leader=A)) is Step.RUN
    with pytest.raises(FailedPrecondition, match="db update db --ha=false"):
        choose(Peers(is_retired=True))
    assert choose(Peers(is_retired=True, leader=C)) is Step.RUN


def test_retired_volume_is_kept_when_others_have_led_without_it() -> None:
    with pytest.raises(FailedPrecondition, match="keep the volume"):
        volumes.choose_member_step(SETTINGS, 1, RETIRED, Peers(has_data=True, leader=B), has_origin=False, waited_s=0.0)


def test_single_server_takes_over_only_complete_copy_of_former_generation() -> None:
    assert volumes.choose_single_step(SETTINGS, UNMARKED) is Step.RUN
    assert volumes.choose_single_step(SETTINGS, FORMER) is Step.TAKE_OVER
    for volume in (
        FOREIGN,
        Volume(marker=FORMER.marker),
        Volume(marker=FORMER.marker, has_data=True, is_unusable=True),
    ):
        with pytest.raises(FailedPrecondition, match=r"belongs to a member.*db update db --ha`"):
            volumes.choose_single_step(SETTINGS, volume)


def test_only_copy_is_unmarked_data_or_seed() -> None:
    interrupted = Volume(marker=OWN.marker, has_data=True, is_retired=True)
    found = [each for each in (EMPTY, UNMARKED, OWN, FORMER, SEED, interrupted) if volumes.is_only_copy(SETTINGS, each)]
    assert found == [UNMARKED, SEED, interrupted]


@pytest.mark.parametrize(
    "doubt", [{}, {"is_sole_voter_current": False}, {"leader": "other"}, {"voters": ["own"]}], ids=str
)
def test_copy_is_deleted_before_clone_only_when_two_others_exist(tmp_path: Path, doubt: dict[str, object]) -> None:
    task = Mock(volume=tmp_path, data=tmp_path / "postgres", measure_disk=lambda: Mock(free_bytes=5))
    task.name = "own"
    task.data.mkdir()
    (task.data / "table").write_text("12345")
    record = MemberRecord(
        **{"leader": cloning.get_member_name(1), "voters": ["other"], "is_sole_voter_current": True, **doubt}
    )
    with suppress(ResourceExhausted):
        cloning._free_space(task, Mock(record=record, reply=Mock(holder_slot=1)), 10)
    assert task.data.exists() == bool(doubt)
    assert volumes.find_space_for_clone(10, 10, 0, has_two_other_copies=True) is Space.ENOUGH
    assert volumes.find_space_for_clone(10, 5, 4, has_two_other_copies=True) is Space.TOO_LITTLE


def test_stall_counts_only_idle_time_at_one_position() -> None:
    progress = Progress(position="5", stalled_s=3)
    assert volumes.track_progress(progress, "", 1, is_waiting=True).stalled_s == 4
    assert volumes.track_progress(progress, "5", 1, is_waiting=False).stalled_s == 3
    assert volumes.track_progress(progress, "6", 1, is_waiting=True).stalled_s == 0


def test_empty_record_needs_two_members_unless_seed_is_unreplicated() -> None:
    assert records.choose_electorate(MemberRecord(), A, is_seed=True) == Electorate(A, [], 0)
    leader, voters, quorum = records.choose_electorate(MemberRecord(), A, is_seed=False)
    assert (leader in records.MEMBER_NAMES, voters, quorum) == (False, [A, B, C], 1)


def test_clone_of_seed_never_leads_alone() -> None:
    assert records.choose_electorate(MemberRecord(), B, is_seed=True).quorum == 1


@pytest.mark.parametrize(
    ("state", "step"),
    [
        (SeedState(commits_alone=True), SeedStep.WAIT),
        (SeedState(commits_alone=True, flushed_lsn=1 << 30, standby_lsn=9), SeedStep.WAIT),
        (SeedState(commits_alone=True, flushed_lsn=10, standby_lsn=9), SeedStep.REQUIRE_STANDBY),
        (SeedState(commits_alone=False, standby_lsn=9), SeedStep.WAIT),
        (SeedState(commits_alone=False, requires_standby=True, standby_lsn=9), SeedStep.MEASURE),
        (SeedState(commits_alone=False, alone_until_lsn=10, standby_lsn=9), SeedStep.WAIT),
        (SeedState(commits_alone=False, alone_until_lsn=10, standby_lsn=10), SeedStep.ADMIT_VOTERS),
    ],
)
def test_seed_admits_voters_only_when_standby_has_every_commit(state: SeedState, step: SeedStep) -> None:
    assert volumes.choose_seed_step(state) is step


def test_sole_voter_leads_alone_only_while_it_is_known_to_be_current() -> None:
    record = records.with_voters(MemberRecord(), Electorate(A, [B], 0))
    assert records.choose_electorate(record, B, is_seed=False) == Electorate(A, [B, C], 1)
    record = dataclasses.replace(record, is_sole_voter_current=True)
    assert records.choose_electorate(record, B, is_seed=False) == Electorate(A, [B], 0)
    assert records.with_voters(record, Electorate(A, [B], 0)) == record
    record = records.with_voters(record, Electorate(A, [], 0))
    assert records.choose_electorate(record, B, is_seed=False) == Electorate(A, [B, C], 1)


def test_promotion_supersedes_member_whose_timeline_number_it_reuses() -> None:
    record = records.with_promotion(records.with_promotion(MemberRecord(), A, 2), B, 3)
    assert (record.leader, record.voters, record.superseded) == (B, [A, C], [])
    assert records.with_promotion(record, B, 3) == record
    assert records.with_promotion(record, C, 3).superseded == [B]


def test_later_timeline_outranks_higher_lsn() -> None:
    assert records.rank_position(2, 900, 3, 100) > 900
    assert 0 < records.rank_position(3, 100, 2, 900) < 100
    assert records.rank_position(3, 100, 3, 150) == 150


@pytest.mark.parametrize("value", [None, "", "*", "ANY 1 (*)"])
def test_standby_names_always_need_member(value: str | None) -> None:
    assert records.restrict_standby_names(value) == "ANY 1 (member_1,member_2,member_3)"


@pytest.mark.parametrize(
    ("free_bytes", "synchronous", "target"),
    [
        ((1 << 30, 5 << 30), {2, 3}, 3),
        ((256 << 20, 0), {2, 3}, 2),
        ((255 << 20, FULL_BYTES), {2, 3}, None),
        ((0, 0), {2, 3}, None),
        ((1 << 30, 1 << 30), {2}, None),
        ((1 << 30,), {2, 3}, None),
    ],
)
def test_full_primary_hands_over_only_to_standby_with_much_more_space(
    free_bytes: tuple[int, ...], synchronous: set[int], target: int | None
) -> None:
    standbys = [Standby(slot=slot, lag_bytes=0, is_synchronous=slot in synchronous) for slot in (2, 3)]
    notes = {slot: MemberNote(free_bytes=records.round_free_bytes(each)) for slot, each in enumerate(free_bytes, 2)}
    assert choose_standby_with_space(standbys, notes) == target


def test_record_ignores_fields_of_later_release() -> None:
    assert records.decode_record('{"leader": "member_2", "later": 1}') == MemberRecord(leader=B)


@pytest.mark.parametrize("major", ENGINE_VERSIONS[Engine.POSTGRES])
def test_plugin_matches_locked_patroni(major: int) -> None:
    for runtime in read_lock(Engine.POSTGRES, major).values():
        assert [each.version for each in runtime.packages if each.name == "patroni"] == [PATRONI_VERSION]
