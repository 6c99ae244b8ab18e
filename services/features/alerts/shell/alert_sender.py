"""Checks the cluster for issues and sends the notifications that are due, while this manager is the leader.

Each receiver has its own asyncio task, so a slow receiver doesn't delay the others.

Invariant: a delivery is recorded in the cluster store before the same notification can be planned again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import chain

import msgspec
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.alerts.core import notifications
from swarmbus.features.alerts.core.formats import TEST
from swarmbus.features.alerts.messages import DESTINATION, GET_PAUSE, NOTICES, AlertNotices
from swarmbus.features.alerts.records import (
    Alert,
    AlertFormat,
    address_secret_name,
    alert_resource_name,
    decode_alert,
)
from swarmbus.features.alerts.shell.alert_delivery import NotificationTransport
from swarmbus.features.alerts.shell.failures import DeliveryFailed, PartlyDelivered
from swarmbus.kit.bus.reconnect import SharedConnection
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.messages.control import GetRequest
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.extensions import ResourceSpec
from swarmbus.kit.model.status.issues import SAFE_MODE_ID, Issue
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.store.client import StoreClient

WITH_LOGS_MAX = 5
"""Maximum number of issues in one notification for which a task's last log lines are fetched."""


class AlertSender:
    def __init__(
        self,
        clock: Clock,
        raft: StoreClient,
        dispatcher: SharedConnection,
        client: Client,
        receivers: NotificationTransport,
        tasks: TaskOwner,
    ) -> None:
        self._clock = clock
        self._raft = raft
        self._dispatcher = dispatcher
        self._client = client
        self._receivers = receivers
        self._tasks = tasks
        self._tracker = notifications.IssueTracker()
        self._deliveries: dict[str, notifications.DeliveryState] = {}
        self._busy: dict[str, asyncio.Task[None]] = {}
        """The deliveries in progress, by alert name."""
        self._unsaved: dict[str, Alert] = {}
        """Delivery results that haven't been written to the store yet."""
        self._heartbeats_due: dict[str, float] = {}
        """By alert name, on the monotonic clock. Failures cause no backoff, which would look like an outage."""
        self._log = Log("alerts")

    async def check(self) -> None:
        """Start the deliveries that are due. Raises SwarmError on failure, including a loss of leadership."""
        await self._raft.read_barrier()
        # Skip the alerts whose delivery is in progress now, because the state that is read for them below may be stale.
        busy = set(self._busy)
        for alert in [alert for name, alert in self._unsaved.items() if name not in busy]:
            await self._save_delivery_result(alert)
        alerts, issues = await self._client.alerts.list(), await self._client.issues.list()
        dispatcher = await self._dispatcher.get_connection()
        if (await dispatcher.call(GET_PAUSE, Empty())).is_paused:
            return
        notices = (await self._fetch_notices()).by_alert
        self._heartbeats_due = {name: at for name, at in self._heartbeats_due.items() if at > self._clock.monotonic()}
        now = self._clock.wall()
        tracked_issues = self._tracker.update(issues, chain.from_iterable(alert.notified for alert in alerts), now)
        self._deliveries = {alert.name: self._get_delivery_state(alert) for alert in alerts}
        for alert in alerts:
            if alert.name in busy:
                continue
            delivery = self._deliveries[alert.name]
            if alert.format is AlertFormat.HEARTBEAT:
                message = self._plan_heartbeat(alert, issues)
            else:
                own = notices.get(alert.name, ())
                message = notifications.plan_next_notification(alert, tracked_issues, delivery, now, own)
            if message is not None:
                work = self._deliver_and_record_result(alert, message, delivery)
                self._busy[alert.name] = self._tasks.spawn(f"to {alert.name}", work)

    def _plan_heartbeat(self, alert: Alert, issues: tuple[Issue, ...]) -> notifications.AlertNotification | None:
        """Return an empty notification if a heartbeat is due. A leader in safe mode repairs nothing, so it sends none."""
        if alert.name in self._heartbeats_due or any(issue.id == SAFE_MODE_ID for issue in issues):
            return None
        self._heartbeats_due[alert.name] = self._clock.monotonic() + notifications.HEARTBEAT_S
        return notifications.AlertNotification()

    async def _fetch_notices(self) -> AlertNotices:
        """Return no notices after an error, which must not delay the open issues."""
        try:
            return await (await self._dispatcher.get_connection()).call(NOTICES, Empty())
        except SwarmError as error:
            self._log.debug("failed to list notices, will retry", cause=str(error))
            return AlertNotices()

    async def wait_for_deliveries(self, timeout_s: float) -> None:
        """Wait for deliveries in progress to finish and be recorded, so that the next leader doesn't repeat them."""
        if self._busy:
            await asyncio.wait(self._busy.values(), timeout=timeout_s)
        for task in self._busy.values():
            task.cancel()

    async def send_test_notification(self, name: str) -> str:
        """Send a test notification. Raises NotFound or FailedPrecondition."""
        alert = await self._client.alerts.get(name)
        try:
            response = await self._send_if_still_leader(alert, TEST)
        except DeliveryFailed as failure:
            problem, now = str(failure), self._clock.wall()
            await self._update_stored_alert(name, lambda x: notifications.mark_alert_delivery_failed(x, problem, now))
            raise FailedPrecondition(f"failed to deliver the test message to {alert.to}: {failure}") from None
        # The receiver works, so cancel its backoff to let pending notifications be sent immediately.
        self._deliveries.get(name, notifications.DeliveryState()).next_at = 0.0
        if alert.problem:
            # Clear only the alert's failure fields, because a notification may have been delivered and recorded during
            # the test.
            await self._update_stored_alert(name, lambda stored: replace(stored, problem="", failing_since=0.0))
        return response

    def _get_delivery_state(self, alert: Alert) -> notifications.DeliveryState:
        """Return an alert's delivery state, which is reset if the alert was recreated."""
        known = self._deliveries.get(alert.name, notifications.DeliveryState())
        is_recreated = known.failures > 0 and not alert.problem and alert.name not in self._busy
        return notifications.DeliveryState() if is_recreated else known

    async def _deliver_and_record_result(
        self, alert: Alert, message: notifications.AlertNotification, delivery: notifications.DeliveryState
    ) -> None:
        before = alert
        try:
            message = replace(message, firing=await self._with_log_lines(message.firing))
            try:
                await self._send_if_still_leader(alert, message)
            except DeliveryFailed as failure:
                now = self._clock.wall()
                if isinstance(failure, PartlyDelivered):
                    delivery.record_success(now)
                    alert = replace(
                        notifications.mark_alert_delivered(alert, message), failing_since=alert.failing_since
                    )
                else:
                    delivery.record_failure(now)
                alert = notifications.mark_alert_delivery_failed(alert, str(failure), now)
                self._log.warning("failed to deliver alert", alert=alert.name, to=alert.to, cause=str(failure))
            else:
                delivery.record_success(self._clock.wall())
                alert = notifications.mark_alert_delivered(alert, message)
                if alert.format is not AlertFormat.HEARTBEAT or before.problem:
                    self._log.info("alert sent", alert=alert.name, begun=len(message.firing), over=len(message.over))
            if alert != before:
                with suppress(SwarmError):  # Ignore a failed write, because the next periodic check retries it.
                    await self._save_delivery_result(alert)
        except SwarmError as error:
            self._log.debug("failed to process alert, will retry", alert=alert.name, cause=str(error))
        finally:
            self._busy.pop(alert.name, None)

    async def _with_log_lines(self, issues: tuple[Issue, ...]) -> tuple[Issue, ...]:
        """Add the last log lines of failed tasks to the first few issues."""
        selected = [issue for issue in issues if issue.task][:WITH_LOGS_MAX]
        lines = await asyncio.gather(*(self._client.last_log_lines(issue.task) for issue in selected))
        logs = {issue.task: "\n".join(each) for issue, each in zip(selected, lines, strict=True)}
        return tuple(replace(issue, last_log_lines=logs.get(issue.task, "")) for issue in issues)

    async def _send_if_still_leader(self, alert: Alert, message: notifications.AlertNotification) -> str:
        """Deliver a message. Raises DeliveryFailed, or Unavailable if another manager has become the leader."""
        dispatcher = await self._dispatcher.get_connection()
        to = await dispatcher.call(DESTINATION, GetRequest(ref=alert.name))
        if not to.address:
            name = address_secret_name(alert.name)
            raise DeliveryFailed(
                f"the secret {name} that holds the alert's address does not exist: remove the alert and create it again"
            )
        return await self._receivers.send(alert.format, to, message)

    async def _save_delivery_result(self, alert: Alert) -> None:
        """Store a delivery result if it changed. On SwarmError, the result is retained for a later attempt."""

        def record_result(stored: Alert) -> Alert:
            updated = replace(
                stored,
                notified=alert.notified,
                announced=alert.announced,
                problem=alert.problem,
                failing_since=alert.failing_since,
            )
            # Keep the stored alert if its settings differ from the ones used for the delivery. The alert was recreated
            # in the meantime, and its new receiver hasn't been notified.
            return updated if updated == alert else stored

        self._unsaved[alert.name] = alert
        await self._update_stored_alert(alert.name, record_result)
        del self._unsaved[alert.name]

    async def _update_stored_alert(self, name: str, change: Callable[[Alert], Alert]) -> None:
        def update_spec(spec: ResourceSpec) -> ResourceSpec:
            stored = decode_alert(spec)
            if stored is None:
                raise NotFound("the resource is not an alert")
            return replace(spec, payload=msgspec.json.encode(change(stored)))

        with suppress(NotFound):  # Ignore NotFound, which means that the alert was removed.
            await self._client.resources.update(alert_resource_name(name), update_spec)
