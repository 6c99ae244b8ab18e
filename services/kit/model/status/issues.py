"""Issues: problems in the cluster that need attention because they don't resolve automatically.

Only the leader decides what is an issue (``dispatcher/core/health``). The functions here present its list.

A *finding* is an ``Issue`` value that only explains a wait or an outcome in ``swarmctl why``. It isn't in that list.

Invariant: a view shows an object as failing, or as needing attention, exactly if the object has an issue.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Final

from msgspec import field
from msgspec.structs import replace

from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.previous_release.finding_text import (
    FINAL_PREFIX,
    parse_finding_task_name,
    parse_outcome,
    without_subject,
)
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import UPDATES_IN_PROGRESS, Availability
from swarmbus.kit.model.status.health_summary import BAD, DONE, GOOD, RANKS, WAIT, Counts
from swarmbus.kit.model.status.remedy import SuggestedCommand
from swarmbus.kit.model.value import Value

ISSUE_KINDS: Final = ("service", "update", "port", "node", "certificate", "disk", "backup", "volume", "credential")
SAFE_MODE_ID: Final = "safe-mode"
"""The ID of the issue that a manager reports while it is in safe mode. In that mode, it reports no other issues."""

ISSUE_KEYS: Final = (
    "kind", "id", "name", "stack", "severity", "since", "text", "words", "mend", "task", "caused_by", "service_id",
    "is_unavailable", "may_be_starting", "commands",
)  # fmt: skip  # several items per line
"""The wire keys of an issue that needs attention."""
FINDING_KEYS: Final = (
    "about", "state", "waits_for", "since", "refusals", "nearest", "mend", "failed_task", "port", "is_idle",
    "volume", "needs_user", "backups_of", "certificate", "is_final", "issue", "commands", "uncertified_hosts",
)  # fmt: skip  # several items per line
"""The wire keys of a finding."""


class _Text(StrEnum):
    ABSENT = ""
    """The default of a field that 0.5.0 requires. It equals an empty string, but isn't the same object.

    msgspec omits a field only if it has the default object. So a field that is set to an empty string is still encoded.
    """

    __repr__ = str.__repr__


class PlacementFailure(Value):
    """One reason that nodes can't run a task."""

    reason: str
    nodes: int
    """The number of nodes for which this is the first requirement that they fail."""
    remedy: str = field(default="", name="mend")
    """A remedy for this reason."""
    commands: tuple[SuggestedCommand, ...] = ()
    """The commands that the remedy shows."""


class NearestMiss(Value):
    """The node that comes closest to satisfying the task's requirements."""

    node_id: str
    node_name: str
    lacks: tuple[str, ...]
    """All requirements that the node doesn't satisfy."""


class Issue(Value):
    """One reason that an object isn't in its desired state.

    An issue that needs attention has a kind, an ID, a name, a severity, and a text. Its kind and ID don't change while
    it lasts. A finding has ``about``, ``state``, and ``waits_for`` instead. Both have ``since`` and ``remedy``.
    """

    kind: str = _Text.ABSENT
    """One of ``ISSUE_KINDS``."""
    id: str = _Text.ABSENT
    """ID of the affected object."""
    name: str = _Text.ABSENT
    """Name of the affected object."""
    stack: str = ""
    """The object's stack. Empty if it has none."""
    severity: str = _Text.ABSENT
    """Either ``bad`` or ``warn``.

    ``bad`` means that something isn't serving as specified. ``warn`` means that something will fail soon, or that an
    expected operation was missed.
    """
    since: float = 0.0
    """When the issue started, in seconds since the epoch. 0 if unknown."""
    text: str = _Text.ABSENT
    """A one-sentence description that includes the name."""
    last_log_lines: str = field(default="", name="words")
    """The task's last log lines. The client fetches them from the node of ``task``."""
    remedy: str = field(default="", name="mend")
    """The remedy, including the command to run."""
    commands: tuple[SuggestedCommand, ...] = ()
    """The commands that the remedy shows."""
    task: str = ""
    """A task whose last log lines might show the cause."""
    caused_by: str = ""
    """The ``key`` of the issue that is the root cause of this one. Empty if this issue has no known cause."""
    service_id: str = ""
    """The service that a certificate or volume issue affects."""
    is_unavailable: bool = False
    """Whether the service has fewer running and reachable tasks than it should, so that it hasn't converged."""
    may_be_starting: bool = False
    """Whether the service is unavailable only because its tasks don't accept connections, as during a slow start."""

    # Only a finding has the remaining fields.
    about: str = _Text.ABSENT
    """The name of the affected task, slot, service, or node."""
    state: str = _Text.ABSENT
    """The object's current state."""
    waits_for: str = _Text.ABSENT
    """The condition that the object is waiting for."""
    refusals: tuple[PlacementFailure, ...] = ()
    nearest: NearestMiss | None = None
    failed_task: str = ""
    """A task whose last log lines may show the cause."""
    port: str = ""
    """The affected published port, as ``port/protocol``."""
    is_idle: bool = False
    """Whether nothing is in progress, because the object needs a node that the cluster doesn't have."""
    volume: str = ""
    """The local volume that ties the object to a node that it is waiting for. No other node can run the object."""
    needs_user: bool = False
    """Whether the problem requires user action and won't resolve with time."""
    backups_of: str = ""
    """The volumes whose backups are unreachable because of this node."""
    certificate: str = ""
    """The secret of a TLS certificate that has never been issued, so that its port can't serve HTTPS yet."""
    is_final: bool = False
    """Whether the finding reports an outcome, such as a task's exit, instead of a wait."""
    issue: str = ""
    """The key of the issue in the same reply that already states this finding."""
    uncertified_hosts: tuple[str, ...] = ()
    """The hosts that an existing certificate doesn't cover yet, or for which it has expired."""

    def __post_init__(self) -> None:
        # 0.5.0 can't decode a reply or a stored alert in which one of these fields is missing.
        for group in (
            (self.kind, self.id, self.name, self.severity, self.text),
            (self.about, self.state, self.waits_for),
        ):
            if len({each is _Text.ABSENT for each in group}) > 1:
                raise TypeError(
                    "an issue needs kind, id, name, severity, and text, or else about, state, and waits_for"
                )

    @property
    def wire_keys(self) -> tuple[str, ...]:
        """The keys that JSON output has for this value, in order."""
        return FINDING_KEYS if self.about else ISSUE_KEYS

    @property
    def key(self) -> str:
        """The identity of the issue, as ``kind:id``."""
        return f"{self.kind}:{self.id}"

    @property
    def object_id(self) -> str:
        """The ID of the service or node whose health the issue affects. For other issues, it matches no object."""
        return self.service_id or self.id.partition(":")[0]

    @property
    def short_text(self) -> str:
        """The text for a view that shows the object's name next to it."""
        return without_subject(self.text, self.name)

    @property
    def detail(self) -> str:
        """The outcome, or the condition that the object is waiting for."""
        return parse_outcome(self.waits_for) if self.is_final else self.waits_for

    @property
    def task_name(self) -> str:
        """The full name of the first task that the finding is about. Empty for a service or node."""
        return parse_finding_task_name(self.about)


