"""Lists the notices for each alert. A notice reports a node's downtime afterward, so it is sent once and isn't open."""

from __future__ import annotations

from swarmbus.features.alerts.core.notifications import REPORTED_MAX, issue_matches_alert
from swarmbus.features.alerts.messages import AlertNotices
from swarmbus.features.alerts.records import decode_alert
from swarmbus.kit.model.objects import Node, format_node_name
from swarmbus.kit.model.status.downtime import describe_return, find_recent_downtime
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.typed_data.report_types import Downtime
from swarmbus.kit.state.view import StoreView


def list_notices(view: StoreView, now: float) -> AlertNotices:
    recent = [(found, node) for node in view.nodes.values() if (found := find_recent_downtime(node, now))]
    recent.sort(key=lambda each: (-each[0].until, each[1].id))
    notices = [(downtime, _build_notice(node, downtime)) for downtime, node in recent[:REPORTED_MAX]]
    by_alert = {
        alert.name: tuple(
            notice
            for downtime, notice in notices
            if downtime.until >= resource.meta.created_at and downtime.duration_s >= alert.wait_s
            if issue_matches_alert(alert, notice)
        )
        for resource in view.resources.values()
        if notices and (alert := decode_alert(resource.spec)) is not None
    }
    return AlertNotices(by_alert=by_alert)


def _build_notice(node: Node, downtime: Downtime) -> Issue:
    return Issue(
        kind="node",
        id=f"{node.id}:off-{downtime.until}",
        name=format_node_name(node),
        severity=WARN,
        since=float(downtime.since),
        text=describe_return(node, downtime),
    )
