"""Shows a service's progress toward its desired state, updated in place on a terminal and as plain lines elsewhere.

    overall progress: 2 out of 3 tasks
    1/3: running   ━━━━━━━━━━━━━━
    2/3: running   ━━━━━━━━━━━━━━
    3/3: pending   ━━
         no suitable node (insufficient memory on 3 nodes)

Pure rendering in ``frame`` and ``plain_lines``; ``Display`` writes.
"""

from __future__ import annotations

import re
import textwrap
from typing import Protocol

from swarmbus.cli.formatting.output import Output, Style, clean, has_color, paint
from swarmbus.client.convergence import Progress, SlotProgress, Stage
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.display_text import display_text

MAX_DISPLAYED_SLOTS = 20
"""If a service has more tasks than this, only the overall progress and the reasons that tasks aren't running are shown."""
BAR = (
    TaskState.NEW,
    TaskState.PENDING,
    TaskState.ASSIGNED,
    TaskState.ACCEPTED,
    TaskState.PREPARING,
    TaskState.READY,
    TaskState.STARTING,
    TaskState.RUNNING,
)
BAR_STEP = "━━"
_DOWNLOADING = re.compile(" preparing: (pulling|getting) ")
_STATE = re.compile(r" \w+:")
_NUMBER = re.compile(r"\d+(\.\d+)?")


class Display(Protocol):
    def show(self, progress: Progress) -> None:
        """Show the service's current progress."""


def display_for(output: Output, *, quiet: bool) -> Display:
    if quiet:
        return Silent()
    return Screen(output) if output.err.isatty() else Lines(output)


class Silent:
    """Shows nothing."""

    def show(self, progress: Progress) -> None:
        """Show nothing."""


class Lines:
    def __init__(self, output: Output) -> None:
        self._output = output
        self._printed: set[str] = set()
        self._last = ""

    def show(self, progress: Progress) -> None:
        overall = overall_line(progress)
        if overall != self._last:
            self._output.note(f"{progress.name}: {overall}")
            self._last = overall
        for line in reason_lines(progress):
            # Print each reason only once. Compare lines without the task state, because a retry repeats the same
            # failure in new states. For downloads, also ignore numbers, because the size changes every second.
            key = _NUMBER.sub("", line) if _DOWNLOADING.search(line) else line
            key = _STATE.sub(":", key, count=1)
            if key not in self._printed:
                self._printed.add(key)
                self._output.note(f"{progress.name}: {line}")


class Screen:
    """Displays progress on a terminal as a block of lines that is rewritten in place."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._height = 0

    def show(self, progress: Progress) -> None:
        lines = frame(progress, width=self._output.width, color=has_color(self._output.err))
        up = f"\x1b[{self._height}A" if self._height else ""
        body = "".join(f"\x1b[2K{line}\n" for line in lines)
        self._output.err.write(f"{up}\r{body}\x1b[0J")
        self._output.err.flush()
        self._height = len(lines)


def overall_line(progress: Progress) -> str:
    counts = f"overall progress: {progress.done} out of {progress.desired} tasks"
    if progress.job:
        counts = f"job progress: {progress.done} out of {progress.desired} complete"
    match progress.stage:
        case Stage.WORKING:
            return f"{counts} ({display_text(progress.message)})" if progress.message else counts
        case Stage.VERIFYING:
            return f"{counts}, verifying that they stay up"
        case Stage.CONVERGED if progress.job:
            return f"{counts}, {progress.message or 'job complete'}"
        case Stage.CONVERGED:
            return f"{counts}, converged" + (f", {progress.message}" if progress.message else "")
        case Stage.FAILED:
            return f"{counts}, failed: {display_text(progress.message)}"


def reason_lines(progress: Progress) -> list[str]:
    slots_by_reason: dict[tuple[str, str], list[str]] = {}
    for slot in progress.slots:
        if slot.reason:
            slots_by_reason.setdefault((slot.state.name.lower(), slot.reason), []).append(_label(slot))
    return [
        f"{f'task {labels[0]}' if len(labels) == 1 else f'{len(labels)} tasks'} {state}: {reason}"
        for (state, reason), labels in slots_by_reason.items()
    ]


def frame(progress: Progress, *, width: int, color: bool) -> list[str]:
    style = {Stage.CONVERGED: Style.GOOD, Stage.FAILED: Style.BAD}.get(progress.stage, Style.PLAIN)
    lines = [paint(part, style, color=color) for part in _wrapped(overall_line(progress), width, "")]
    if len(progress.slots) > MAX_DISPLAYED_SLOTS:
        for reason in reason_lines(progress):
            lines += _wrapped(reason, width, "  ")
        return lines
    for slot in progress.slots:
        state = slot.state.name.lower() if slot.current else f"{slot.state.name.lower()}, old version"
        head = f"{_label(slot)}/{progress.desired}: " if slot.slot else f"{_label(slot)}: "
        steps = sum(slot.state >= step for step in BAR) if slot.current and not slot.state.terminal else 0
        lines.append((head + f"{state:<10}" + (" " + BAR_STEP * steps if steps else ""))[:width].rstrip())
        if slot.reason:
            lines += _wrapped(slot.reason, width, " " * len(head))
    return lines


def _label(slot: SlotProgress) -> str:
    return str(slot.slot) if slot.slot else (slot.node_id or "-")[:12]


def _wrapped(text: str, width: int, indent: str) -> list[str]:
    return textwrap.wrap(clean(text), max(20, width), initial_indent=indent, subsequent_indent=indent) or [""]
