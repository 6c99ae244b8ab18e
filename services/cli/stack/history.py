"""``swarmctl stack history``: lists the releases of a stack, or shows one."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.listing import show_list
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import CommandParser, add_list_output_flags
from swarmbus.kit.errors import InvalidArgument, NotFound
from swarmbus.kit.model.actors import format_actor
from swarmbus.kit.model.releases.changes import list_changes
from swarmbus.kit.model.releases.commits import format_commit
from swarmbus.kit.model.releases.records import Release
from swarmbus.kit.model.syntax.image_names import format_image
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.syntax.value_parsing import parse_int
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.workflows.planning.change_text import describe_change, summarize_changes

HEADER = ("RELEASE", "STARTED", "BY", "SOURCE", "OUTCOME")


def add_history_arguments(parser: CommandParser) -> None:
    add_list_output_flags(parser)
    parser.add_argument("stack", metavar="STACK", help="name of the stack")
    parser.add_argument(
        "release",
        nargs="?",
        metavar="RELEASE",
        help="show the images, runtimes, errors, and stack file of this release",
    )


async def show_stack_history(context: Context, flags: argparse.Namespace) -> None:
    releases = await context.client.releases.list(flags.stack)
    if not releases and not await list_stack_services(context, flags.stack, with_retained=True):
        raise NotFound(f"there is no stack {flags.stack!r}")
    if flags.release is not None:
        await show_release(context, flags, flags.stack, parse_int(flags.release, "RELEASE"), is_app=False)
        return
    await print_releases(context, flags, releases, is_detailed=not flags.format and context.output.out.isatty())


async def print_releases(
    context: Context, flags: argparse.Namespace, releases: Sequence[Release], *, is_detailed: bool
) -> None:
    """Print a list of releases. Without ``is_detailed``, the table has only the columns that scripts rely on."""
    nodes, for_script = await context.fetch_node_names(), not is_detailed
    rows: list[tuple[str, ...]] = [
        (
            str(each.number),
            format_timestamp(each.started_at),
            format_actor(each.by, nodes, each.account, for_script=for_script),
            _format_source(each) if is_detailed else each.source,
            _format_outcome(each),
        )
        for each in releases
    ]
    if not for_script:
        summaries = (
            summarize_changes(each, releases[0].stack, is_whole=flags.no_trunc) for each in list_changes(releases)
        )
        rows = [(*row, summary) for row, summary in zip(rows, summaries, strict=True)]
    show_list(context, flags, releases, HEADER if for_script else (*HEADER, "CHANGES"), rows)


def _format_source(release: Release) -> str:
    if release.is_partial or not release.commit_message:
        return release.source
    return f"{release.source}: {release.commit_message}"


def _format_outcome(release: Release) -> str:
    return release.state + (f" ({', '.join(release.failed_services)})" if release.failed_services else "")


async def show_release(context: Context, flags: argparse.Namespace, stack: str, number: int, *, is_app: bool) -> None:
    if flags.quiet or flags.format not in {None, "", "json"}:
        raise InvalidArgument.at("RELEASE", "cannot be combined with --quiet or a template", hint="use --json")
    reply = await context.client.releases.get(stack, number)
    release, file = reply.release, reply.plan.file if reply.plan and not is_app else ""
    if flags.json or flags.format:
        context.output.print_line(to_json(reply))
        return
    for_script = not (is_app or context.output.out.isatty())
    by = format_actor(release.by, await context.fetch_node_names(), release.account, for_script=for_script)
    lines = [f"release {release.number} of {release.stack}: {_format_outcome(release)}"]
    lines += [f"started {format_timestamp(release.started_at)} by {by}, from {release.source}"]
    describe_image = format_image if is_app or context.output.should_shorten(context.output.out) else str
    lines += [f"  {name}: {describe_image(image) or 'no image'}" for name, image in release.images.items()]
    if not for_script:
        if release.commit:
            lines += [f"commit {format_commit(release.commit, release.commit_message, is_dirty=release.is_dirty)}"]
        lines += [f"{name} includes {text}" for name, text in release.runtimes.items()]
        lines += [f"changed {describe_change(each, release.stack)}" for each in release.changes or ()]
    lines += [line for error in reply.errors for line in (error.message, *error.notes)]
    lines += [f"warning: {each}" for each in reply.warnings]
    if file and reply.untrusted_author:
        lines += [f"warning: operator {reply.untrusted_author} supplied this file, so read it before you deploy it"]
    for line in (*lines, *(("", *file.splitlines()) if file else ())):
        context.output.print_line(replace_control_chars(line))
