"""Prints the plans, results, and failures of ``swarmctl import docker``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from swarmbus.cli.formatting.output import CommandOutput, replace_control_chars
from swarmbus.cli.formatting.progress import create_progress_display
from swarmbus.cli.framework.command_context import print_error_with_hints
from swarmbus.features.swarm_migration.core.steps import Action, Difference, ImportStep
from swarmbus.features.swarm_migration.workflows.reporting import ImportObserver
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.status.progress import Progress

_PREFIXES: Final = {
    Action.CREATE: "+ create",
    Action.LABEL: "~ label",
    Action.SKIP: "= skip",
    Action.STAY: "= skip",
    Action.BLOCK: "! blocked",
    Action.MIGRATE: "> migrate",
    Action.RESTORE: "< restore",
}


class ImportPrinter(ImportObserver):
    def __init__(self, output: CommandOutput) -> None:
        self._output = output

    def on_plan(self, steps: Sequence[ImportStep], differences: Sequence[Difference] = ()) -> None:
        for line in (*_format_steps(steps), *_format_differences(differences)):
            self._output.print_message(replace_control_chars(line))
        self._output.flush()  # Otherwise, a pipe receives the plan after the progress messages.

    def on_result(self, text: str) -> None:
        self._output.print_line(text)

    def on_error(self, error: SwarmError) -> None:
        print_error_with_hints(self._output, error)

    def on_problem(self, text: str, hint: str) -> None:
        self._output.print_error(text, [hint])

    def make_progress_callback(self) -> Callable[[Progress], None]:
        return create_progress_display(self._output, quiet=False).show


def _format_steps(steps: Iterable[ImportStep]) -> Iterator[str]:
    for step in steps:
        yield f"{_PREFIXES[step.action]} {step.kind} {step.name}" + (f": {step.why}" if step.why else "")
        yield from (f"  warning: {each}" for each in step.warnings)


def _format_differences(differences: Iterable[Difference]) -> Iterator[str]:
    for each in differences:
        yield f"warning: {each.text}" + (":" if each.commands else "")
        yield from (f"    {command}" for command in each.commands)
