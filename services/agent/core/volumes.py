"""Tracks this node's cluster volumes: which are assigned, which need setup or teardown, and which tasks may use them.

When a volume is assigned to the node, its volume driver sets it up immediately (stages and publishes it). When it is
unassigned, the driver tears it down (unpublishes and unstages it) as soon as no local task uses it. The teardown is
then reported to the dispatcher until the dispatcher acknowledges it. These driver steps are idempotent, so a restarted
agent repeats them for the volumes that are recorded on disk.

Invariant: a volume's next driver step never starts before the previous one has finished.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import StrEnum

from msgspec import Struct, field

from swarmbus.kit.messages.session import AssignedVolume
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.ids import VolumeId

RETRY_FIRST_S = 0.1
RETRY_MAX_S = 600.0


class SetupOrTeardown(StrEnum):
    UP = "up"
    DOWN = "down"


class _ClusterVolumeState(Struct):
    given: AssignedVolume | None
    """The volume's current assignment from the dispatcher, or None once the volume is unassigned."""
    known: AssignedVolume
    """The most recent assignment, which is passed to the driver for teardown."""
    path: str = ""
    """The path where the volume is published, or empty if it isn't."""
    touched: bool = False
    """Whether a driver step has started, so that teardown may be needed."""
    busy: bool = False
    attempts: int = 0
    retry_at: float = 0.0


class RunSetupOrTeardown(Struct, frozen=True):
    """Run a setup or teardown step for a volume."""

    step: SetupOrTeardown
    volume: AssignedVolume


class VolumeStateMachine(Struct):
    _volumes: dict[VolumeId, _ClusterVolumeState] = field(default_factory=dict)
    _reported: dict[VolumeId, None] = field(default_factory=dict)
    """Volumes whose teardown the dispatcher hasn't acknowledged yet."""

    def restore_recorded_volumes(self, recorded: Iterable[AssignedVolume]) -> None:
        """Take over the volumes that a previous agent process set up. They stay until the dispatcher unassigns them."""
        for volume in recorded:
            self._volumes[volume.id] = _ClusterVolumeState(given=volume, known=volume, touched=True)

    def assign(self, *, full: bool, given: Iterable[AssignedVolume], removed: Iterable[VolumeId]) -> None:
        """Apply an assignments message. A full message unassigns every volume that it doesn't list."""
        fresh = {volume.id: volume for volume in given}
        gone = set(removed)
        if full:
            gone |= self._volumes.keys() - fresh.keys()
        for volume_id in sorted(gone):
            held = self._volumes.get(volume_id)
            if held is None:
                self._reported[volume_id] = None
            else:
                held.given = None
                held.attempts, held.retry_at = 0, 0.0
        for volume in fresh.values():
            self._reported.pop(volume.id, None)
            held = self._volumes.setdefault(volume.id, _ClusterVolumeState(given=volume, known=volume))
            held.given = held.known = volume
            held.attempts, held.retry_at = 0, 0.0

    def start_due_steps(self, now: float, used: Collection[VolumeId]) -> list[RunSetupOrTeardown]:
        """Return the volume setup and teardown steps to run now.

        Each step is in progress until the caller calls ``on_step_succeeded`` or ``on_step_failed``. ``used`` contains the volumes that local
        tasks are using, which aren't torn down.
        """
        steps: list[RunSetupOrTeardown] = []
        for volume_id, held in list(self._volumes.items()):
            if held.busy or held.retry_at > now:
                continue
            if held.given is not None:
                if not held.path:
                    steps.append(RunSetupOrTeardown(SetupOrTeardown.UP, held.given))
            elif not held.touched:
                self._mark_unpublished(volume_id)
                continue
            elif volume_id not in used:
                steps.append(RunSetupOrTeardown(SetupOrTeardown.DOWN, held.known))
        for step in steps:
            held = self._volumes[step.volume.id]
            held.busy = held.touched = True
        return steps

    def deadline(self) -> float | None:
        """Return when to retry a failed step."""
        waits = [
            v.retry_at for v in self._volumes.values() if v.retry_at and not v.busy and (v.given is None or not v.path)
        ]
        return min(waits, default=None)

    def on_step_succeeded(self, volume_id: VolumeId, step: SetupOrTeardown, path: str) -> None:
        held = self._volumes[volume_id]
        held.busy, held.attempts, held.retry_at = False, 0, 0.0
        held.path = path
        if step is SetupOrTeardown.DOWN:
            if held.given is None:
                self._mark_unpublished(volume_id)
            else:
                # Clear the flag, because the volume was assigned to this node again while its teardown was running.
                held.touched = False

    def on_step_failed(self, volume_id: VolumeId, now: float) -> None:
        """Record a failed step, and schedule a retry with increasing backoff."""
        held = self._volumes[volume_id]
        held.busy = False
        held.attempts += 1
        held.retry_at = now + back_off_s(held.attempts, first_s=RETRY_FIRST_S, max_s=RETRY_MAX_S)

    def path(self, volume_id: VolumeId) -> str:
        """Return a volume's published path, or an empty string if it is unpublished, unassigned, or being torn down."""
        held = self._volumes.get(volume_id)
        return "" if held is None or held.given is None or held.busy else held.path

    def get_pending_unpublish_reports(self) -> tuple[VolumeId, ...]:
        return tuple(self._reported)

    def on_reports_acknowledged(self, volumes: Iterable[VolumeId]) -> None:
        for volume_id in volumes:
            self._reported.pop(volume_id, None)

    def _mark_unpublished(self, volume_id: VolumeId) -> None:
        del self._volumes[volume_id]
        self._reported[volume_id] = None
