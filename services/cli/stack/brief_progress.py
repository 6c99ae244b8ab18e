"""Shows the progress of an application's release: its jobs, its canary steps, and anything that delays a task."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.formatting.progress import format_slot_reasons
from swarmbus.kit.model.previous_release.status_parsing import is_download_note
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Progress, SlotProgress
from swarmbus.kit.model.status.status_text import format_status_message


class BriefDisplay:
    """Prints each line once, and nothing for a service that converges without a problem."""

    def __init__(self, output: CommandOutput) -> None:
        self._output = output
        self._printed: set[str] = set()

    def show(self, progress: Progress) -> None:
        lines = [f"running {progress.name}"] if progress.job and progress.desired and not progress.ended else []
        if progress.message and not (progress.job and progress.ended):
            lines.append(f"{progress.name}: {format_status_message(progress.message)}")
        delayed = replace(progress, slots=tuple(each for each in progress.slots if not _is_routine(each)))
        lines += (f"{progress.name}: {reason}" for reason in format_slot_reasons(delayed))
        for line in lines:
            if line not in self._printed:
                self._printed.add(line)
                self._output.print_to_stderr(line)


def _is_routine(slot: SlotProgress) -> bool:
    return slot.state is TaskState.PREPARING and is_download_note(slot.reason)