def as_final(finding: Issue) -> Issue:
    """Return a finding that reports its ``waits_for`` as an outcome."""
    return replace(finding, waits_for=FINAL_PREFIX + finding.waits_for, is_final=True)


def group_by_object(issues: Iterable[Issue]) -> Mapping[str, Sequence[Issue]]:
    """Return the issues by the ID of their service or node."""
    return group_values((issue.object_id, issue) for issue in issues)


def select_stack_issues(issues: Sequence[Issue], stack: str) -> tuple[Issue, ...]:
    """Return a stack's issues and their root causes."""
    keys = {key for issue in issues if issue.stack == stack for key in (issue.key, issue.caused_by)}
    return tuple(issue for issue in issues if issue.key in keys)


def list_failing_ids(issues: Iterable[Issue]) -> set[str]:
    """Return the IDs of the services whose own tasks are failing."""
    return {issue.object_id for issue in issues if issue.severity == BAD and issue.kind == "service"}


def summarize_issues(issues: Sequence[Issue]) -> tuple[str, str]:
    """Return the severity and text of the worst of an object's issues. Of equally severe ones, the first is used."""
    worst = min(issues, key=lambda issue: RANKS[issue.severity])
    return worst.severity, worst.short_text


def summarize_service(service: Service, status: Counts, issues: Sequence[Issue]) -> tuple[str, str]:
    """Return a service's health level and the reason. Without an issue, it is either in progress or healthy."""
    if issues:
        return summarize_issues(issues)
    if status.unknown:
        return WAIT, f"the node is not responding for {status.unknown} of its tasks"
    if is_job(service.spec):
        return (WAIT if status.running else GOOD), ""
    state = None if service.update_status is None else service.update_status.state
    is_updating = state in UPDATES_IN_PROGRESS
    return (WAIT if is_updating or status.running < status.desired else GOOD), ""


def summarize_node(node: Node, issues: Sequence[Issue]) -> tuple[str, str]:
    """Return a node's health level and the reason. A node that is restarting, paused, or drained has no issue."""
    if issues:
        return summarize_issues(issues)
    if node.status.archived:
        return DONE, ""
    is_active = is_node_ready(node) and node.spec.availability is Availability.ACTIVE
    return (GOOD if is_active else WAIT), ""


def order_by_cause(issues: Sequence[Issue]) -> Iterator[tuple[Issue, bool]]:
    """Yield each root cause followed by its effects, and whether the issue is an effect. The order is otherwise kept.

    An issue counts as a root cause if its own cause isn't among the root causes in ``issues``.
    """
    effects: dict[str, list[Issue]] = {issue.key: [] for issue in issues if not issue.caused_by}
    for issue in issues:
        if issue.caused_by in effects:
            effects[issue.caused_by].append(issue)
    for issue in issues:
        if issue.caused_by not in effects:
            yield issue, False
            yield from ((effect, True) for effect in effects.get(issue.key, ()))


def get_issue_rank(issue: Issue) -> tuple[int, bool]:
    """Return a sort key that puts severe issues first, and among them nodes and disks, which often cause the others."""
    return RANKS[issue.severity], issue.kind not in {"node", "disk"}


def describe_finding(finding: Issue) -> str:
    reasons = "; ".join(rejection.reason for rejection in finding.refusals)
    return finding.waits_for + (f" ({reasons})" if reasons else "")
