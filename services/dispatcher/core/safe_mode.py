"""Decides when a repeatedly failing dispatcher enters safe mode, in which it temporarily serves only the control API.

If a bug makes one stored object crash or stall the dispatcher, every new leader reads the same object and fails too. In
safe mode, the leader runs no control loops and builds no route tables, which lets an admin remove the object. To nodes,
this looks like a cluster without a leader: tasks, routes, and networks stay as they are.

All loops pause, not only the one that failed, because the loops depend on each other. For example, without the loop
that pins volumes, the scheduler would start a task on a node that doesn't have its data.

Invariants:

- Safe mode always lasts for a limited time.
- Apart from user requests, the only writes in safe mode delete the tasks and spec versions of removed services.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import islice
from typing import Final

from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import (
    Config,
    Network,
    Node,
    Object,
    Resource,
    Secret,
    Service,
    SpecVersion,
    Task,
    Volume,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.health_summary import BAD
from swarmbus.kit.model.status.issues import SAFE_MODE_ID, Issue
from swarmbus.kit.model.status.remedy import Remedy, join_remedies, suggest, swarmctl
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import TABLE_OF, Table
from swarmbus.kit.state.transaction import OPS_MAX, Op, build_remove_op

PAUSE_FIRST_S: Final = 30.0
PAUSE_MAX_S: Final = 600.0
"""Safe mode lasts twice as long after each further failure, up to this time."""
EXPIRY_S: Final = 1800.0
"""Recorded failures expire after this time without another one."""
FAILURES_MAX: Final = 20
SUSPECTS_MAX: Final = 3

_Removable = Service | Config | Secret | Network | Volume | Resource | Node


class DispatcherFailureCause(StrEnum):
    """How a dispatcher failed."""

    CRASH = "crash"
    """An unhandled exception terminated the process."""
    STALL = "stall"
    """The process made no progress, and then died or lost its leadership."""
    KILL = "kill"
    """The process died right after it became the leader, for example because the host ran out of memory."""


_THRESHOLD: Final = 5
_WEIGHTS: Final = {DispatcherFailureCause.STALL: 3, DispatcherFailureCause.CRASH: 2, DispatcherFailureCause.KILL: 1}
"""Each failure's contribution toward ``_THRESHOLD``: two stalls, three crashes, or five kills start safe mode.

A stall has the highest weight because it wastes the most time. A kill has the lowest because it is the weakest evidence
of a bug.
"""


class CrashSuspectObject(Value):
    """An object that the dispatcher was processing when it failed."""

    table: Table
    id: str
    name: str

    def __str__(self) -> str:
        return f"{self.table.value} {self.name or self.id}"


class DispatcherFailure(Value):
    """One failure of the dispatcher on this manager."""

    cause: DispatcherFailureCause
    at: float
    """Wall-clock seconds since the epoch."""
    suspects: tuple[CrashSuspectObject, ...] = ()
    method: str = ""
    """The request that was being handled, if any."""
    location: str = ""
    """The innermost line of swarmbus code on the stack at the time of the failure."""


def filter_recent_failures(failures: Sequence[DispatcherFailure], now: float) -> tuple[DispatcherFailure, ...]:
    """Return the recorded failures that haven't expired."""
    return tuple(failures[-FAILURES_MAX:]) if failures and now < failures[-1].at + EXPIRY_S else ()


def remaining_pause_s(failures: Sequence[DispatcherFailure], now: float) -> float:
    """Return the remaining duration of safe mode after these failures, or 0 if they don't require it."""
    score, pause_s = 0, 0.0
    for failure in failures:
        score += _WEIGHTS[failure.cause]
        if score >= _THRESHOLD:
            pause_s = min(PAUSE_MAX_S, max(PAUSE_FIRST_S, 2 * pause_s))
    return max(0.0, pause_s - max(0.0, now - failures[-1].at)) if pause_s else 0.0


