"""Defines the record and the notes that the members of a database share, and the rules that protect commits.

Both the member's program and the Patroni plugin use this module. The plugin runs in the runtime's Python, so this module
imports only the standard library and ``member_names.py``.

Every acknowledged commit is on two of the three members. So the better of any two copies has all of them, provided that
neither can still receive WAL, and that no two histories share a timeline number. A member leads without a second copy
only if it was the last primary, if it was that primary's only standby, or if it is the *seed*.

The seed is the first copy. It commits alone while the others clone it, so they neither vote nor lead until the seed has
seen every commit on one of them (``choose_seed_step`` in ``member_volumes.py``).
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, Final, NamedTuple

from swarmbus.features.databases.core.member_names import (
    ANY_MEMBER,
    MEMBER_NAMES,
    SEED_NAME,
)

_UNKNOWN_LEADER: Final = "unknown"


@dataclass(frozen=True, kw_only=True)
class MemberRecord:
    """The service's record. Members of different releases share it, so a new field needs a default."""

    system_id: str | None = None
    leader: str = ""
    """The last member that started a promotion."""
    voters: list[str] = field(default_factory=list)
    quorum: int = 0
    """The number of other voters that a candidate must compare itself with."""
    sync_version: int = 0
    is_sole_voter_current: bool = False
    """Whether there is one voter, and it has every acknowledged commit."""
    timelines: dict[str, int] = field(default_factory=dict)
    """The last timeline that each member set out to create."""
    superseded: list[str] = field(default_factory=list)
    """The members that may have created a timeline whose number another member has used since."""
    switchover: str = ""
    """Patroni's failover key. It applies only while the lease has the number ``switchover_lease``."""
    switchover_lease: int = 0
    history: str = ""


@dataclass(frozen=True, kw_only=True)
class MemberNote:
    has_data: bool = False
    is_seed: bool = False
    """``Marker.is_seed``."""
    can_follow_seed: bool = False
    """Always set, because a seed of 0.5.0 doesn't let a member without it catch up first."""
    is_retired: bool = False
    """``Volume.is_retired``."""
    verifier: str = ""
    """The SCRAM verifier of the member's password, which the primary gives to the member's role."""
    member: dict[str, Any] = field(default_factory=dict)
    """Patroni's member key. It is empty while Patroni doesn't run."""
    status: str = ""
    """Patroni's status key, from the primary."""
    free_bytes: int = 0
    """The volume's free space, from ``round_free_bytes``, or 0 if it is unknown."""

    @property
    def is_primary(self) -> bool:
        return (self.member.get("role"), self.member.get("state")) == ("primary", "running")


class Electorate(NamedTuple):
    leader: str
    voters: list[str]
    quorum: int


def round_free_bytes(free_bytes: int) -> int:
    """Round down to a power of two, so that a note rarely changes."""
    return 1 << free_bytes.bit_length() >> 1


def encode(value: MemberRecord | MemberNote) -> str:
    return json.dumps(asdict(value), separators=(",", ":"), sort_keys=True)


def decode_record(text: str) -> MemberRecord:
    return MemberRecord(**_select_fields(MemberRecord, text))


def decode_note(text: str) -> MemberNote:
    return MemberNote(**_select_fields(MemberNote, text))


def _select_fields(kind: type[MemberRecord | MemberNote], text: str) -> dict[str, Any]:
    values: Mapping[str, Any] = json.loads(text or "{}")
    return {each.name: values[each.name] for each in fields(kind) if each.name in values}


def choose_electorate(record: MemberRecord, name: str, *, is_seed: bool) -> Electorate:
    """Return the sync key that a member's Patroni gets while no task holds the lease.

    Patroni makes the last standby the only voter even if that standby lags, and it leaves no voter if both standbys are
    away. The first would lose the commits that only the other standby confirmed. The second would wait for the last
    primary forever, although the other two members together have every commit.
    """
    if record.is_sole_voter_current:
        return Electorate(record.leader, record.voters, 0)
    if not record.leader and is_seed and name == SEED_NAME:
        return Electorate(name, [], 0)
    leader = record.leader or _UNKNOWN_LEADER
    return Electorate(leader, _list_others(leader), 1)


def with_voters(record: MemberRecord, electorate: Electorate) -> MemberRecord:
    leader, voters, quorum = electorate
    if (leader, voters, quorum) == (record.leader, record.voters, record.quorum):
        return record
    version = record.sync_version + 1
    return replace(
        record, leader=leader, voters=voters, quorum=quorum, sync_version=version, is_sole_voter_current=False
    )


def with_promotion(record: MemberRecord, name: str, timeline: int) -> MemberRecord:
    """Return the record that must be stored before a member creates a timeline.

    A primary can fail before any standby learns of its timeline, and its successor then uses the same number. PostgreSQL
    and pg_rewind can't distinguish the two. No standby confirmed a commit of the first, so its copy is replaced.
    """
    timelines = {each: number for each, number in record.timelines.items() if number < timeline}
    superseded = sorted({*record.superseded, *(record.timelines.keys() - timelines.keys())} - {name})
    record = with_voters(record, Electorate(name, _list_others(name), 1))
    return replace(record, timelines={**timelines, name: timeline}, superseded=superseded)


def rank_position(own_timeline: int, own_lsn: int, timeline: int, lsn: int) -> int:
    """Return a number that compares with ``own_lsn`` as another copy's (timeline, LSN) compares with the own one.

    The unconfirmed end of an old timeline can have a higher LSN than the confirmed commits of a newer one.
    """
    if timeline == own_timeline:
        return lsn
    return own_lsn + 1 if timeline > own_timeline else own_lsn - 1


def restrict_standby_names(value: str | None) -> str:
    """Return a ``synchronous_standby_names`` that needs a member: never nothing, and never the archiver."""
    return value if value and "*" not in value else ANY_MEMBER


def _list_others(name: str) -> list[str]:
    return [each for each in MEMBER_NAMES if each != name]
