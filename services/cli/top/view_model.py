"""Converts the dashboard state (``swarmbus.web.core.dashboard_state``) to the lines and rows of ``swarmctl top``.

This module only formats data, so it works without a terminal.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from swarmbus.cli.formatting.metrics_table import format_amount, format_error_ratio, format_latency
from swarmbus.cli.formatting.output import format_table_lines
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.status.health_summary import RANKS
from swarmbus.kit.model.syntax.time_format import format_size

DashboardState = Mapping[str, Any]
"""The dashboard state as JSON: overall health, nodes, services, tasks, resource usage, and events."""

HEADER = ("NAME", "RUNNING", "CPU", "MEMORY", "REQ/S", "ERRORS", "P99", "PORTS", "WHY")
SORTS = ("failing", "cpu", "memory", "name")
"""The sort orders for services. The first is the default."""


class StyledTextSegment(NamedTuple):
    """A span of text and its style.

    The style is a health status such as "good" or "bad", or else "faint" or "plain".
    """

    text: str
    style: str = "plain"


def format_cluster_headline(dashboard: DashboardState) -> list[StyledTextSegment]:
    verdict = dashboard["verdict"]
    return [
        StyledTextSegment(verdict["text"], verdict["standing"]),
        StyledTextSegment(f"  {verdict['facts']}", "faint"),
    ]


def format_issue_lines(dashboard: DashboardState) -> Iterator[StyledTextSegment]:
    for issue in dashboard["needs"]:
        prefix, indent = ("  as a result: ", "    ") if issue["effect"] else ("", "  ")
        yield StyledTextSegment(f"{prefix}{issue['name']}: {issue['text']}", issue["severity"])
        if issue["mend"]:
            yield StyledTextSegment(f"{indent}to fix: {issue['mend']}", "faint")


def format_node_line(dashboard: DashboardState, node: Mapping[str, Any], *, width: int) -> list[StyledTextSegment]:
    """Return a node's line: name, role, state, used or reserved resources, and the services with tasks on it."""
    state = node["state"] if node["availability"] == "active" else f"{node['state']}, {node['availability']}"
    segments = [
        StyledTextSegment(f"{node['name'][:16]:<17}"),
        StyledTextSegment(f"{'leader' if node['leader'] else node['role']:<8}", "faint"),
        StyledTextSegment(f"{state:<7} ", node["standing"]),
        StyledTextSegment(f"{_format_node_load(dashboard, node):<28}", "faint"),
    ]
    available = width - sum(len(segment.text) for segment in segments)
    badges = _format_node_services(dashboard, node["id"])
    for number, badge in enumerate(badges):
        rest = f" +{len(badges) - number}"
        if len(badge.text) + 1 + (len(rest) if number < len(badges) - 1 else 0) > available:
            return [*segments, StyledTextSegment(rest[: max(0, available)], "faint")]
        segments += [StyledTextSegment(" "), badge]
        available -= len(badge.text) + 1
    return segments


def _format_node_load(dashboard: DashboardState, node: Mapping[str, Any]) -> str:
    if host := dashboard.get("use", {}).get("hosts", {}).get(node["id"]):
        return f"host cpu {host['cpus_used'] / host['cpus']:.0%} mem {format_size(host['memory_used'])}"
    if node["cpus_reserved"] or node["memory_reserved"]:
        return f"reserved cpu {node['cpus_reserved']:.0%} mem {node['memory_reserved']:.0%}"
    return ""


def _format_node_services(dashboard: DashboardState, node_id: str) -> list[StyledTextSegment]:
    """Return a node's services with their task counts, least healthy first."""
    found = group_values(
        (task["service"], task["standing"]) for task in dashboard["tasks"] if task["node"] == node_id and task["wanted"]
    )
    worst = {name: min(standings, key=RANKS.__getitem__) for name, standings in found.items()}
    return [
        StyledTextSegment(name + (f"×{len(found[name])}" if len(found[name]) > 1 else ""), worst[name])
        for name in sorted(found, key=lambda name: (RANKS[worst[name]], name))
    ]


