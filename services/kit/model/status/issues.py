"""Issues: problems in the cluster that need attention because they don't resolve automatically."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import field

from swarmbus.kit.deprecation import add_old_module_names, old_names
from swarmbus.kit.model.status.health_summary import RANKS
from swarmbus.kit.model.value import Value

ISSUE_KINDS: Final = ("service", "update", "port", "node", "certificate", "disk", "backup", "volume")
SAFE_MODE_ID: Final = "safe-mode"
"""The ID of the issue that a manager reports while it is in safe mode. In that mode, it reports no other issues."""


@old_names(mend="remedy", words="last_log_lines")
class Issue(Value, frozen=True, kw_only=True):
    """One problem that needs attention. Its kind and ID don't change while it lasts."""

    kind: str
    """One of ``ISSUE_KINDS``."""
    id: str
    """ID of the affected object."""
    name: str
    """Name of the affected object."""
    stack: str = ""
    """The object's stack. Empty if it has none."""
    severity: str
    """Either ``bad`` or ``warn``.

    ``bad`` means that something isn't serving as specified. ``warn`` means that something will fail soon, or that an
    expected operation was missed.
    """
    since: float = 0.0
    """When the issue started, in seconds since the epoch. 0 if unknown."""
    text: str
    """A one-sentence description that includes the name."""
    last_log_lines: str = field(default="", name="words")
    """The task's last log lines. The client fetches them from the node of ``task``."""
    remedy: str = field(default="", name="mend")
    """The remedy, including the command to run."""
    task: str = ""
    """A task whose last log lines might show the cause."""
    caused_by: str = ""
    """The ``key`` of the issue that is the root cause of this one. Empty if this issue has no known cause."""

    @property
    def key(self) -> str:
        """The identity of the issue, as ``kind:id``."""
        return f"{self.kind}:{self.id}"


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
    """Return a sort key that puts severe issues first, and among them nodes, which often cause the other issues."""
    return RANKS[issue.severity], issue.kind != "node"


add_old_module_names(__name__, Need="Issue")
