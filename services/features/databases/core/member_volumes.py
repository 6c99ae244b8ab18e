"""Decides what a server does with its volume, given the marker that a member of a highly available database left there.

Invariants:

- Only slot 1 creates or adopts data, and only while nothing shows that its generation has data elsewhere.
- Data without a marker is never replaced or rewound.
- Slot 1 never rejoins a generation that it has left to become a single server.
- No clone of the seed votes until the seed has recorded that it can no longer commit or lead alone.
- A copy is deleted before its replacement is complete only if two other members have every commit.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from swarmbus.features.databases.core.member_names import get_member_name
from swarmbus.features.databases.task_contract import ServerSettings
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.value import Value

SEED_SLOT: Final = 1
CAUGHT_UP_BYTES: Final = 16 << 20
FIRST_NOTE_WAIT_S: Final = 30.0
"""The time for which the others wait for slot 1 after the record was emptied, because it may have left them."""
STALLED_S: Final = 30.0
"""The time after which a running standby that gets no WAL from a reachable primary is cloned again."""
UNSTARTED_S: Final = 90.0
"""The same for a standby that doesn't accept connections and doesn't advance."""


class Marker(Value):
    """Stored in a member's volume. A new field needs a default."""

    generation: str
    is_seed: bool = False
    """In slot 1, whether no other copy may vote yet. In another slot, whether slot 1 may still assume that."""
    commits_alone: bool = False
    """Whether the seed acknowledges commits without a standby. Once cleared, it is never set again."""


class Volume(Value):
    marker: Marker | None = None
    has_data: bool = False
    is_unusable: bool = False
    is_retired: bool = False
    """Whether a single server has taken over this copy of the generation, so that the other copies are outdated."""


class Peers(Value):
    """The state of a generation in the store."""

    has_data: bool = False
    """Whether the record, or the note of another member, proves that the generation has data."""
    has_all_notes: bool = True
    leader: str = ""
    """``MemberRecord.leader``."""
    has_first_note: bool = True
    is_retired: bool = False
    """Whether slot 1's note has ``is_retired``."""
    is_replicated: bool = False
    """Whether the note of another member proves that the seed no longer leads alone."""


class Step(Enum):
    RUN = auto()
    CLONE = auto()
    WAIT = auto()
    FILL = auto()
    """Create the data from the origin."""
    SEED = auto()
    """Make a single server's data the first copy of the generation."""
    TAKE_OVER = auto()
    """Turn the last primary of the former generation into a single server's data."""
    JOIN = auto()
    """Record that the generation no longer has a seed, so that this copy is an ordinary voter."""
    WARN = auto()
    """Keep running only so that the note tells the others that the generation is retired."""


def choose_single_step(settings: ServerSettings, volume: Volume) -> Step:
    """Return RUN or TAKE_OVER for a server that isn't a member. Raises FailedPrecondition."""
    if volume.marker is None:
        return Step.RUN
    if volume.marker.generation == settings.former_generation and volume.has_data and not volume.is_unusable:
        return Step.TAKE_OVER
    raise FailedPrecondition(
        f"the volume of database {settings.name} belongs to a member of a highly available database, and may lack the "
        "latest commits, so a single server doesn't start on it; to start its members again, run "
        f"`swarmctl db update {settings.name} --ha`"
    )


def choose_member_step(
    settings: ServerSettings, slot: int, volume: Volume, peers: Peers | None, *, has_origin: bool, waited_s: float
) -> Step:
    """Return a member's next step. ``peers`` is None if the store doesn't respond. Raises FailedPrecondition."""
    marker = volume.marker
    has_other_leader = peers is not None and peers.leader not in {"", get_member_name(SEED_SLOT)}
    if volume.is_retired and has_other_leader:
        raise FailedPrecondition(
            f"database {settings.name} became a single server on the volume of member {slot}, but the other members "
            "have since started without it, and lack that server's commits; keep the volume, and to recover those "
            f"commits, run `swarmctl db restore {settings.name} --as NEW_NAME`"
        )
    if volume.is_retired:
        return Step.WARN
    if peers is not None and peers.is_retired and not has_other_leader:
        raise FailedPrecondition("; ".join(describe_retirement(settings)))
    if marker is not None and marker.generation == settings.generation:
        if not volume.has_data or volume.is_unusable:
            return Step.CLONE
        # This also applies to slot 1, whose disk may have been rolled back to a time when it committed alone.
        if marker.is_seed and peers is not None and (peers.is_replicated or has_other_leader):
            return Step.JOIN
        return Step.RUN if slot == SEED_SLOT else _choose_clone_step(peers, waited_s)
    if marker is not None and marker.generation != settings.former_generation:
        raise _reject(settings, slot, "has a copy from another period of high availability")
    if slot != SEED_SLOT:
        if marker is None and volume.has_data:
            raise _reject(settings, slot, "has data that no member created")
        return Step.CLONE
    if not volume.has_data and not has_origin:
        return Step.CLONE
    if peers is not None and peers.has_data:
        if volume.has_data:
            raise _reject(settings, slot, "has a single server's data, although the members already have other data")
        return Step.CLONE
    if peers is None or not peers.has_all_notes:
        return Step.WAIT
    if marker is not None:
        return choose_single_step(settings, volume)
    return Step.SEED if volume.has_data else Step.FILL


