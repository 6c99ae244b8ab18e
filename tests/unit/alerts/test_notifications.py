"""Tests for alert timing in virtual time: one notification when an issue persists, and one when it's resolved."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from swarmbus.features.alerts.core.notifications import (
    GAP_S,
    QUIET_S,
    REPEAT_S,
    REPORTED_MAX,
    RETRY_MAX_S,
    AlertNotification,
    DeliveryState,
    IssueTracker,
    mark_alert_delivered,
    plan_next_notification,
)
from swarmbus.features.alerts.records import Alert, AlertFormat
from swarmbus.kit.model.status.issues import SAFE_MODE_ID, Issue

CHECK_INTERVAL_S = 10.0
OPS = Alert(name="ops", to="https://example.org/…", format=AlertFormat.JSON, wait_s=60)


def issue(
    name: str = "web", *, kind: str = "service", severity: str = "bad", since: float = 0.0, stack: str = ""
) -> Issue:
    return Issue(kind=kind, id=name, name=name, severity=severity, since=since, stack=stack, text=f"{name} fails")


class Leader:
    """Checks the issues every ten seconds, and notifies a receiver according to the alert rules."""

    def __init__(self, alert: Alert = OPS) -> None:
        self.alert = alert
        self.now = 1_000_000.0
        self.received: list[tuple[list[str], list[str]]] = []
        self.messages: list[AlertNotification] = []
        self.attempts: list[float] = []
        self.is_up = True
        self.take_over()

    def take_over(self) -> None:
        """Simulate a leader change, after which only the stored state remains."""
        self._tracker, self._contact = IssueTracker(), DeliveryState()

    def run_for(self, seconds: float, *current: Issue) -> None:
        for _ in range(round(seconds / CHECK_INTERVAL_S)):
            self.check(current)
            self.now += CHECK_INTERVAL_S

    def check(self, current: Iterable[Issue]) -> None:
        issues = self._tracker.update(current, self.alert.notified, self.now)
        message = plan_next_notification(self.alert, issues, self._contact, self.now, notices=())
        if message is None:
            return
        self.attempts.append(self.now)
        if not self.is_up:
            self._contact.record_failure(self.now)
            return
        self._contact.record_success(self.now)
        self.alert = mark_alert_delivered(self.alert, message)
        self.messages.append(message)
        self.received.append(([each.name for each in message.firing], [each.name for each in message.over]))


def test_persistent_issue_causes_one_notification_when_it_starts_and_one_when_resolved() -> None:
    leader = Leader()
    leader.run_for(50, issue())
    assert leader.received == []
    leader.run_for(3 * 86400, issue())
    assert leader.received == [(["web"], [])], "no reminder may be sent"
    leader.run_for(50)
    assert len(leader.received) == 1
    leader.run_for(86400)
    assert leader.received == [(["web"], []), ([], ["web"])]


def test_transient_issue_is_not_notified() -> None:
    leader = Leader()
    leader.run_for(40, issue())
    leader.run_for(600)
    assert leader.received == []


def test_new_leader_neither_repeats_nor_delays_notifications() -> None:
    leader = Leader()
    leader.run_for(120, issue("told"))
    leader.take_over()
    started_at = leader.now
    leader.run_for(30, issue("told"), issue("new", since=started_at))
    leader.take_over()
    leader.run_for(40, issue("told"), issue("new", since=started_at))
    assert leader.received == [(["told"], []), (["new"], [])]
    leader.take_over()
    leader.run_for(QUIET_S + 20, issue("new", since=started_at))
    assert leader.received[2:] == [([], ["told"])]


def test_issue_is_not_reported_resolved_just_because_new_leader_has_not_seen_it_yet() -> None:
    leader = Leader()
    leader.run_for(120, issue("port"))
    leader.take_over()
    leader.run_for(30)
    leader.run_for(600, issue("port"))
    assert leader.received == [(["port"], [])]


def test_node_failure_with_forty_services_sends_one_message() -> None:
    leader = Leader()
    node = issue("n2", kind="node", since=leader.now)
    services = [issue(f"s{number}", since=leader.now + number / 2) for number in range(40)]
    leader.run_for(20, node)
    leader.run_for(600, node, *services)
    assert len(leader.received) == 1
    firing, _ = leader.received[0]
    assert firing[0] == "n2"
    assert len(firing) == 41
    leader.run_for(600)
    assert [len(over) for _, over in leader.received] == [0, 41]


def test_flapping_issue_sends_limited_notifications() -> None:
    leader = Leader()
    for _ in range(100):
        leader.run_for(180, issue())
        leader.run_for(180)
    assert 3 <= len(leader.received) <= 9, "expected 3 to 9 notifications in ten hours"
    leader.run_for(7200)
    assert leader.received[-1] == ([], ["web"])


def test_new_issue_is_notified_promptly_while_another_flaps() -> None:
    leader = Leader()
    for _ in range(5):
        leader.run_for(90, issue())
        leader.run_for(90)
    started_at = leader.now
    leader.run_for(60 + GAP_S + CHECK_INTERVAL_S, issue("db"))
    assert ["db"] in [firing for firing, _ in leader.received]
    assert leader.attempts[-1] - started_at <= 60 + GAP_S


def test_failed_delivery_is_retried_with_backoff_and_includes_only_unresolved_issues() -> None:
    leader = Leader()
    leader.is_up = False
    leader.run_for(6 * 3600, issue("web"))
    pauses = [later - earlier for earlier, later in zip(leader.attempts, leader.attempts[1:], strict=False)]
    assert pauses[:3] == [30, 60, 120]
    assert pauses == sorted(pauses)
    assert pauses[-1] == RETRY_MAX_S
    leader.run_for(600)
    leader.run_for(600, issue("db"))
    leader.is_up = True
    leader.run_for(RETRY_MAX_S, issue("db"))
    assert leader.received == [(["db"], [])], "issues that were resolved in the meantime must not be sent"


def test_issue_is_notified_again_when_severity_rises_but_not_when_it_falls() -> None:
    leader = Leader()
    disk = issue("n1", kind="disk", severity="warn")
    leader.run_for(300, disk)
    leader.run_for(50, replace(disk, severity="bad"))
    assert len(leader.received) == 1
    leader.run_for(300, replace(disk, severity="bad"))
    leader.run_for(300, disk)
    leader.run_for(300, replace(disk, severity="bad"))
    assert leader.received == [(["n1"], []), (["n1"], [])]


@pytest.mark.parametrize(
    ("kinds", "stacks", "expected"),
    [((), (), ["n2", "a", "b"]), (("node",), (), ["n2"]), ((), ("shop",), ["b"]), (("node",), ("shop",), [])],
)
def test_alert_filters_issues_by_kind_and_stack(
    kinds: tuple[str, ...], stacks: tuple[str, ...], expected: list[str]
) -> None:
    leader = Leader(replace(OPS, kinds=kinds, stacks=stacks))
    leader.run_for(300, issue("n2", kind="node"), issue("a"), issue("b", stack="shop"))
    assert [name for firing, _ in leader.received for name in firing] == expected


def test_alert_stores_limited_number_of_issues() -> None:
    leader = Leader()
    leader.run_for(600, *(issue(f"s{number}") for number in range(REPORTED_MAX + 100)))
    assert [len(firing) for firing, _ in leader.received] == [REPORTED_MAX]
    leader.run_for(600, *(issue(f"s{number}") for number in range(50, REPORTED_MAX + 100)))
    assert len(leader.alert.notified) == REPORTED_MAX


def test_alertmanager_is_notified_repeatedly_without_store_writes() -> None:
    leader = Leader(replace(OPS, format=AlertFormat.ALERTMANAGER_API))
    leader.run_for(70, issue())
    stored_alert = leader.alert
    leader.run_for(600, replace(issue(), text="web fails still"))
    assert leader.alert == stored_alert
    assert len(leader.messages) == 1 + 600 // REPEAT_S
    assert leader.messages[-1].repeated[0].text == "web fails still"


def test_entering_safe_mode_does_not_mark_other_alerts_resolved() -> None:
    leader = Leader()
    leader.run_for(120, issue())
    leader.run_for(600, issue(SAFE_MODE_ID, kind="node"))
    assert leader.received == [(["web"], []), ([SAFE_MODE_ID], [])]
    leader.run_for(600, issue())
    assert leader.received[2:] == [([], [SAFE_MODE_ID])]


@pytest.mark.parametrize("has_start_time", [False, True])
def test_notification_delay_is_measured_from_start_of_current_occurrence_of_issue(has_start_time: bool) -> None:
    leader = Leader()
    for pause_s in (30, 100, 100, 200, 20):
        leader.run_for(50, issue(since=leader.now * has_start_time))
        leader.run_for(pause_s)
    assert leader.received == []
    started_at = leader.now
    leader.run_for(100, issue(since=started_at * has_start_time))
    assert leader.attempts == [started_at + 60]


def test_crash_loop_is_notified_although_issue_disappears_between_crashes() -> None:
    leader = Leader()
    crash_loop = issue(since=leader.now)
    for _ in range(3):
        leader.run_for(10, crash_loop)
        leader.run_for(20)
    assert leader.received == [(["web"], [])]


def test_new_issue_is_sent_in_same_notification_as_issue_that_caused_it() -> None:
    leader = Leader()
    node = issue("n2", kind="node")
    leader.run_for(60, node)
    leader.run_for(600, replace(issue("db"), caused_by=node.key), node)
    assert leader.received == [(["n2", "db"], [])]


def test_later_notification_refers_to_root_cause_that_was_already_reported() -> None:
    leader = Leader()
    node = issue("n2", kind="node")
    leader.run_for(300, node)
    leader.run_for(300, replace(issue("db"), caused_by=node.key), node)
    assert leader.received == [(["n2"], []), (["db"], [])]
    assert leader.messages[-1].reported_causes == (node,)


def test_alertmanager_has_one_active_severity_per_issue() -> None:
    leader = Leader(replace(OPS, format=AlertFormat.ALERTMANAGER_API))
    for severity in ("warn", "bad", "warn"):
        leader.run_for(300, issue(severity=severity))
    leader.run_for(300)
    active: set[str] = set()
    for message in leader.messages:
        active |= {each.severity for each in (*message.firing, *message.repeated)}
        active -= {each.severity for each in (*message.superseded, *message.over)}
        assert len(active) == (0 if message.over else 1)


def test_unresolved_issues_are_resent_to_alertmanager_even_while_new_issues_keep_arriving() -> None:
    leader = Leader(replace(OPS, format=AlertFormat.ALERTMANAGER_API))
    for count in range(1, 10):
        leader.run_for(70, *(issue(f"s{number}") for number in range(count)))
    assert all("s0" in {each.name for each in (*message.firing, *message.repeated)} for message in leader.messages)
