"""Decides which notifications are due for each alert's receiver, such as a webhook or an email address.

An issue is a cluster problem that needs attention. On the leader, ``shell/app.py`` periodically passes the list of
all current issues to this module.

Invariants:

- An issue is reported once after it has lasted for the alert's wait time, and once when it is resolved, even across
  leader changes.
- An issue that is resolved before the wait time has passed isn't reported, and doesn't shorten the next one's wait.
- An issue that keeps recurring must be absent for increasingly long before it counts as resolved.
- Issues that occur together are sent in one notification. An effect is never sent before its cause.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.features.alerts.records import Alert, AlertFormat
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.status.health_summary import BAD
from swarmbus.kit.model.status.issues import SAFE_MODE_ID, Issue, get_issue_rank
from swarmbus.kit.model.value import FrozenStruct

QUIET_S = 60.0
"""An issue that has been absent for this long is resolved. The time doubles with each recurrence."""
QUIET_MAX_S = 3600.0
FLAP_WINDOW_S = 6 * 3600.0
"""An issue that recurs within this time counts as flapping."""
GROUPING_FRACTION = 0.5
"""When a notification is due, it also includes issues that have lasted for this fraction of the alert's wait time."""
GAP_S = 60.0
"""Minimum time between two notifications to one receiver."""
RETRY_S, RETRY_MAX_S = 30.0, 3600.0
"""Initial and maximum delay between attempts after a failed delivery."""
REPEAT_S = 120.0
"""Interval for resending active issues to Alertmanager, which otherwise expires them."""
HEARTBEAT_S = 45.0
"""The first check after this time sends a heartbeat, so that a monitor with a period of a minute never misses one."""
REPORTED_MAX = 500
"""Maximum number of unresolved issues that an alert records as reported.

Others are reported after some are resolved.
"""


class TrackedIssue(Struct):
    """An issue and its history. Times are wall-clock seconds."""

    issue: Issue
    started_at: float
    bad_at: float | None = None
    """When the issue's severity became critical (``BAD``), or None if it isn't critical now."""
    gone_at: float | None = None
    """When the issue disappeared from the list of current issues, or None if it is currently present."""
    returns: int = 0

    def is_resolved(self, now: float) -> bool:
        return self.gone_at is not None and now - self.gone_at >= back_off_s(
            self.returns + 1, first_s=QUIET_S, max_s=QUIET_MAX_S
        )


class IssueTracker:
    """The issues that this leader has seen recently. A new leader starts from the issues that were already reported."""

    def __init__(self) -> None:
        self._known: dict[str, TrackedIssue] = {}

    def update(self, issues: Iterable[Issue], reported: Iterable[Issue], now: float) -> Mapping[str, TrackedIssue]:
        """Update the history with the current issues. ``reported`` contains the issues that were reported to receivers."""
        present, reported = {issue.key: issue for issue in issues}, tuple(reported)
        if any(issue.id == SAFE_MODE_ID for issue in present.values()):
            # In safe mode, a manager lists no other issues even if they still exist. Treat the reported ones as still
            # present.
            present = {issue.key: issue for issue in reported} | present
        for issue in reported:
            self._known.setdefault(issue.key, TrackedIssue(issue=issue, started_at=issue.since or now, gone_at=now))
        for key, issue in present.items():
            self._mark_present(key, issue, now)
        for key in [key for key in self._known if key not in present]:
            self._mark_absent(key, now)
        return self._known

    def _mark_present(self, key: str, issue: Issue, now: float) -> None:
        tracked = self._known.get(key)
        is_new = tracked is None or tracked.is_resolved(now)
        if tracked is None:
            tracked = self._known[key] = TrackedIssue(issue=issue, started_at=min(issue.since or now, now))
        elif is_new:
            tracked.returns += 1
        if tracked.gone_at is not None:
            # The issue has returned, so restart the delay before it triggers an alert. For a crash loop, ``since`` is
            # still the time of the first failure, so the delay counts from that failure.
            tracked.started_at = now if is_new else min(issue.since or now, now)
        if issue.severity != BAD:
            tracked.bad_at = None
        elif is_new or tracked.bad_at is None:
            tracked.bad_at = tracked.started_at if is_new else now
        else:
            tracked.bad_at = max(tracked.bad_at, tracked.started_at)
        tracked.issue, tracked.gone_at = issue, None

    def _mark_absent(self, key: str, now: float) -> None:
        tracked = self._known[key]
        if tracked.gone_at is None:
            tracked.gone_at = now
        elif now - tracked.gone_at > FLAP_WINDOW_S:
            del self._known[key]


