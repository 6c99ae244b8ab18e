"""How the workflows report their plans, results, and failures to their caller."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from swarmbus.features.swarm_migration.core.steps import Difference, ImportStep
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.value import FrozenStruct


class ImportObserver(Protocol):
    """Receives everything that a workflow reports, except the progress messages, which go to its context."""

    def on_plan(self, steps: Sequence[ImportStep], differences: Sequence[Difference] = ()) -> None: ...

    def on_result(self, text: str) -> None: ...

    def on_error(self, error: SwarmError) -> None:
        """Report an error that the workflow has handled."""

    def on_problem(self, text: str, hint: str) -> None:
        """Report why a workflow that ran to its end has failed."""

    def make_progress_callback(self) -> Callable[[Progress], None]:
        """Return a callback that receives one service's progress."""


class Outcome(FrozenStruct):
    """The result of a workflow. Its observer has already received any failure."""

    is_ok: bool
    cause: SwarmError | None = None
    """The error that classifies the failure, if there is one."""


class VerificationFailed(Exception):
    """A move has started these services, and they don't work.

    It isn't a SwarmError, because a SwarmError means that the move was aborted, and the stack may be stopped.
    """

    def __init__(self, services: Iterable[str], error: SwarmError) -> None:
        super().__init__(str(error))
        self.services = frozenset(services)
        self.error = error


class CheckSkipped(Exception):
    """The services run in this cluster, but an error has prevented the last check for other writers.

    It isn't a SwarmError, because that would stop them. Without Docker Swarm, they couldn't return to it.
    """
