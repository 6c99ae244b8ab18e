"""Runs the control loops in passes. A pass is one run through all loops, in order.

Store changes add keys to the loops' work queues, which makes those keys "due". In a pass, each loop plans its due keys,
and the resulting writes are packed into transactions.

The dispatcher and the tests' convergence harness both use this cycle:

1. Call ``on_events_applied`` with the changes that the store applied.
2. Call ``run`` at the time that ``due`` returns.
3. Propose the returned transactions to the store, and pass each result to ``handle_proposal_result``.

Invariants:

- A key is planned again if its writes weren't applied, or were blocked by another in-flight write.
- Work is proportional to the number of changes, never to the size of the cluster.
- A pass can pause to let other work run. While it is paused, keys can become due, but ``on_events_applied`` and ``handle_proposal_result``
  aren't called.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Generator, Iterable, Sequence
from itertools import islice
from typing import cast

from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    ControlLoop,
    IndependentTaskWrites,
    Key,
    TaskWatchingLoop,
)
from swarmbus.dispatcher.core.planning.pending_state import FinishedTransaction, PendingState, TransactionProposal
from swarmbus.dispatcher.core.planning.rejected_writes import (
    RejectedWrite,
    RejectedWriteTracker,
    rejection_from_conflict,
)
from swarmbus.dispatcher.core.planning.slot_index import TaskSlotIndex
from swarmbus.dispatcher.core.planning.time_slicing import BATCH_SIZE, Slices, run_to_completion
from swarmbus.dispatcher.core.planning.transactions import WriteKey
from swarmbus.kit.model.objects import Task
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import TYPES, Table
from swarmbus.kit.state.transaction import TxResult

RETRY_S = 0.05
"""The backoff for a key whose writes the store rejected, so that a persistent conflict doesn't cause a busy loop."""
PERSISTENT_REJECTION_RETRY_S = 5.0
"""The backoff for a key whose write the store rejects persistently.

That happens if the write is unsupported by an older manager, is too large, or violates a rule of the store. Other
writes that were rejected only because they shared its transaction are retried without it.
"""

KEYS_MAX = 1000
"""The maximum number of keys that a loop plans in one pass. The rest wait for the next pass."""

PROPOSALS_MAX = 8
"""Planning pauses while more transactions than this are in flight, so that API callers see their own writes sooner.

Planning also pauses until the local state includes every transaction that the store has committed or rejected. A read
then waits only for those transactions, and not for further passes.
"""

Tag = tuple[int, Key]
"""Identifies the origin of a write: the index of the loop that planned it, and the key that the loop was processing."""