def _choose_clone_step(peers: Peers | None, waited_s: float) -> Step:
    if peers is None:
        return Step.WAIT
    return Step.RUN if peers.leader or peers.has_first_note or waited_s >= FIRST_NOTE_WAIT_S else Step.WAIT


class SeedState(Value):
    """The seed's observations while it is the primary."""

    commits_alone: bool
    """``Marker.commits_alone``."""
    requires_standby: bool = False
    """Whether PostgreSQL has ``synchronous_standby_names``."""
    flushed_lsn: int = 0
    standby_lsn: int = 0
    """The highest position that a streaming member has flushed, or 0."""
    alone_until_lsn: int = 0
    """A position after the last commit that needed no standby, or 0 if it isn't measured yet."""


class SeedStep(Enum):
    WAIT = auto()
    REQUIRE_STANDBY = auto()
    MEASURE = auto()
    """Determine ``SeedState.alone_until_lsn``."""
    ADMIT_VOTERS = auto()


def choose_seed_step(state: SeedState) -> SeedStep:
    """Return the seed's next step toward having every acknowledged commit on two members."""
    if state.commits_alone:
        has_caught_up = state.standby_lsn > 0 and state.flushed_lsn - state.standby_lsn < CAUGHT_UP_BYTES
        return SeedStep.REQUIRE_STANDBY if has_caught_up else SeedStep.WAIT
    if not state.alone_until_lsn:
        return SeedStep.MEASURE if state.requires_standby else SeedStep.WAIT
    return SeedStep.ADMIT_VOTERS if state.standby_lsn >= state.alone_until_lsn else SeedStep.WAIT


def describe_retirement(settings: ServerSettings) -> tuple[str, str]:
    """Return the reason that the members of a retired generation don't start, and the remedy."""
    return (
        f"database {settings.name} became a single server after this definition was stored, so only the volume of "
        f"member {SEED_SLOT} has the latest commits",
        f"run `swarmctl db update {settings.name} --ha=false`",
    )


def is_only_copy(settings: ServerSettings, volume: Volume) -> bool:
    """Return whether slot 1's volume proves that no other member can have later data."""
    marker = volume.marker  # A single server's settings have no generation to compare.
    is_seed = marker is None or (marker.is_seed and settings.generation in {"", marker.generation})
    return (is_seed or volume.is_retired) and volume.has_data and not volume.is_unusable


def _reject(settings: ServerSettings, slot: int, reason: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"the volume of member {slot} of database {settings.name} {reason}, so the member neither uses nor replaces "
        "it; if you don't need that data, remove the volume"
    )


class Space(Enum):
    """Whether a clone fits into a volume."""

    ENOUGH = auto()
    AFTER_DELETING = auto()
    TOO_LITTLE = auto()


def find_space_for_clone(needed_bytes: int, free_bytes: int, copy_bytes: int, *, has_two_other_copies: bool) -> Space:
    if free_bytes >= needed_bytes:
        return Space.ENOUGH
    return (
        Space.AFTER_DELETING if has_two_other_copies and free_bytes + copy_bytes >= needed_bytes else Space.TOO_LITTLE
    )


class Progress(Value):
    """For how long a standby has failed to advance although it could."""

    position: str = ""
    stalled_s: float = 0.0


def track_progress(progress: Progress, position: str, elapsed_s: float, *, is_waiting: bool) -> Progress:
    """Add an observation. ``position`` is empty if unknown, as between two attempts to start.

    ``is_waiting`` means that the standby is idle, although a reachable primary has more WAL.
    """
    if position and position != progress.position:
        return Progress(position=position)
    return Progress(position=progress.position, stalled_s=progress.stalled_s + (elapsed_s if is_waiting else 0.0))
