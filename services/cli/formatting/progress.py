"""Shows a service's progress toward its desired state, updated in place on a terminal and as plain lines elsewhere.

    overall progress: 2 out of 3 tasks
    1/3: running   ━━━━━━━━━━━━━━
    2/3: running   ━━━━━━━━━━━━━━
    3/3: pending   ━━
         no suitable node (insufficient memory on 3 nodes)

Pure rendering in ``render_progress_frame`` and ``render_as_plain_text``; ``ProgressDisplay`` writes.
"""

from __future__ import annotations

import textwrap
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput, TextStyle, colorize, has_color, replace_control_chars
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.previous_release.status_parsing import is_download_note
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Progress, SlotProgress, Stage
from swarmbus.kit.model.status.status_text import format_status_message, strip_numbers_from_message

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


class ProgressDisplay(Protocol):
    def show(self, progress: Progress) -> None:
        """Show the service's current progress."""


def create_progress_display(output: CommandOutput, *, quiet: bool) -> ProgressDisplay:
    if quiet:
        return SilentDisplay()
    return TerminalDisplay(output) if output.err.isatty() else PlainTextDisplay(output)


class SilentDisplay:
    """Shows nothing."""

    def show(self, progress: Progress) -> None:
        """Show nothing."""


class PlainTextDisplay:
    def __init__(self, output: CommandOutput) -> None:
        self._output = output
        self._printed: set[str] = set()
        self._last = ""
        self._is_job_preparing = False

    def show(self, progress: Progress) -> None:
        overall = format_overall_progress(progress)
        if overall != self._last:
            self._output.print_to_stderr(f"{progress.name}: {overall}")
            self._last = overall
        for tasks, state, reason in _group_slots(progress):
            # Print each reason only once. Compare lines without the task state, because a retry repeats the same
            # failure in new states. For downloads, also ignore numbers, because the size changes every second.
            is_download = state is TaskState.PREPARING and is_download_note(reason)
            key = strip_numbers_from_message(f"{tasks}: {reason}") if is_download else f"{tasks}: {reason}"
            if key not in self._printed:
                self._printed.add(key)
                self._output.print_to_stderr(f"{progress.name}: {tasks} {state.name.lower()}: {reason}")
                self._is_job_preparing = progress.job and is_download
        # Print "running" when a job's task starts after a download. The job's task counts don't change at that point,
        # so the last line printed would otherwise still show the download.
        if self._is_job_preparing and any(slot.state is TaskState.RUNNING for slot in progress.slots):
            self._output.print_to_stderr(f"{progress.name}: running")
            self._is_job_preparing = False


class TerminalDisplay:
    """Displays progress on a terminal as a block of lines that is rewritten in place."""

    def __init__(self, output: CommandOutput) -> None:
        self._output = output
        self._height = 0

    def show(self, progress: Progress) -> None:
        shorten = partial(self._output.shorten, stream=self._output.err)
        slots = tuple(replace(slot, reason=shorten(slot.reason)) for slot in progress.slots)
        progress = replace(progress, message=shorten(progress.message), slots=slots)
        lines = render_progress_frame(progress, width=self._output.terminal_width, color=has_color(self._output.err))
        up = f"\x1b[{self._height}A" if self._height else ""
        body = "".join(f"\x1b[2K{line}\n" for line in lines)
        self._output.err.write(f"{up}\r{body}\x1b[0J")
        self._output.err.flush()
        self._height = len(lines)


def format_overall_progress(progress: Progress) -> str:
    counts = f"overall progress: {progress.done} out of {progress.desired} tasks"
    if progress.job:
        counts = (
            f"job progress: {progress.done} out of {progress.desired} complete"
            if progress.desired
            else "no run in progress"
        )
    match progress.stage:
        case Stage.WORKING:
            return f"{counts} ({format_status_message(progress.message)})" if progress.message else counts
        case Stage.VERIFYING:
            return f"{counts}, verifying that they stay up"
        case Stage.CONVERGED if progress.job:
            return f"{counts}, {progress.message or 'job complete'}"
        case Stage.CONVERGED:
            return f"{counts}, converged" + (f", {progress.message}" if progress.message else "")
        case Stage.AWAITING_PROMOTION:
            return f"{counts}, {progress.message or 'the canary'} is waiting for promotion"
        case Stage.FAILED:
            return f"{counts}, failed: {format_status_message(progress.message)}"


def format_slot_reasons(progress: Progress) -> list[str]:
    return [f"{tasks} {state.name.lower()}: {reason}" for tasks, state, reason in _group_slots(progress)]


def _group_slots(progress: Progress) -> list[tuple[str, TaskState, str]]:
    """Return a label, the state, and the reason for each group of slots that share a state and a reason."""
    slots_by_reason = group_values(
        ((slot.state, slot.reason), _format_slot_label(slot)) for slot in progress.slots if slot.reason
    )
    return [
        (f"task {labels[0]}" if len(labels) == 1 else f"{len(labels)} tasks", state, reason)
        for (state, reason), labels in slots_by_reason.items()
    ]


def render_progress_frame(progress: Progress, *, width: int, color: bool) -> list[str]:
    style = {Stage.CONVERGED: TextStyle.GOOD, Stage.FAILED: TextStyle.BAD}.get(progress.stage, TextStyle.PLAIN)
    lines = [colorize(part, style, color=color) for part in _wrap_text(format_overall_progress(progress), width, "")]
    if len(progress.slots) > MAX_DISPLAYED_SLOTS:
        for reason in format_slot_reasons(progress):
            lines += _wrap_text(reason, width, "  ")
        return lines
    for slot in progress.slots:
        state = slot.state.name.lower() if slot.current else f"{slot.state.name.lower()}, old version"
        head = f"{_format_slot_label(slot)}/{progress.desired}: " if slot.slot else f"{_format_slot_label(slot)}: "
        steps = sum(slot.state >= step for step in BAR) if slot.current and not slot.state.terminal else 0
        lines.append((head + f"{state:<10}" + (" " + BAR_STEP * steps if steps else ""))[:width].rstrip())
        if slot.reason:
            lines += _wrap_text(slot.reason, width, " " * len(head))
    return lines


def _format_slot_label(slot: SlotProgress) -> str:
    return str(slot.slot) if slot.slot else (slot.node_id or "-")[:12]


def _wrap_text(text: str, width: int, indent: str) -> list[str]:
    return textwrap.wrap(
        replace_control_chars(text), max(20, width), initial_indent=indent, subsequent_indent=indent
    ) or [""]
