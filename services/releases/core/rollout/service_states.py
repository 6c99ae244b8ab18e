"""The states of one service in a release, each with its own data. ``service.py`` has the transitions.

    Pending ──► Converging ◄──► Verifying ──► Verified
       │            │               │
       ▼            └───────────────┴──► Failed, or Tolerated if the problem existed before the release
    Removed
    any state ──► Left                   after a rollback: Restoring ──► Rechecking ──► Restored

A state that waits is mutable, and a verdict is frozen. Times are monotonic.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.port_responses import Reach
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.releases.core.rollout.crashes import CrashCount
from swarmbus.releases.core.rollout.failures import Failure
from swarmbus.releases.core.rollout.ports import PortChecks


class Baseline(FrozenStruct):
    """How a service worked before the release, which sets the standard for its verdict."""

    ports: Mapping[int, Reach]
    had_rejected_host: bool = False
    is_new: bool = True
    """Whether it has a version that no release has accepted yet."""
    is_optional: bool = False
    """Whether its tasks had a problem before the release, which leaves it unchanged."""


class Version(Struct, kw_only=True):
    """The version that a step or a rollback gave a service, as of the last snapshot."""

    service: Service
    baseline: Baseline
    crashes: CrashCount
    is_rollback_expected: bool
    canary: ServiceSpec | None = None
    running_task: TaskId | None = None


class Checks(Struct, kw_only=True):
    """The verification of a version. It starts when the service first converges, and outlasts the watched tasks."""

    ports: PortChecks | None = None
    restarts: int = 0
    """How often the watched tasks were replaced without a crash."""
    absent_at: float | None = None
    """When the node of a watched task was last disconnected."""
    passed_at: float | None = None
    """When the tasks and ports first passed, which starts the wait for a volume, a certificate, or a published port."""
    reported_wait: str = ""


class Pending(Struct, frozen=True):
    """Its step hasn't been applied."""


class Removed(Struct, frozen=True):
    """Its step has removed it."""


class _Starting(Struct):
    version: Version
    progress: Progress | None = None
    tasks_progress: Progress | None = None
    """The progress without the leader's diagnosis."""
    changed_at: float = 0.0
    advanced_at: float = 0.0
    """When the service last reached a situation that wasn't in ``situations``."""
    situations: set[object] = set()
    turn_at: float | None = None
    """When the release started to show this service's progress."""
    wants_diagnosis: bool = False


class Converging(_Starting):
    """The tasks of its new version are starting."""

    checks: Checks | None = None
    """Set if it has converged before."""


class Verifying(Struct):
    """Its tasks run. They are watched for crashes, and their ports are checked."""

    version: Version
    progress: Progress
    tasks_progress: Progress | None
    checks: Checks
    converged_at: float
    watched: frozenset[TaskId]
    watch_left_s: float = 0.0
    steady_at: float | None = None
    """When the watch for crashes finished."""
    wants_diagnosis: bool = False


class _Verdict(Struct, frozen=True):
    version: Version
    progress: Progress | None
    checks: Checks | None
    """None if it never converged."""


class Verified(_Verdict, frozen=True):
    """It works, or it is a job that has completed or waits for its schedule."""


class Tolerated(_Verdict, frozen=True):
    """It doesn't work, but the release neither changed it nor made it worse."""


class Failed(_Verdict, frozen=True):
    failure: Failure


class Left(Struct, frozen=True):
    """Another client has changed or removed it, so the release neither judges it nor rolls it back."""

    last: ServiceState


class Restoring(_Starting):
    """The tasks of its previous version are starting."""


class Rechecking(Struct):
    """Its previous version runs, and gets the time to respond as it did before."""

    version: Version
    progress: Progress
    converged_at: float
    ports: PortChecks | None = None


class Restored(Struct, frozen=True):
    version: Version
    progress: Progress


Starting = Converging | Restoring
Open = Starting | Verifying | Rechecking
"""The states that wait for a verdict."""
Verdict = Verified | Tolerated | Failed
Followed = Open | Verdict | Restored
"""The states in which the service has a version that belongs to the release."""
ServiceState = Pending | Removed | Followed | Left