def find_crash_suspect_objects(state: StoreState, frames: Iterable[Iterable[object]]) -> tuple[CrashSuspectObject, ...]:
    """Return the stored objects that the dispatcher was processing, taken from the innermost stack frame that has any.

    ``frames`` contains the values of each frame's local variables. A task or spec is reported as its service. Nodes are
    reported only if no frame contains another kind of object.
    """
    nodes: tuple[CrashSuspectObject, ...] = ()
    for values in frames:
        objects: list[_Removable] = [
            obj for value in values if (obj := _find_removable_object(state, value)) is not None
        ]
        found = dict.fromkeys(
            CrashSuspectObject(table=TABLE_OF[type(each)], id=each.id, name=each.name) for each in objects
        )
        if others := tuple(each for each in found if each.table is not Table.NODE):
            return others[:SUSPECTS_MAX]
        nodes = nodes or tuple(found)
    return nodes[:SUSPECTS_MAX]


def _find_removable_object(state: StoreState, value: object) -> _Removable | None:
    match value:
        case Task() | SpecVersion():
            return state.services.get(value.service_id)
        case ServiceSpec():
            return state.find_service_by_name(value.annotations.name)
        case Service() | Config() | Secret() | Network() | Volume() | Resource() | Node():
            return value if state.get(TABLE_OF[type(value)], value.id) is not None else None
        case _:
            return None


def may_be_repaired(state: StoreState, failure: DispatcherFailure, user_events: Iterable[ObjectChangeEvent]) -> bool:
    """Return whether to leave safe mode early, because a user may have fixed the cause.

    That is the case if a suspected object was changed or removed. Removing any other object also counts, because the
    suspected objects may not be the cause.
    """
    ids = {suspect.id for suspect in failure.suspects}
    return any(event.new is None or event.object.id in ids for event in user_events) or any(
        state.get(suspect.table, suspect.id) is None for suspect in failure.suspects
    )


def plan_removed_service_cleanup(state: StoreState, services: Iterable[ServiceId]) -> tuple[Op, ...]:
    """Return the operations that delete the tasks and spec versions of those ``services`` that no longer exist.

    A spec version contains the same data that made its service crash the dispatcher. It must be deleted in safe mode,
    because the control loops would read it before they deleted it.
    """

    def iter_orphaned_objects() -> Iterator[Object]:
        for service in sorted(services):
            if service not in state.services:
                yield from state.tasks_of_service(service).values()
                yield from state.get_spec_versions(service).values()

    return tuple(map(build_remove_op, islice(iter_orphaned_objects(), OPS_MAX)))


class SafeModeStatus(Value):
    """The description of safe mode that users see."""

    manager: str
    failures: tuple[DispatcherFailure, ...]
    remaining_s: float

    def as_issue(self) -> Issue:
        text = f"manager {self.manager} is in safe mode: {self._explanation}"
        since = self.failures[0].at
        return Issue(
            kind="node",
            id=SAFE_MODE_ID,
            name=self.manager,
            severity=BAD,
            since=since,
            text=text,
            **self._suggested_fix.fields,
        )

    def as_finding(self) -> Issue:
        return Issue(
            about=f"manager {self.manager}",
            state="safe mode",
            waits_for=f"safe mode to end: {self._explanation}",
            since=self.failures[0].at,
            **self._suggested_fix.fields,
        )

    @property
    def _explanation(self) -> str:
        suspects = ", ".join(map(str, self.failures[-1].suspects))
        last = f", most recently while processing {suspects}" if suspects else ""
        return (
            f"its dispatcher failed {len(self.failures)} times{last}; running tasks continue, but scheduling is paused"
        )

    @property
    def _suggested_fix(self) -> Remedy:
        suspects = self.failures[-1].suspects
        commands = join_remedies(" or ", (swarmctl(each.table.value, "rm", each.name or each.id) for each in suspects))
        action = (
            suggest("run ", commands)
            if suspects
            else suggest("find the latest change with ", swarmctl("events --since 1h"), " and remove that object")
        )
        retry = f"the dispatcher retries after any removal, or in {self.remaining_s:.0f} seconds"
        return suggest(
            "if the failures continue, ", action, f"; {retry} (see docs/troubleshooting/disaster-recovery.md)"
        )
