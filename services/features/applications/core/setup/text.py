"""Formats the list of an application's missing items."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from swarmbus.features.applications.core.setup.model import DeployCommands, SetupItem

_TEXT_LENGTH_MAX: Final = 200


def format_items(items: Iterable[SetupItem], *, with_remedies: bool) -> Iterator[str]:
    for item in items:
        yield f"  - {_shorten(item.subject)} ({_shorten(item.reason)})"
        if with_remedies:
            yield from (f"      {line}" for line in item.remedy.splitlines())
        if item.warning:
            yield f"      warning: {item.warning}"


def format_reminder(app: str, items: Sequence[SetupItem], commands: DeployCommands, *, has_failed: bool) -> list[str]:
    """Return the last lines of a deployment that lacked these items."""
    if not items:
        return []
    subjects = ", ".join(_shorten(each.subject) for each in items)
    lines = [f"warning: {app} {'still needs' if has_failed else 'was deployed without'}: {subjects}"]
    manual = [each for each in items if not each.is_automatic]
    lines += (f"  {each.warning}" for each in items if each.warning)
    has_placeholder = any(each.has_placeholder for each in manual)
    action = "replace each VALUE, and run" if has_placeholder else "to fix that, and the problems that it causes"
    lines.append(f"  hint: {action}:")
    lines += (f"    {line}" for each in manual for line in each.remedy.splitlines())
    is_released = not any(each.needs_deployment for each in manual)
    if len(manual) < len(items):
        return [*lines, f"    {commands.with_setup}"]
    return lines if is_released and not has_failed else [*lines, f"    {commands.without_setup}"]


def _shorten(text: str) -> str:
    """Return text from a repository as one line of limited length."""
    line = " ".join(text.split())
    return line if len(line) <= _TEXT_LENGTH_MAX else f"{line[:_TEXT_LENGTH_MAX]}…"
