"""Messages for alerts.

The leader's dispatcher forwards users' requests for test notifications to the alerts process, and provides that process
with each alert's destination.
"""

from __future__ import annotations

from swarmbus.kit.messages.control import GetRequest
from swarmbus.kit.messages.method import MANAGERS, Call, Empty, Owner, declare_leader_call
from swarmbus.kit.model.cluster_specs import MailConfig
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.value import Value


class TryAlertRequest(Value):
    """Send a test notification for an alert."""

    name: str


class TryAlertReply(Value):
    """The destination accepted the test notification."""

    answer: str = ""
    """The destination's response."""


class AlertDestination(Value):
    """Where and how to deliver one alert. The address is empty if its secret is missing."""

    address: str
    cluster_name: str
    mail: MailConfig
    password: str


class AlertNotices(Value):
    """The recent problems that were over before the leader could detect them, by the name of the alert."""

    by_alert: dict[str, tuple[Issue, ...]] = {}


class AlertPause(Value):
    """Whether a rehearsal pauses alerts. The alerts process must not read the cluster, which has the join tokens."""

    is_paused: bool


TRY = declare_leader_call("alert.try", TryAlertRequest, TryAlertReply, Owner.DISPATCHER, MANAGERS, timeout_s=20.0)
SEND_TEST = Call(name="alert.send_test", request=TryAlertRequest, reply=TryAlertReply, owner=Owner.FEATURE)
NOTICES = Call(name="alert.notices", request=Empty, reply=AlertNotices, owner=Owner.DISPATCHER)
GET_PAUSE = Call(name="alert.get_pause", request=Empty, reply=AlertPause, owner=Owner.DISPATCHER)
DESTINATION = Call(name="alert.destination", request=GetRequest, reply=AlertDestination, owner=Owner.DISPATCHER)
"""This method has no roles, so that no gateway forwards it, because the reply contains secrets."""
