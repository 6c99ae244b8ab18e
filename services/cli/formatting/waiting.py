"""Waits for a service to converge after a change. Progress goes to standard error, and the result is the exit code."""

from __future__ import annotations

import argparse
from collections.abc import Iterable

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.formatting.progress import create_progress_display
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.kit.convergence.verdicts import describe_interrupted_wait
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError, get_hints
from swarmbus.kit.model import parsing
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.status.progress import Stage
from swarmbus.kit.model.workloads.scaling_text import describe_promotion


class WaitOptions:
    """The options for waiting until a service converges. They are parsed before the command changes anything."""

    def __init__(self, flags: argparse.Namespace, *, ignore_canary: bool = False) -> None:
        self.ignore_canary = ignore_canary
        self.detach: bool = flags.detach
        self.quiet: bool = flags.quiet
        self.json: bool = flags.json
        self.timeout_s = parsing.parse_optional(parsing.parse_duration_s, flags.timeout, "--timeout")
        self.stable_s = parsing.parse_duration_s(flags.stable, "--stable")


async def report_change_and_wait(
    context: Context,
    service: Service,
    wait_options: WaitOptions,
    *,
    rollback: bool = False,
    notices: Iterable[str] = (),
) -> CommandExitCode:
    """Print the changed service and any notices, then wait for it to converge unless detached."""
    context.output.print_line(to_json(service) if wait_options.json else service.id)
    context.output.out.flush()
    if not wait_options.quiet:
        for notice in notices:
            context.output.print_to_stderr(notice)
    return (
        CommandExitCode.OK
        if wait_options.detach
        else await wait_and_report_convergence(context, service, wait_options, rollback=rollback)
    )


async def wait_and_report_convergence(
    context: Context, service: Service, wait_options: WaitOptions, *, rollback: bool = False
) -> CommandExitCode:
    """Wait until a service converges, and report the result."""
    context.output.on_interrupt = describe_interrupted_wait(service.name)
    display, outcome = create_progress_display(context.output, quiet=wait_options.quiet), CommandExitCode.OK
    try:
        progress = await context.client.services.wait(
            service.name,
            timeout_s=wait_options.timeout_s,
            stable_s=wait_options.stable_s,
            rollback=rollback,
            ignore_canary=wait_options.ignore_canary,
            on_progress=display.show,
        )
        if progress.stage is Stage.AWAITING_PROMOTION:
            context.output.print_to_stderr(describe_promotion(service.name))
    except (FailedPrecondition, DeadlineExceeded) as error:
        report_failure(context.output, service.name, error)
        outcome = exit_code_for_error(error)
    # Clear the Ctrl+C message only on success. A finally block would clear it before the interrupt handler can print
    # it.
    context.output.on_interrupt = ""
    return outcome


def report_failure(output: CommandOutput, name: str, error: SwarmError) -> None:
    """Print why a service did not converge."""
    if isinstance(error, DeadlineExceeded):
        remedy = f"the cluster keeps trying; run `swarmctl why {name}` to see what the service is waiting for"
    else:
        remedy = f"run `swarmctl service ps {name}` to list its tasks, or `swarmctl why {name}` for a suggested fix"
    output.print_error(str(error), [*get_hints(error), remedy])
