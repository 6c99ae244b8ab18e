"""Decides what a server does with its volume, given the marker that a member of a highly available database left there.

Invariants:

- Only slot 1 creates or adopts data, and only while nothing shows that its generation has data elsewhere.
- Data without a marker is never replaced or rewound.
- A copy is deleted before its replacement is complete only if two other members have every commit.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from swarmbus.features.databases.task_contract import ServerSettings
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.value import Value

SEED_SLOT: Final = 1
STALLED_S: Final = 30.0
"""The time after which a running standby that gets no WAL from a reachable primary is cloned again."""
UNSTARTED_S: Final = 90.0
"""The same for a standby that doesn't accept connections and doesn't advance."""


class Marker(Value, frozen=True, kw_only=True):
    """Stored in a member's volume. A new field needs a default."""

    generation: str
    is_seed: bool = False
    """Whether no other member has been able to clone this copy yet."""


class Volume(Value, frozen=True, kw_only=True):
    marker: Marker | None = None
    has_data: bool = False
    is_unusable: bool = False


class Peers(Value, frozen=True, kw_only=True):
    """The state of a generation in the store."""

    has_data: bool = False
    """Whether the record, or the note of another member, proves that the generation has data."""
    has_all_notes: bool = True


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


def choose_single_step(settings: ServerSettings, volume: Volume) -> Step:
    """Return RUN or TAKE_OVER for a server that isn't a member. Raises FailedPrecondition."""
    if volume.marker is None:
        return Step.RUN
    if volume.marker.generation == settings.former_generation and volume.has_data and not volume.is_unusable:
        return Step.TAKE_OVER
    raise FailedPrecondition(
        f"the volume of database {settings.name} belongs to a member of a highly available database, and may lack the "
        "latest commits, so a single server doesn't start on it; restore the service's highly available definition, "
        f"or run `swarmctl db restore {settings.name} --as NEW_NAME`"
    )


def choose_member_step(
    settings: ServerSettings, slot: int, volume: Volume, peers: Peers | None, *, has_origin: bool
) -> Step:
    """Return a member's next step. ``peers`` is None if the store doesn't respond. Raises FailedPrecondition."""
    marker = volume.marker
    if marker is not None and marker.generation == settings.generation:
        return Step.RUN if volume.has_data and not volume.is_unusable else Step.CLONE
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


def is_only_copy(settings: ServerSettings, volume: Volume) -> bool:
    """Return whether slot 1's volume proves that no other member can have later data."""
    is_seed = volume.marker in {None, Marker(generation=settings.generation, is_seed=True)}
    return is_seed and volume.has_data and not volume.is_unusable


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


class Progress(Value, frozen=True, kw_only=True):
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
