"""Runs the Raft member's main loop, and notifies the code that is waiting for the results of each iteration (a turn).

It runs each iteration (a turn), and notifies the code that is waiting for the results.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable

from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.runtime.telemetry.metrics import RAFT_APPLIED, RAFT_TERM
from swarmbus.raft.member.member import Member

TICKS_PER_HEARTBEAT = 4
"""While work is in progress, the loop runs this many times per heartbeat interval."""
IDLE_TURN_INTERVAL_S = 1.0
"""The maximum time between loop iterations when nothing is due.

The loop still runs, because an awaited condition may depend only on time.
"""
TIMER_SLACK_S = 0.001
"""Added to deadlines, because a timer may fire slightly early and the member acts only after a deadline has passed."""


class Driver:
    """Schedules the iterations (turns) of the member's loop.

    Call ``wake`` after giving the member work. Call ``reschedule`` after anything that can change only its next
    deadline.

    Turns run as event loop callbacks instead of in a task. A write takes two turns on the leader, and each step of a
    task would cost an extra event loop iteration.
    """

    def __init__(self, member: Member, *, heartbeat_s: float) -> None:
        self.member = member
        self.turned = ChangeNotifier()
        self.stepped = ChangeNotifier()
        """Announced when the state has a new version or was replaced."""
        self.cluster_changed = ChangeNotifier()
        """Announced when the Cluster object changes."""
        self.status_changed = ChangeNotifier()
        """Announced when leadership, term, readiness, members, managers, or their reachability change."""
        self._tick_s = heartbeat_s / TICKS_PER_HEARTBEAT
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        self._failure: asyncio.Future[None] | None = None
        """The future that ``run`` waits for, or None while the driver isn't running."""
        self._is_woken = False
        self._turned_at = float("-inf")
        self._checked_at = float("-inf")
        self._check_by = 0.0
        """The deadline for rechecking conditions that may depend only on time."""
        self._due = 0.0
        """The deadline for the next turn."""
        self._timer: asyncio.TimerHandle | None = None
        self._seen_state = (0, 0)
        self._seen_cluster: object = None
        self._seen_status: tuple[object, ...] = ()
        self._seen_role: tuple[object, ...] = ()
        self._seen_managers: object = None
        self._applying: list[tuple[int, Callable[[], None]]] = []
        self._waiting: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []

    @property
    def is_running(self) -> bool:
        return self._failure is not None and not self._failure.done()

    def wake(self) -> None:
        """Schedule a turn soon. Everything that arrives before then is handled in the same turn."""
        if not self._is_woken:
            self._is_woken = True
            self._schedule_step(self._run_iteration)

    def reschedule(self) -> None:
        """Schedule a turn for the member's next deadline, but no sooner than one tick after the last turn."""
        if not self.is_running:
            return
        due = self._loop.time() + self.member.next_deadline - self.member.clock.monotonic() + TIMER_SLACK_S
        self._due = min(max(due, self._turned_at + self._tick_s), self._check_by)
        if self._timer is None or self._due < self._timer.when():
            self._set_timer()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition is true.

        It is checked within one timer tick after each turn, and at least once a second.
        """
        if condition():
            return
        holds: asyncio.Future[None] = self._loop.create_future()
        self._waiting.append((condition, holds))
        await holds

    def call_when_applied(self, index: int, callback: Callable[[], None]) -> None:
        if self.member.machine.applied_index >= index:
            callback()
        else:
            self._applying.append((index, callback))

    async def run(self) -> None:
        """Run turns until canceled. An exception from a turn or a condition stops the process."""
        self._failure = self._loop.create_future()
        self._is_woken = False
        self.wake()
        try:
            await self._failure
        finally:
            self._failure = None
            self._stop_timer()

    def _set_timer(self) -> None:
        self._stop_timer()
        self._timer = self._loop.call_at(self._due, self._on_timer, context=self._context)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        """Run a turn if it is due.

        If the deadline was postponed after the timer was set, set the timer again instead.
        """
        now = self._loop.time()
        if self._timer is not None:
            self.member.record_scheduling_delay(now - self._timer.when())
        self._timer = None
        if self._due <= now:
            self.wake()
        else:
            self._set_timer()

    def _schedule_step(self, step: Callable[[], None]) -> None:
        if self._failure is not None:
            self._loop.call_soon(self._run_step, step, context=self._context)

    def _run_step(self, step: Callable[[], None]) -> None:
        """Run a step unless the driver has stopped. ``run`` reraises the step's exceptions."""
        if not self.is_running:
            return
        try:
            step()
        except Exception as error:  # noqa: BLE001 - every error is passed to ``run``, which reraises it
            assert self._failure is not None
            self._failure.set_exception(error)

    def _run_iteration(self) -> None:
        self._is_woken = False
        self.member.turn()
        if self.member.has_pending_work:
            # Let the event loop send this turn's responses and read new requests first, so that the next turn has a
            # larger batch.
            self._schedule_step(self.wake)
        self._notify_waiters()

    def _notify_waiters(self) -> None:
        member, machine = self.member, self.member.machine
        if self._applying:
            self._run_applied_callbacks()
        state = (machine.state.version, machine.resets)
        if state != self._seen_state:
            self._seen_state = state
            self.stepped.notify_all()
            cluster = machine.state.cluster
            if cluster is not self._seen_cluster:
                self._seen_cluster = cluster
                self.cluster_changed.notify_all()
        role, now = member.role, self._loop.time()
        if (
            now >= self._checked_at + self._tick_s
            or role != self._seen_role
            or machine.managers is not self._seen_managers
        ):
            self._seen_managers, self._seen_role = machine.managers, role
            self._check_status()
            self._checked_at, self._check_by = now, now + IDLE_TURN_INTERVAL_S
        else:
            # Count from the first unchecked turn. Under load, a later turn then checks before the timer needs its own.
            self._check_by = max(self._checked_at + self._tick_s, min(self._check_by, now + self._tick_s))
        self.turned.notify_all()
        self._turned_at = now
        self.reschedule()

    def _check_status(self) -> None:
        """Check the status and the waiters' conditions, which can also change with time alone."""
        member = self.member
        RAFT_TERM.set(member.term)
        RAFT_APPLIED.set(member.machine.applied_index)
        reachable = [member.get_reachability(node_id) for node_id in member.log.membership.latest.members]
        stale = [node_id for node_id in member.log.membership.latest.members if member.peers.has_stale_state(node_id)]
        role_status = (*self._seen_role, member.state_name, member.leader)
        status = (*role_status, reachable, stale, member.is_caught_up, member.machine.managers)
        if status != self._seen_status:
            self._seen_status = status
            self.status_changed.notify_all()
        waiting, self._waiting = self._waiting, []
        for condition, holds in waiting:
            if holds.done():
                continue
            if condition():
                holds.set_result(None)
            else:
                self._waiting.append((condition, holds))

    def _run_applied_callbacks(self) -> None:
        applied = self.member.machine.applied_index
        due = [callback for index, callback in self._applying if index <= applied]
        self._applying = [each for each in self._applying if each[0] > applied]
        for callback in due:
            callback()