class AlertNotification(FrozenStruct):
    """One notification to a receiver, with the most severe issues first."""

    firing: tuple[Issue, ...] = ()
    over: tuple[Issue, ...] = ()
    repeated: tuple[Issue, ...] = ()
    """Issues that were already reported and are sent again, because the receiver (Alertmanager) would expire them."""
    superseded: tuple[Issue, ...] = ()
    """The earlier reports of firing issues that have become more severe. Alertmanager treats them as separate alerts."""
    reported_causes: tuple[Issue, ...] = ()
    """The root causes of firing issues that were already reported. The text starts with them."""
    notices: tuple[Issue, ...] = ()
    """Outages that are reported afterward, so they neither fire nor resolve."""
    announced: tuple[str, ...] = ()
    """The alert's new ``announced``, if the notification contains a notice."""
    is_short: bool = False
    """Whether to omit all details, because the receiver rejected the full notification."""


class DeliveryState(Struct):
    """The delivery state of a receiver, as known to this leader."""

    next_at: float = 0.0
    """The earliest time for the next notification."""
    delivered_at: float = 0.0
    failures: int = 0

    def record_success(self, now: float) -> None:
        self.failures, self.delivered_at, self.next_at = 0, now, now + GAP_S

    def record_failure(self, now: float) -> None:
        self.failures += 1
        self.next_at = now + back_off_s(self.failures, first_s=RETRY_S, max_s=RETRY_MAX_S)


def plan_next_notification(
    alert: Alert,
    tracked_issues: Mapping[str, TrackedIssue],
    delivery: DeliveryState,
    now: float,
    notices: Sequence[Issue],
) -> AlertNotification | None:
    """Return the notification to send to a receiver now, or None if nothing is due."""
    if now < delivery.next_at:
        return None
    reported = {issue.key: issue for issue in alert.notified}
    over = tuple(
        issue for key, issue in reported.items() if (tracked := tracked_issues.get(key)) and tracked.is_resolved(now)
    )
    matching = {
        key: each
        for key, each in sorted(tracked_issues.items(), key=lambda item: _get_sort_key(item[1]))
        if each.gone_at is None and issue_matches_alert(alert, each.issue)
    }
    due = _select_due_issues(alert, matching, reported, now)
    # Limit how many new issues are recorded as reported. An issue that is sent again because it became more severe is
    # already recorded, so it needs no additional capacity.
    capacity = max(0, REPORTED_MAX + len(over) - len(reported))
    admitted = {*reported, *[issue.key for issue in due if issue.key not in reported][:capacity]}
    firing = {issue.key: issue for issue in due if issue.key in admitted}
    causes = {issue.caused_by for issue in firing.values()}
    unchanged = [each.issue for key, each in matching.items() if key in reported and key not in firing]
    is_repeated = alert.format is AlertFormat.ALERTMANAGER_API and (
        bool(firing or over) or now - delivery.delivered_at >= REPEAT_S
    )
    message = AlertNotification(
        firing=tuple(firing.values()),
        over=over,
        repeated=tuple(_with_reported_labels(issue, reported[issue.key]) for issue in unchanged if is_repeated),
        superseded=tuple(reported[key] for key in firing if key in reported),
        reported_causes=tuple(issue for issue in unchanged if issue.key in causes),
    )
    message = _add_notices(alert, message, notices)
    return None if message == AlertNotification() else message


