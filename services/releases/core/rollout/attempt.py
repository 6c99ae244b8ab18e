"""The arguments and the result of the job that runs a release."""

from __future__ import annotations

from swarmbus.kit.model.releases.records import ReleaseError, ReleaseRecord
from swarmbus.kit.model.value import Value
from swarmbus.releases.core.rollout.precedent import Precedent


class ReleaseAttempt(Value):
    record: ReleaseRecord
    precedent: Precedent
    superseded: tuple[str, ...] = ()


class ReleaseAttemptResult(Value):
    error: ReleaseError | None = None
    """The error that stops the release. Without one, a release that is still active runs again."""
