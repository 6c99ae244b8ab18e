"""The phases of one run of a release, in order, each with its own data. ``machine.py`` has the transitions.

Phases aren't stored. A run that continues a release derives its first phase from the stored status.
"""

from __future__ import annotations

from msgspec import Struct

from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.releases.records import ReleaseStep
from swarmbus.releases.core.rollout.earlier_runs import EarlierRuns
from swarmbus.releases.core.rollout.events import Probe, Snapshot


class AwaitingPromotion(Struct, frozen=True):
    """A canary release is at a manual step."""


class Rotating(Struct, frozen=True):
    """The secrets and configs get their new versions."""


class Measuring(Struct, frozen=True):
    """The version that runs before the release is read."""

    earlier_runs: EarlierRuns


class Probing(Struct):
    """The ports of the version that runs before the release are checked."""

    earlier_runs: EarlierRuns
    first: Snapshot
    probe_count: int
    results: tuple[tuple[Probe, HttpResult | None], ...] = ()


class AwaitingEarlierRuns(Struct, frozen=True):
    earlier_runs: EarlierRuns


class Applying(Struct, frozen=True):
    """The steps are applied in order. The stored status counts them."""


class Verifying(Struct):
    has_checked_settings: bool = False


class CleaningUp(Struct):
    """If the new version works, the services and other objects that it doesn't have are removed."""

    removals: list[ReleaseStep]
    """The removals that haven't been requested."""
    has_stored_variables: bool = False


class Deciding(Struct, frozen=True):
    """The release has failed, and the services to roll back are selected."""


class Undoing(Struct, frozen=True):
    """The selected services receive their previous specs."""


class Restoring(Struct, frozen=True):
    """The previous versions are starting."""


class Ended(Struct, frozen=True):
    """The outcome of the run is saved."""


Active = (
    AwaitingPromotion
    | Rotating
    | Measuring
    | Probing
    | AwaitingEarlierRuns
    | Applying
    | Verifying
    | CleaningUp
    | Deciding
    | Undoing
    | Restoring
)
Phase = Active | Ended