def filter_and_sort_services(dashboard: DashboardState, query: str, sort: str) -> list[Mapping[str, Any]]:
    """Return the sorted services that match every search term by name, stack, image or command, node, or reason."""
    node_names: defaultdict[str, set[str]] = defaultdict(set)
    for task in dashboard["tasks"]:
        node_names[task["service"]].add(task["node_name"])
    found = [
        service
        for service in dashboard["services"]
        if all(
            term
            in " ".join(
                (
                    service["name"],
                    service["runs"],
                    service["why"],
                    *node_names[service["name"]],
                    "failing" if service["standing"] == "bad" else "",
                )
            ).lower()
            for term in query.lower().split()
        )
    ]
    cpus, memory = compute_usage_by_service(dashboard)
    if sort == "cpu":
        found.sort(key=lambda service: -cpus[service["name"]])
    elif sort == "memory":
        found.sort(key=lambda service: -memory[service["name"]])
    elif sort == "name":
        found.sort(key=lambda service: str(service["name"]))
    return found


def compute_usage_by_service(dashboard: DashboardState) -> tuple[Counter[str], Counter[str]]:
    """Return each service's CPU usage in millicores and memory usage in bytes."""
    cpus: Counter[str] = Counter()
    memory: Counter[str] = Counter()
    measured = dashboard.get("use", {}).get("services", {})
    for service in dashboard["services"]:
        usage = measured.get(service["id"])
        if usage and usage["cpus"] is not None:
            cpus[service["name"]] = round(usage["cpus"] * 1000)
            memory[service["name"]] = round(usage["memory"] or 0)
    return cpus, memory


def build_service_rows(
    dashboard: DashboardState, services: Sequence[Mapping[str, Any]]
) -> list[list[StyledTextSegment]]:
    cpus, memory = compute_usage_by_service(dashboard)
    return [
        [
            StyledTextSegment(service["name"], "bad" if service["standing"] == "bad" else "plain"),
            StyledTextSegment(_format_task_counts(service), service["standing"]),
            StyledTextSegment(f"{cpus[service['name']] / 1000:.0%}" if service["name"] in cpus else "", "faint"),
            StyledTextSegment(format_size(memory[service["name"]]) if service["name"] in memory else "", "faint"),
            *_format_traffic(dashboard.get("use", {}).get("services", {}).get(service["id"], {})),
            StyledTextSegment(
                " ".join(
                    f"{published or '?'}→{target}" + ("" if protocol == "tcp" else f"/{protocol}")
                    for published, target, protocol in service["ports"]
                )
            ),
            StyledTextSegment(service["why"], service["standing"]),
        ]
        for service in services
    ]


def _format_traffic(usage: Mapping[str, float | None]) -> Iterator[StyledTextSegment]:
    """Yield the cells for the request rate, the share of errors, and the p99 latency. Unknown values are empty."""
    for key, format_value in (("rps", format_amount), ("errors", format_error_ratio), ("p99", format_latency)):
        value = usage.get(key)
        yield StyledTextSegment("" if value is None else format_value(value), "faint")


def _format_task_counts(service: Mapping[str, Any]) -> str:
    done = "" if service["completed"] is None else f", {service['completed']} done"
    return f"{service['running']}/{service['desired']}{done}"


def render_as_plain_text(dashboard: DashboardState, *, width: int, table_width: int | None) -> Iterator[str]:
    """Yield the whole view as plain text, omitting empty columns."""
    yield "".join(segment.text for segment in format_cluster_headline(dashboard))
    yield from (line.text for line in format_issue_lines(dashboard))
    yield ""
    rows = [[segment.text for segment in row] for row in build_service_rows(dashboard, dashboard["services"])]
    columns = [column for column in range(len(HEADER)) if column < 2 or any(row[column] for row in rows)]
    yield from format_table_lines(
        [HEADER[column] for column in columns], [[row[column] for column in columns] for row in rows], width=table_width
    )
    yield ""
    for node in dashboard["nodes"]:
        yield "".join(segment.text for segment in format_node_line(dashboard, node, width=width)).rstrip()
