"""Shows the progress of a release's services, one at a time, although they converge concurrently."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.convergence.verdicts import describe_interrupted_wait
from swarmbus.kit.model.port_responses import PORT_HINT
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Progress, Stage
from swarmbus.kit.model.status.status_text import is_about_canary
from swarmbus.releases.core.rollout.events import Action, SetInterruptText, ShowProgress
from swarmbus.releases.core.rollout.service import ServiceRelease

UNRESPONSIVE_S: Final = 8.0
"""If an application doesn't respond within this time, it may be listening on the wrong port."""


class ProgressQueue:
    """The services whose progress has yet to be shown to its end. Only the first one is shown."""

    def __init__(self, out: list[Action]) -> None:
        self._out = out
        self._queue: list[ServiceRelease] = []
        self._shown: Progress | None = None
        self._unshown: Progress | None = None
        self._changed_at = 0.0

    @property
    def first_converging(self) -> ServiceRelease | None:
        return next((each for each in self._queue if each.is_converging), None)

    def add(self, services: Iterable[ServiceRelease]) -> None:
        known = {each.name for each in self._queue}
        self._queue += (each for each in services if each.name not in known)

    def show(self, now: float, pending: Sequence[str] = ()) -> None:
        """Show what has changed. ``pending`` names the services whose steps wait."""
        while self._queue:
            first = self._queue[0]
            if (progress := self._select_visible(now, first)) is not None and progress != self._shown:
                if self._shown is None:
                    later = f" Not updated yet: {', '.join(pending)}. Deploy again to continue" if pending else ""
                    self._out.append(SetInterruptText(describe_interrupted_wait(first.name) + later))
                self._out.append(ShowProgress(progress, is_first=self._shown is None))
                self._shown = progress
            if first.is_converging:
                return
            self.drop(first)

    def drop(self, service: ServiceRelease) -> None:
        if self._queue[:1] == [service]:
            self._shown = self._unshown = None
        self._queue = [each for each in self._queue if each is not service]

    def _select_visible(self, now: float, each: ServiceRelease) -> Progress | None:
        progress = each.progress
        if progress is None or progress.stage is Stage.FAILED or each.service is None:
            return None
        if progress != self._unshown:
            self._unshown, self._changed_at = progress, now
        check = each.service.spec.task.container.health_check
        is_starting = any(slot.state is TaskState.STARTING for slot in progress.slots)
        if (
            check is not None
            and check.test[:1] == ("TCP",)
            and is_starting
            and now - self._changed_at >= UNRESPONSIVE_S
        ):
            slots = (
                replace(slot, reason="not responding yet") if slot.state is TaskState.STARTING else slot
                for slot in progress.slots
            )
            # A process that has run before is more likely slow. If it never responds, its error has the hint.
            return replace(progress, message=PORT_HINT if each.step.old is None else "", slots=tuple(slots))
        return progress if progress.ended or is_about_canary(progress.message) else replace(progress, message="")
