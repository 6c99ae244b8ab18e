"""Formats a notification as a title and text, and shortens the text to a receiver's size limit.

Invariants:

- The title names a root cause, and each cause is followed by its effects.
- To meet a limit, details are dropped before any issue's name is, and the first issue is shortened last.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from swarmbus.features.alerts.core.notifications import AlertNotification
from swarmbus.kit.model.status.health_summary import BAD
from swarmbus.kit.model.status.issues import Issue, order_by_cause
from swarmbus.kit.model.status.status_text import format_status_message
from swarmbus.kit.model.text import format_names, truncate
from swarmbus.kit.model.value import FrozenStruct

DETAILED_ISSUES_MAX = 10
"""Number of issues that one message describes in full. Any others are listed by name."""
NAMES_MAX = 200
TEXT_MAX = 3500
"""Maximum number of characters in a notification's text. A receiver can have a lower limit."""
TITLE_MAX = 150
LOG_LINES_LENGTH_MAX = 300
SHORT_TEXT = "the receiver rejected the full notification: run `swarmctl why` for details"
_COLOR = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class TextNotification(FrozenStruct):
    """A notification as a title and text."""

    title: str
    text: str
    is_bad: bool

    @property
    def title_is_first_line(self) -> bool:
        return self.title == self.text.partition("\n")[0]

    @property
    def title_and_text(self) -> str:
        """The whole notification, for a receiver that has no separate title."""
        return self.text if self.title_is_first_line else f"{self.title}\n{self.text}"


def format_text(
    message: AlertNotification, cluster_name: str, fits: Callable[[TextNotification], bool] = lambda _: True
) -> TextNotification:
    """Return the most detailed text of a message for which ``fits`` is true.

    ``cluster_name`` is omitted if it is the default.
    """
    firing = list(order_by_cause((*message.reported_causes, *message.firing)))
    resolved = list(order_by_cause((*message.over, *message.notices)))
    notification = TextNotification(
        title=_format_title([issue for issue, _ in firing or resolved], cluster_name, is_resolved=not firing),
        text=SHORT_TEXT,
        is_bad=any(issue.severity == BAD for issue, _ in firing),
    )
    if message.is_short:
        return notification
    text = ""
    for detailed in range(DETAILED_ISSUES_MAX, 0, -1):
        text = _strip_control_characters("\n".join(_format_body_lines(firing, resolved, detailed)))
        if len(text) <= TEXT_MAX and fits(replace(notification, text=text)):
            return replace(notification, text=text)
    length = bisect_right(
        range(1, TEXT_MAX + 1), False, key=lambda each: not fits(replace(notification, text=truncate(text, each)))
    )
    return replace(notification, text=truncate(text, max(1, length)))


def _format_title(issues: list[Issue], cluster_name: str, *, is_resolved: bool) -> str:
    first = format_status_message(issues[0].text) if issues else ""
    more = f", and {len(issues) - 1} more" if len(issues) > 1 else ""
    title = truncate(f"resolved: {first}" if is_resolved else first, TITLE_MAX) + more
    name = "" if cluster_name == "default" else f"{cluster_name}: "
    return " ".join(_strip_control_characters(name + title).split())


def _format_body_lines(
    firing: list[tuple[Issue, bool]], resolved: list[tuple[Issue, bool]], detailed: int
) -> Iterator[str]:
    for issue, is_effect in firing[:detailed]:
        indent = "    " if is_effect else "  "
        yield ("  as a result: " if is_effect else "") + format_status_message(issue.text)
        if issue.last_log_lines:
            yield f"{indent}last log lines: {truncate(issue.last_log_lines, LOG_LINES_LENGTH_MAX)}"
        if issue.remedy:
            yield f"{indent}remedy: {issue.remedy}"
    if others := [issue for issue, _ in firing[detailed:]]:
        yield f"and {len(others)} more, which `swarmctl why` lists: {_format_issue_names(others)}"
    for issue, _ in resolved[:detailed]:
        yield f"resolved: {format_status_message(issue.text)}"
    if others := [issue for issue, _ in resolved[detailed:]]:
        yield f"also resolved: {_format_issue_names(others)}"


def _format_issue_names(issues: Iterable[Issue]) -> str:
    return format_names(dict.fromkeys(issue.name for issue in issues), NAMES_MAX)


def _strip_control_characters(text: str) -> str:
    """Remove terminal escape sequences and control characters, which aren't allowed in headers."""
    return "".join(character for character in _COLOR.sub("", text) if character.isprintable() or character == "\n")
