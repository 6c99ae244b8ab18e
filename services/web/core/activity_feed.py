"""Builds an activity feed by comparing consecutive dashboard states, and merges repeated events.

The dashboard and ``swarmctl top`` show the feed, newest line first. For example, a task that fails every five seconds
appears as one line with a count. Ten tasks that an update starts also appear as one line, and so does a
series of autoscaling decisions, whose tasks aren't listed unless they have a problem.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from textwrap import shorten

from swarmbus.kit.model.status.health_summary import BAD, DONE, GOOD, WAIT, format_occurrence_count
from swarmbus.kit.model.status.reasons import Reason, ReasonCode, describe_reason
from swarmbus.kit.model.status.short_references import shorten_references
from swarmbus.kit.model.text import format_count
from swarmbus.spec.json import Json

LINES_MAX = 60
SCALING_LINES_MAX = 3
"""The number of services whose autoscaling is listed, most recent first. More would displace failures."""
INITIAL_TASKS_MAX = 200
"""The maximum number of existing tasks, most recent first, that a new feed starts with."""
MERGE_WINDOW_S = 300.0
"""An event that repeats within this time is merged into the same line."""
SCALING_MERGE_WINDOW_S = 3600.0
"""Autoscaling decisions within this time of each other are merged. It is longer than the default scale-down delay."""
CAUSE_LENGTH_MAX = 80
_ROUTINE_STATES = frozenset({"running", "shutdown"})
_STATE_PHRASES = {
    "running": (GOOD, "started", "started"),
    "complete": (DONE, "completed", "completed"),
    "shutdown": (DONE, "stopped", "stopped"),
    "failed": (BAD, "failed", "failed"),
    "rejected": (BAD, "was rejected by its node", "were rejected by their nodes"),
    "orphaned": (BAD, "was lost with its node", "were lost with their node"),
    "pending": (WAIT, "is pending", "are pending"),
}
"""The health and the singular and plural phrases for each task state. Other states are transient and aren't shown."""


def summarize_reason(reason: Reason) -> str:
    """Return a short form of a task's reason. The task's own row has the full error."""
    text = shorten_references(describe_reason(reason))
    if reason.code is ReasonCode.NO_DISK_SPACE:
        return "not enough disk space"
    if reason.code is ReasonCode.IMAGE_UNAVAILABLE or len(text) > CAUSE_LENGTH_MAX:
        return shorten(text.partition(": ")[0], CAUSE_LENGTH_MAX, placeholder="…", break_on_hyphens=False)
    return text


@dataclass(slots=True)
class _FeedEntry:
    health: str
    singular: str
    plural: str
    at: float = 0.0
    times: Counter[str] = field(default_factory=Counter)
    """The number of occurrences, by task."""
    where: str = ""
    why: str = ""

    def to_json(self, service: str) -> Json:
        count = self.times.total() if self.health == BAD else 0
        if len(self.times) > 1:
            text = f"{service}: {format_count(len(self.times), 'task')} {self.plural}"
            text += f", {format_occurrence_count(count)} in total" if count > len(self.times) else ""
        else:
            text = f"{next(iter(self.times))} {self.singular}"
            text += f" {format_occurrence_count(count)}, last" if count > 1 else ""
            text += f" on {self.where}" if self.where else ""
        return {"at": self.at, "standing": self.health, "text": text + (f": {self.why}" if self.why else "")}


@dataclass(slots=True)
class _ScalingEntry:
    """A series of autoscaling decisions for one service."""

    at: float
    replicas: int
    reason: str
    changes: int = 1

    def to_json(self, service: str) -> Json:
        text = f"{service} scaled to {format_count(self.replicas, 'replica')}"
        text += f" ({self.changes} recent changes)" if self.changes > 1 else ""
        return {"at": self.at, "standing": GOOD, "text": text + (f": {self.reason}" if self.reason else "")}


def _is_autoscaling(service: Json) -> bool:
    return bool(service["scaling"]) and not service["scaling"]["pinned"]


def _list_reported_tasks(state: Json) -> list[Json]:
    """Return the tasks whose state is worth a line, which excludes the routine starts and stops of autoscaling."""
    quiet = {each["name"] for each in state["services"] if _is_autoscaling(each) and not each["updating"]}
    return [
        task
        for task in state["tasks"]
        if task["service"] not in quiet
        or (task["state"] == "running" and task["attempt"])
        or (task["state"] not in _ROUTINE_STATES and (task["state"] != "pending" or task["why"]))
    ]