class ControlLoopRunner:
    """The control loops of one leadership term, and the state that they plan on."""

    def __init__(self, state: StoreState, loops: Sequence[ControlLoop]) -> None:
        self._slots = TaskSlotIndex()
        self.pending = PendingState(state, self._slots)
        self._loops = tuple(loops)
        self._watchers: dict[Table, list[tuple[int, ControlLoop]]] = {table: [] for table in TYPES}
        self._task_watchers: list[tuple[int, TaskWatchingLoop]] = []
        for index, loop in enumerate(self._loops):
            for table in sorted(loop.tables - {Table.TASK}):
                self._watchers[table].append((index, loop))
            if Table.TASK in loop.tables:
                self._task_watchers.append((index, cast("TaskWatchingLoop", loop)))
        self._due = [LoopWorkQueue() for _ in self._loops]
        self._wakes: list[tuple[float, int, int, Key]] = []
        self._wake_at: dict[Tag, float] = {}
        self._wake_count = 0
        self._held: dict[WriteKey, dict[Tag, None]] = {}
        self._backing_off: dict[Tag, None] = {}
        """The keys whose write is persistently rejected. They are retried only when their backoff expires."""
        self.rejections = RejectedWriteTracker()
        self._not_before = 0.0
        """The earliest time of the next pass.

        A persistent rejection delays the next pass, because other keys may produce the same rejected write.
        """

    def load(self) -> Slices[None]:
        """Load the current state into all loops. Call this first, and don't change the state until it finishes."""
        yield from self.pending.with_cached_tasks(self._load_all_loops())

    def _load_all_loops(self) -> Slices[None]:
        yield from self._slots.index_all_tasks(self.pending.tasks)
        for index, loop in enumerate(self._loops):
            yield
            keys = loop.load(self.pending)
            if isinstance(keys, Generator):
                keys = yield from keys
            # Move the keys in batches from the end of the list, because freeing a large list in one step would block
            # the event loop for too long.
            while keys:
                yield
                self._due[index].add_in_front(keys[-BATCH_SIZE:])
                del keys[-BATCH_SIZE:]

    def loop[LoopT](self, kind: type[LoopT]) -> LoopT:
        return next(loop for loop in self._loops if isinstance(loop, kind))

    # -- inputs

    def on_events_applied(self, events: Sequence[ObjectChangeEvent], now: float) -> None:
        """Process changes that the base state has just applied."""
        new_events, settled = self.pending.on_events_applied(events)
        self._notify_loops(new_events)
        self._handle_finished_proposals(settled, now)

    def handle_proposal_result(self, number: int, result: TxResult, now: float) -> None:
        """Process the store's result for a proposal."""
        self._handle_finished_proposals(self.pending.handle_proposal_result(number, result), now)

    def enqueue_keys(self, loop: ControlLoop, keys: Iterable[Key]) -> None:
        """Mark a loop's keys as due, for input that didn't come through the store."""
        self._due[self._loops.index(loop)].soon.update(dict.fromkeys(keys))

    # -- outputs

    def next_pass_time(self) -> float | None:
        """Return the time of the next pass on the leader's clock: 0 for immediately, or None to wait for a change."""
        if self.pending.in_flight_count > PROPOSALS_MAX or self.pending.is_behind_store:
            return None
        if any(self._due):
            return self._not_before
        self._drop_stale_wakeups()
        return self._wakes[0][0] if self._wakes else None

    def run(self, now: float) -> Slices[list[TransactionProposal]]:
        """Run each loop in order on its due keys, and return the resulting transactions."""
        self._fire_due_wakeups(now)
        for index, loop in enumerate(self._loops):
            due = self._due[index]
            if not due:
                continue
            keys = due.pop(KEYS_MAX)
            has_more = bool(due)
            if self._backing_off:
                keys = [key for key in keys if (index, key) not in self._backing_off]
            plan = loop.plan(self.pending, keys, now)
            if isinstance(plan, Generator):
                plan = yield from plan
            for step in plan.steps:
                yield
                if isinstance(step, IndependentTaskWrites):
                    yield from self._stage_task_writes(index, step)
                else:
                    self._stage_step(index, step)
            for key, at in plan.wakes.items():
                self._schedule_wakeup((index, key), at)
            if has_more:
                break  # End the pass here, because later loops depend on this loop's remaining decisions.
        return (yield from self.pending.pack_into_transactions())

    def describe_contributing_loops(self, proposal: TransactionProposal) -> str:
        """Return the names of the loops that contributed to a transaction, in order."""
        indexes = {cast("Tag", tag)[0] for tag in proposal.tags}
        return ", ".join(self._loops[index].name for index in sorted(indexes))

    def record_proposal_delay(self, proposal: TransactionProposal, reason: str, now: float) -> None:
        """Record that a transaction has been waiting for store capacity for a long time, so that ``why`` can report it."""
        self.rejections.record(
            (key for _, key in cast("Sequence[Tag]", proposal.tags)), RejectedWrite(message=reason), now
        )

    # -- internals

    def _stage_step(self, index: int, step: AtomicWriteStep) -> None:
        held = self.pending.held(step)
        if held is not None:
            self._held.setdefault(held, {})[(index, step.key)] = None
            return
        self._notify_loops(self.pending.add(step, (index, step.key)))

    def _stage_task_writes(self, index: int, writes: IndependentTaskWrites) -> Slices[None]:
        tag = (index, writes.key)
        others = [watcher for watcher in self._task_watchers if watcher[0] != index]
        events, held = self.pending.add_task_writes(writes, tag, emit_events=bool(others))
        for write_key in held:
            self._held.setdefault(write_key, {})[tag] = None
        for event in events:
            yield
            self._notify_task_watchers(event, others)

    def _notify_loops(self, events: Iterable[ObjectChangeEvent]) -> None:
        for event in events:
            if event.table is Table.TASK:
                self._notify_task_watchers(event, self._task_watchers)
                continue
            for index, loop in self._watchers[event.table]:
                self._due[index].add(loop.on_store_event(self.pending, event))

    def _notify_task_watchers(self, event: ObjectChangeEvent, watchers: Iterable[tuple[int, TaskWatchingLoop]]) -> None:
        view, old, new = self.pending, cast("Task | None", event.old), cast("Task | None", event.new)
        task = cast("Task", old if new is None else new)
        for index, loop in watchers:
            for key in loop.on_task_change(view, task, old, new):
                self._due[index].soon[key] = None

    def _handle_finished_proposals(self, settled: Iterable[FinishedTransaction], now: float) -> None:
        for proposal in settled:
            if proposal.applied:
                self._notify_loops(proposal.events)
                self.rejections.clear(key for _, key in cast("Sequence[Tag]", proposal.tags))
            else:
                self._revert_rejected_proposal(proposal, now)
            if self._held:
                for write_key in proposal.freed:
                    for index, key in self._held.pop(write_key, ()):
                        self._due[index].soon[key] = None

    def _revert_rejected_proposal(self, proposal: FinishedTransaction, now: float) -> None:
        """Notify the loops of the reverted changes, and back off the keys of the rejected transaction."""
        tags = cast("Sequence[Tag]", proposal.tags)
        resting = [(self._due[index].soon, key) for index, key in tags if key not in self._due[index].soon]
        self._notify_loops(proposal.events)
        for soon, key in resting:
            soon.pop(key, None)
        for tag in tags:
            self._schedule_wakeup(tag, now + (PERSISTENT_REJECTION_RETRY_S if tag in proposal.stuck else RETRY_S))
        if proposal.stuck:
            stuck = cast("Sequence[Tag]", proposal.stuck)
            self._backing_off.update(dict.fromkeys(stuck))
            if proposal.rejection is not None:
                self.rejections.record((key for _, key in stuck), rejection_from_conflict(proposal.rejection), now)
            self._not_before = now + RETRY_S

    def _schedule_wakeup(self, tag: Tag, at: float) -> None:
        earlier = self._wake_at.get(tag)
        if earlier is not None and earlier <= at:
            return
        self._wake_at[tag] = at
        self._wake_count += 1
        heapq.heappush(self._wakes, (at, self._wake_count, *tag))

    def _fire_due_wakeups(self, now: float) -> None:
        while self._wakes and self._wakes[0][0] <= now:
            at, _, index, key = heapq.heappop(self._wakes)
            if self._wake_at.get((index, key)) == at:
                del self._wake_at[index, key]
                self._backing_off.pop((index, key), None)
                self._due[index].soon[key] = None

    def _drop_stale_wakeups(self) -> None:
        while self._wakes and self._wake_at.get((self._wakes[0][2], self._wakes[0][3])) != self._wakes[0][0]:
            heapq.heappop(self._wakes)