def _add_notices(alert: Alert, message: AlertNotification, notices: Sequence[Issue]) -> AlertNotification:
    """Add the new notices. If a node was reported as down, its notice only adds to the resolution of that issue."""
    down = {issue.id for issue in alert.notified if issue.kind == "node"} - {issue.id for issue in message.over}
    known = {each.id for each in notices}.intersection(alert.announced)
    if not (due := [each for each in notices if each.id not in known and each.object_id not in down]):
        return message
    message = replace(message, announced=(*sorted(known), *(each.id for each in due)))
    if alert.format in {AlertFormat.ALERTMANAGER, AlertFormat.ALERTMANAGER_API}:
        # In these formats, a notice is an alert of its own, which would report the same outage again.
        returned = {issue.id for issue in message.over if issue.kind == "node"}
        due = [each for each in due if each.object_id not in returned]
    if alert.format is AlertFormat.ALERTMANAGER:
        # A webhook's receiver expires nothing, so the notice fires, and is then resolved like any absent issue.
        return replace(message, firing=(*message.firing, *due))
    return replace(message, notices=tuple(due))


def _get_sort_key(tracked: TrackedIssue) -> tuple[object, ...]:
    return bool(tracked.issue.caused_by), get_issue_rank(tracked.issue), tracked.started_at


def _select_due_issues(
    alert: Alert, matching: Mapping[str, TrackedIssue], reported: Mapping[str, Issue], now: float
) -> list[Issue]:
    """Return the issues to report now, with root causes first. If one is due, so are its cause and all its effects."""
    lasted_s = {key: _unreported_for_s(reported.get(key), each, now) for key, each in matching.items()}
    if max(lasted_s.values(), default=-1.0) < alert.wait_s:
        return []
    unreported = [each.issue for key, each in matching.items() if lasted_s[key] >= 0]
    causes = {
        issue.caused_by or issue.key for issue in unreported if lasted_s[issue.key] >= alert.wait_s * GROUPING_FRACTION
    }
    return [issue for issue in unreported if (issue.caused_by or issue.key) in causes]


def _with_reported_labels(issue: Issue, reported: Issue) -> Issue:
    """Return an issue with the fields by which Alertmanager identifies it, as they were when it was reported."""
    return replace(issue, severity=reported.severity, name=reported.name, stack=reported.stack)


def issue_matches_alert(alert: Alert, issue: Issue) -> bool:
    return (not alert.kinds or issue.kind in alert.kinds) and (not alert.stacks or issue.stack in alert.stacks)


def mark_alert_delivered(alert: Alert, message: AlertNotification) -> Alert:
    """Return the alert, updated to record that a notification was delivered."""
    reported = {issue.key: issue for issue in alert.notified}
    for issue in message.over:
        reported.pop(issue.key, None)
    reported |= {issue.key: replace(issue, last_log_lines="", commands=()) for issue in message.firing}
    notified = tuple(reported.values())
    return replace(
        alert, notified=notified, announced=message.announced or alert.announced, problem="", failing_since=0.0
    )


def mark_alert_delivery_failed(alert: Alert, problem: str, now: float) -> Alert:
    if alert.format is AlertFormat.HEARTBEAT and alert.problem.partition(": ")[0] == problem.partition(": ")[0]:
        return alert  # A response with a request ID would otherwise cause a write every minute.
    return replace(alert, problem=problem, failing_since=alert.failing_since or now)


def _unreported_for_s(reported: Issue | None, tracked: TrackedIssue, now: float) -> float:
    """Return the number of seconds for which an issue, or an increase in its severity, has gone unreported.

    Returns a negative value if there is nothing new to report.
    """
    if reported is None:
        return now - tracked.started_at
    return now - tracked.bad_at if tracked.bad_at is not None and reported.severity != BAD else -1.0
