"""Holds what the leader has observed of one canary release: the analysis, and the time spent in the current step.

None of this is stored, so a new leader observes the current step from its start.

Invariant: a step's timer counts only time that every gateway has reported on, so lost reports never count as success.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from swarmbus.dispatcher.core.canary.analysis import CanaryAnalysis, Check
from swarmbus.dispatcher.core.canary.slots import CanarySlots
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.canary_results import CanaryCheck
from swarmbus.kit.model.scaling_specs import CanaryStep

WARM_UP_S = 30.0
"""Latency isn't judged for this long after a step or a canary task starts, or for a quarter of a shorter step."""
NODE_TIMEOUT_S = 7.0
"""If a canary task's node is silent for this long plus one report interval, its errors are attributed to the node."""
ALIVE_PERIODS = 3
"""A failed check takes effect when each canary task's node has been alive within this many evaluations before it."""
CHECKED_TASKS_MAX = 10
"""The number of canary tasks that a check covers."""


class CanaryObservation:
    def __init__(self, version: int, analysis: CanaryAnalysis, now: float) -> None:
        self.version = version
        self.analysis = analysis
        self.slots = CanarySlots(needed=0)
        self.are_slots_stale = True
        self.next_evaluation = now
        self.failure = ""
        """Describes the check that failed."""
        self.failed_check: Check | None = None
        self.check: CanaryCheck | None = None
        """The check of the current step and tasks, if one was requested."""
        self.clear_at = now
        """The time of the last evaluation without doubt."""
        self._has_early_errors = False
        self._failed_at = 0.0
        self._created_at = self._warm_up_start = now
        self._step: object = None
        self._counting_since: float | None = None
        """When the timer last started, or None while it is stopped."""
        self._elapsed_s = 0.0
        """The step's time before the timer last started."""
        self._reported_s: dict[NodeId, float] = {}
        self._reports: Counter[NodeId] = Counter()
        """The number of each gateway's reports since the last evaluation."""
        self._had_reports = True

    # -- the step's timer

    def set_slots(self, slots: CanarySlots, now: float) -> None:
        if slots.running.keys() - self.slots.running.keys():
            self._warm_up_start = now
        if slots.running.keys() != self.slots.running.keys():
            self.check = None
        self.slots, self.are_slots_stale = slots, False

    def set_step(self, step: object, now: float, *, is_counting: bool) -> None:
        """Start or stop the timer. A ``step`` that differs from the previous one resets the timer."""
        if step != self._step:
            self._step, self._warm_up_start = step, now
            self._reset_timer()
        if is_counting and self._counting_since is None:
            self._counting_since = now
        elif not is_counting:
            self._elapsed_s, self._counting_since = self.get_elapsed_s(now), None

    def _reset_timer(self) -> None:
        self._counting_since, self._elapsed_s, self._reported_s = None, 0.0, {}
        self.check = None

    def record_report(self, node: NodeId, duration_s: float, now: float) -> None:
        self._reports[node] += 1
        if self._counting_since is not None:
            covered_s = min(duration_s, max(0.0, now - self._counting_since))
            self._reported_s[node] = self._reported_s.get(node, 0.0) + covered_s

    def get_elapsed_s(self, now: float) -> float:
        return self._elapsed_s + (0.0 if self._counting_since is None else now - self._counting_since)

    def get_observed_s(self, gateways: Collection[NodeId], now: float) -> float:
        """Return the seconds of the step that all of these gateways have reported on."""
        return min(self.get_elapsed_s(now), min((self._reported_s.get(node, 0.0) for node in gateways), default=0.0))

    def list_lagging_gateways(self, gateways: Iterable[NodeId], lag_s: float, now: float) -> list[NodeId]:
        return [node for node in gateways if self._reported_s.get(node, 0.0) < self.get_elapsed_s(now) - lag_s]

    # -- the verdict

    def evaluate(self, step: CanaryStep, seen_at: Mapping[NodeId, float], interval_s: float, now: float) -> None:
        """Score the latest reports. ``seen_at`` has the time of each node's last heartbeat or report."""
        # Jitter can leave one evaluation without reports, and put two of a gateway's reports in the next.
        periods = 1 if self._had_reports else min(2, max(self._reports.values(), default=1))
        self._had_reports = bool(self._reports)
        self._reports.clear()
        warm_s = now - self._warm_up_start - min(WARM_UP_S, step.duration_s / 4)
        check = self.analysis.evaluate(warm_s=warm_s, periods=periods)
        if check is not None and not self.failure:
            self.failure, self._failed_at = self.analysis.describe_failure(check), now
            self.failed_check = check
            self._has_early_errors = check in {Check.ERRORS, Check.MISSING} and now - self._warm_up_start < WARM_UP_S
        if self._get_oldest_contact(seen_at) < now - NODE_TIMEOUT_S - interval_s:
            self.discard_evidence()
        self.clear_at = self.clear_at if self.analysis.is_in_doubt else now

    def request_check(self, service: Service, now: float) -> CanaryCheck:
        """Return the check of the current tasks, which the first call requests."""
        if self.check is None:
            tasks = tuple(sorted(self.slots.running)[:CHECKED_TASKS_MAX])
            self.check = CanaryCheck(service, tasks, self.slots.stable_task, now)
        return self.check

    def record_failed_check(self, text: str, now: float) -> None:
        self.failure, self.failed_check, self._failed_at, self._has_early_errors = text, None, now, False

    def discard_evidence(self, *, is_accepted: bool = False) -> None:
        """Observe the step again from its start if there is evidence that a node may have caused or a user accepts."""
        if self.failure or self.analysis.is_in_doubt:
            self.failure, self.failed_check = "", None
            self.analysis.discard_evidence(is_accepted=is_accepted)
            self._reset_timer()

    def is_failure_confirmed(self, seen_at: Mapping[NodeId, float], interval_s: float) -> bool:
        """Return whether a check has failed while the canary tasks' nodes were alive.

        A crashed node causes errors long before it is marked as down.
        """
        return bool(self.failure) and self._get_oldest_contact(seen_at) > self._failed_at - ALIVE_PERIODS * interval_s

    @property
    def may_have_started_too_early(self) -> bool:
        """Whether the failure could come from tasks that got requests before they were listening."""
        canary = self.analysis.canary
        rejected = min(canary.errors, canary.total - sum(canary.latencies))  # Only an HTTP response has a latency.
        return self._has_early_errors and rejected >= 0.9 * canary.total

    def _get_oldest_contact(self, seen_at: Mapping[NodeId, float]) -> float:
        times = (max(seen_at.get(node, 0.0), self._created_at) for node in self.slots.running.values())
        return min(times, default=float("inf"))