def load_control_loop_runner(state: StoreState, loops: Sequence[ControlLoop]) -> ControlLoopRunner:
    """Return a ``ControlLoopRunner`` with all loops loaded synchronously, for callers that can block."""
    planning = ControlLoopRunner(state, loops)
    run_to_completion(planning.load())
    return planning


class LoopWorkQueue:
    """One loop's work queue: the keys that it still has to plan.

    Large bursts of keys wait in separate lists, and are processed only when few other keys are due. Examples are the
    tasks of a large removed service, and all keys on a new leader.

    This has two benefits. A task that has stopped is removed in the same write that records its status, even while
    thousands of other tasks still have to be stopped. And no single dict has to hold a million keys.
    """

    __slots__ = ("_later", "soon")

    def __init__(self) -> None:
        self.soon: dict[Key, None] = {}
        """The keys to plan first, without duplicates, in the order in which they became due."""
        self._later: deque[Sequence[Key]] = deque()

    def __bool__(self) -> bool:
        return bool(self.soon or self._later)

    def add_in_front(self, batch: list[Key]) -> None:
        """Queue a batch of the loop's initial keys ahead of the batches that were already queued."""
        self._later.appendleft(batch)

    def add(self, keys: Iterable[Key]) -> None:
        """Add the keys that a store change made due."""
        if isinstance(keys, list) and len(keys) > KEYS_MAX:
            self._later.extend(keys[first : first + BATCH_SIZE] for first in range(0, len(keys), BATCH_SIZE))
        else:
            self.soon.update(dict.fromkeys(keys))

    def pop(self, limit: int) -> list[Key]:
        while self._later and len(self.soon) < limit:
            self.add(self._later.popleft())
        taken = list(islice(self.soon, limit))
        if len(taken) == len(self.soon):
            self.soon = {}
        else:
            for key in taken:
                del self.soon[key]
        return taken
