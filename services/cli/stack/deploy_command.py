"""Shows deployments and their plans on the terminal, for ``deploy``, ``stack deploy``, and ``stack plan``."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from swarmbus.cli.formatting import waiting
from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import CommandOutput, replace_control_chars
from swarmbus.cli.formatting.progress import create_progress_display
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.stack.brief_progress import BriefDisplay
from swarmbus.client.connection import is_isolated_from_host
from swarmbus.kit.errors import (
    SwarmError,
    get_hints,
)
from swarmbus.kit.model.parsing import parse_duration_s, parse_optional
from swarmbus.kit.model.releases.verify_settings import parse_check_path
from swarmbus.kit.model.status.progress import Progress
from swarmbus.releases.core.rollout.failures import StartupFailed
from swarmbus.releases.workflows.deploying.deploy_output import format_dangers, format_warnings
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.planning.apply import (
    with_failed_jobs,
)
from swarmbus.releases.workflows.planning.change_text import build_preview
from swarmbus.releases.workflows.planning.plan import (
    DeploymentPlan,
    DifferenceFormatter,
    format_field_difference,
    format_plan,
    format_short_difference,
    format_whole_difference,
)
from swarmbus.releases.workflows.planning.planner import plan_stack
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.server_checks import load_server_checks
from swarmbus.releases.workflows.stack.options import DeployOptions, parse_failure_action
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.secret_changes import ObjectDeployStep


class FailurePrinter(DeploymentObserver):
    """Prints each failure when it occurs, and no progress."""

    def __init__(self, output: CommandOutput) -> None:
        self._output = output

    def on_service_failed(self, name: str, error: SwarmError) -> None:
        if isinstance(error, StartupFailed):
            self._output.print_error(str(error))
            if notes := get_hints(error):
                self._output.print_to_stderr("\n".join(notes))
        else:
            waiting.report_failure(self._output, name, error)


class _TerminalDeployObserver(FailurePrinter):
    def __init__(self, output: CommandOutput, *, quiet: bool, is_app: bool) -> None:
        super().__init__(output)
        self._quiet = quiet
        self._is_app = is_app
        self.build_log = output.err

    def on_service_applied(self, service_id: str) -> None:
        self._output.print_line(service_id)

    def make_progress_callback(self, name: str) -> Callable[[Progress], None]:
        if self._is_app and not self._quiet:
            return BriefDisplay(self._output).show
        return create_progress_display(self._output, quiet=self._quiet).show


class CommandDeployment(Deployment):
    """A deployment whose outcome is the output and the exit code of a command."""

    async def report(
        self, stack: str, print_result: Callable[[str], None], *, as_lines: bool = False
    ) -> CommandExitCode:
        """Print the outcome of a deployment and the problems in its settings, and return the exit code."""
        code = await self.report_outcome(stack, print_result, as_lines=as_lines)
        await self.report_settings(stack)
        return code

    async def report_outcome(
        self, stack: str, print_result: Callable[[str], None], *, as_lines: bool = False
    ) -> CommandExitCode:
        """Print the summary of a complete deployment, and return the exit code, which is that of the first failure."""
        for line in format_warnings(self.status):
            self.context.output.print_to_stderr(line)
        if self.is_complete:
            print_result(await self.describe_result(stack, as_lines=as_lines))
        return next(map(exit_code_for_error, self.failures.values()), CommandExitCode.OK)

    async def report_settings(self, stack: str) -> None:
        """Print the dangers in a server's settings, which only the next command to run may follow."""
        note = self.context.output.print_to_stderr
        if not self.options.wait and self.number and not self.status.errors:
            await load_server_checks().warn_if_unchecked(self.context, stack)
        for line in format_dangers(self.status):
            note(line)


def create_deployment(
    context: Context, flags: argparse.Namespace, options: DeployOptions, *, is_app: bool = False
) -> CommandDeployment:
    """Return a deployment that waits and prints as the flags specify."""
    options = replace(
        options,
        wait=not flags.detach,
        timeout_s=parse_optional(parse_duration_s, flags.timeout, "--timeout"),
        watch_s=parse_optional(parse_duration_s, flags.stable, "--stable"),
        check_path=parse_optional(parse_check_path, flags.check_path, "--check-path"),
        rolls_back=parse_failure_action(flags.failure_action, "--failure-action"),
        quiet=flags.quiet,
    )
    return CommandDeployment(
        context, options, _TerminalDeployObserver(context.output, quiet=flags.quiet, is_app=is_app)
    )


def choose_difference_formatter(context: Context, flags: argparse.Namespace) -> DifferenceFormatter:
    if flags.for_dashboard or context.output.should_shorten(context.output.out):
        return format_short_difference
    return format_whole_difference if context.output.is_exact else format_field_difference


def print_plan(context: Context, flags: argparse.Namespace, plan: DeploymentPlan, lines: Sequence[str]) -> None:
    """Print the text of a plan or, for the dashboard, a ``Preview`` on one line."""
    if flags.for_dashboard:
        formatted = (replace_control_chars(context.output.shorten(line, context.output.out)) for line in lines)
        context.output.print_line(json.dumps(msgspec.to_builtins(build_preview(plan, formatted))))
        return
    for line in lines:
        context.output.print_message(line)


async def show_plan(
    context: Context,
    flags: argparse.Namespace,
    file: StackFile,
    options: DeployOptions,
    setup: Sequence[ObjectDeployStep] = (),
) -> CommandExitCode:
    """Print the plan in the requested format. ``setup`` has the steps that precede the deployment."""
    from swarmbus.cli.stack.dry_run import DryRun, check_dashboard_plan_size, load_visible_objects  # noqa: PLC0415 - slow to import, because it loads the dispatcher's logic
    from swarmbus.cli.stack.markdown import format_plan_as_markdown  # noqa: PLC0415 - needed only to print a deployment plan

    file, plan = await plan_stack(context, file, options)
    if plan.effects is None:
        context.output.print_to_stderr(
            "cannot predict the effect on tasks: you do not have access to the other workloads on the nodes"
        )
    else:
        if is_isolated_from_host():
            check_dashboard_plan_size(file)
        plan = DryRun(await load_visible_objects(context.client, plan), context.clock.wall()).of(file, plan)
    plan = replace(await with_failed_jobs(context, plan), provided=(*setup, *plan.provided))
    if flags.format == "markdown" and not flags.json:
        context.output.print_lines(format_plan_as_markdown(plan))
    elif flags.json or flags.format:
        context.output.print_line(to_json(plan))
    else:
        print_plan(context, flags, plan, format_plan(plan, choose_difference_formatter(context, flags)))
    return CommandExitCode.CHANGES if flags.exit_code and not plan.has_no_changes else CommandExitCode.OK