def _get_displayed_task_state(task: Json) -> str:
    """Return a task's state, or an empty string for a task that is running only briefly between failures."""
    return "" if task["state"] == "running" and task["standing"] == BAD else str(task["state"])


class ActivityFeed:
    """The activity feed of one viewer."""

    def __init__(self) -> None:
        self._last: Json | None = None
        self._lines: dict[tuple[str, str, float], _FeedEntry | _ScalingEntry] = {}
        """The feed's lines, keyed by subject, event, and time of the first occurrence."""

    def update_and_list_entries(self, state: Json, now: float) -> list[Json]:
        """Add the changes in a new state, and return all lines, newest first."""
        before, self._last = self._last, state
        if before is None:
            known = (task for task in _list_reported_tasks(state) if task["since"])
            for task in sorted(known, key=lambda task: task["since"])[-INITIAL_TASKS_MAX:]:
                self._add_task_event(task, task["since"])
            for service in filter(_is_autoscaling, state["services"]):
                if service["scaling"]["changed_at"]:
                    self._add_scaling_event(service, service["scaling"]["changed_at"])
        else:
            self._record_state_changes(before, state, now)
        lines = sorted(self._lines.items(), key=lambda item: item[1].at)
        scaled = [key for key, line in lines if isinstance(line, _ScalingEntry)]
        dropped = set(scaled[:-SCALING_LINES_MAX])
        lines = [(key, line) for key, line in lines if key not in dropped][-LINES_MAX:]
        self._lines = dict(lines)
        return [line.to_json(subject) for (subject, _, _), line in reversed(lines)]

    def _record_state_changes(self, before: Json, state: Json, now: float) -> None:
        states = {task["id"]: _get_displayed_task_state(task) for task in before["tasks"]}
        for task in _list_reported_tasks(state):
            if states.get(task["id"]) != _get_displayed_task_state(task):
                self._add_task_event(task, now)
        counts = {service["id"]: service["desired"] for service in before["services"]}
        for service in filter(_is_autoscaling, state["services"]):
            if counts.get(service["id"]) != service["desired"]:
                self._add_scaling_event(service, now)
        nodes = {node["id"]: node for node in before["nodes"]}
        for node in state["nodes"]:
            previous = nodes.pop(node["id"], None)
            if previous is None:
                self._add_or_merge_entry(f"node {node['name']}", now, (GOOD, "joined", ""))
            elif (previous["state"], previous["availability"]) != (node["state"], node["availability"]):
                availability = "" if node["availability"] == "active" else f", set to {node['availability']}"
                self._add_or_merge_entry(
                    f"node {node['name']}", now, (node["standing"], f"is {node['state']}{availability}", "")
                )
        for node in nodes.values():
            self._add_or_merge_entry(f"node {node['name']}", now, (DONE, "was removed", ""))
        if before["leader"] != state["leader"]:
            leader = state["leader"]
            self._add_or_merge_entry(
                leader or "the leader", now, (GOOD, "became the leader", "") if leader else (BAD, "was lost", "")
            )

    def _add_scaling_event(self, service: Json, at: float) -> None:
        """Replace a service's scaling line. Each service has at most one, so that scaling can't fill the feed."""
        key = (service["name"], "scaled", 0.0)
        last = self._lines.get(key)
        earlier = last.changes if isinstance(last, _ScalingEntry) and at - last.at < SCALING_MERGE_WINDOW_S else 0
        self._lines[key] = _ScalingEntry(at, service["desired"], service["scaling"]["reason"], earlier + 1)

    def _add_task_event(self, task: Json, at: float) -> None:
        phrases = _STATE_PHRASES.get(_get_displayed_task_state(task))
        if phrases is not None:
            line = self._add_or_merge_entry(task["service"], at, phrases, task["name"])
            if task["state"] == "failed":
                line.times[task["name"]] = max(line.times[task["name"]], task["attempt"] + 1)
            line.where, line.why = task["node_name"], task["cause"] if phrases[0] != GOOD else ""

    def _add_or_merge_entry(self, subject: str, at: float, phrases: tuple[str, str, str], name: str = "") -> _FeedEntry:
        health, singular, plural = phrases
        found = next(
            (
                line
                for (held, phrase, _), line in self._lines.items()
                if isinstance(line, _FeedEntry)
                and (held, phrase) == (subject, singular)
                and abs(at - line.at) < MERGE_WINDOW_S
            ),
            None,
        )
        if found is None:
            found = self._lines[subject, singular, at] = _FeedEntry(health=health, singular=singular, plural=plural)
        found.at = max(found.at, at)
        found.times[name or subject] += 1
        return found
