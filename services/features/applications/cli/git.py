"""``swarmctl git``: deploys each new commit of a branch."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from functools import partial
from pathlib import Path

from swarmbus.cli.formatting.listing import show_list
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    add_list_output_flags,
    argument,
    boolean_flag,
)
from swarmbus.client.client import Client, call_method, send_order
from swarmbus.features.applications.cli.app_argument import add_app_argument, get_named_app, require_directory_app
from swarmbus.features.applications.core import follow_messages as messages
from swarmbus.features.applications.git.follow.settings import TOKEN_BYTES_MAX
from swarmbus.features.applications.objects import FOLLOWER_CREDENTIAL
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.text import decode_bytes
from swarmbus.kit.runtime.text_files import format_secret_path, read_file, read_stream
from swarmbus.operations.context import fetch_cluster_time
from swarmbus.operations.stacks import check_stack_name

HEADER = ("APP", "REPOSITORY", "BRANCH", "COMMIT", "STATE", "LAST POLL", "ERROR")


def _read_token(file: str) -> str:
    try:
        data = read_stream(sys.stdin.buffer, TOKEN_BYTES_MAX) if file == "-" else read_file(file, TOKEN_BYTES_MAX)
    except OSError as error:
        raise InvalidArgument.at("--token-file", f"cannot read {format_secret_path(file)}: {error.strerror}") from None
    return decode_bytes(data).strip()


@declare_command(
    "follow",
    "deploy each new commit of a branch",
    argument("app", metavar="APP", help="name of a new or deployed application"),
    argument("url", metavar="URL", help="HTTPS clone URL of the repository"),
    argument("--branch", metavar="BRANCH", help="branch to deploy (default: the repository's default branch)"),
    argument("--token-file", metavar="FILE", help="file with a read-only TOKEN or USER:TOKEN, or - for stdin"),
    argument("--path", metavar="DIRECTORY", help="directory of the application in the repository"),
    argument("--webhook", metavar="HOST", help="DNS name at which to receive webhooks, or '' for none"),
)
async def _follow(context: Context, flags: argparse.Namespace) -> None:
    # An idle follower also loads this module, and must stay small.
    from swarmbus.features.applications.git.follow.workflow import follow_branch  # noqa: PLC0415
    from swarmbus.releases.workflows.deploying.deployment import Deployment  # noqa: PLC0415
    from swarmbus.releases.workflows.rollout.observer import DeploymentObserver  # noqa: PLC0415
    from swarmbus.releases.workflows.stack.options import DeployOptions  # noqa: PLC0415

    app, output = flags.app, context.output
    check_stack_name(app, "APP")
    token = None if flags.token_file is None else _read_token(flags.token_file)
    if flags.url.startswith("http://"):
        output.print_to_stderr("warning: without HTTPS, others on the network can read the token and replace the code")
    request = messages.FollowRequest(
        stack=app, url=flags.url, branch=flags.branch, path=flags.path, token=token, webhook_host=flags.webhook
    )
    deployment = Deployment(context, DeployOptions(name=app), DeploymentObserver())
    found = await follow_branch(deployment, request)
    (status,) = found.follows
    output.print_line(f"{app} follows {status.describe(await fetch_cluster_time(context))}")
    if flags.webhook:
        output.print_to_stderr("add this webhook for push events to the repository; it works once it has a certificate")
        output.print_lines(f"URL:    {status.webhook}\nSecret: {found.webhook_secret}")
    output.print_to_stderr(f"to watch its deployments, run `swarmctl git logs -f {app}`")


async def _fetch_follows(context: Context, app: str = "") -> messages.FollowList:
    return await call_method(context.client, messages.LIST_FOLLOWS, messages.ListFollowsRequest(stack=app))


async def _find_follow(context: Context, flags: argparse.Namespace) -> tuple[messages.FollowStatus, str]:
    """Return the selected application's status, and the output of its last deployment."""
    app = await require_directory_app(context) if (named := get_named_app(flags)) is None else named
    if not app or not (found := await _fetch_follows(context, app)).follows:
        raise NotFound(f"application {app!r} follows no branch: see `swarmctl git ls`")
    return found.follows[0], found.output


@declare_command("ls", "list followed branches", add_list_output_flags, aliases=("list",))
async def _list(context: Context, flags: argparse.Namespace) -> None:
    follows, now = (await _fetch_follows(context)).follows, await fetch_cluster_time(context)
    length = None if context.output.is_exact else 7
    rows = [(x.app, x.url, x.branch, x.commit[:length], x.state.value, x.format_poll(now), x.error) for x in follows]
    show_list(context, flags, follows, HEADER, rows)


_APP_ARGUMENT = partial(add_app_argument, positional=True)


@declare_command(
    "logs",
    "show the output of deployments",
    _APP_ARGUMENT,
    boolean_flag("-f", "--follow", help="follow new lines until interrupted"),
)
async def _show_logs(context: Context, flags: argparse.Namespace) -> int | None:
    from swarmbus.cli.subcommands import service  # noqa: PLC0415 - slow to import

    if await context.get_role() is UserRole.VIEWER:
        raise PermissionDenied("viewers cannot read the output of deployments: `swarmctl git ls` shows their errors")
    status, output = await _find_follow(context, flags)
    if any(each.name == status.service for each in await context.client.services.list()):
        parser = CommandParser("swarmctl git logs", "")
        next(each for each in service.COMMANDS if each.name == "logs").arguments(parser)
        options = vars(parser.read(["--raw", status.service])) | {"follow": flags.follow}
        return await service.show_service_logs(context, argparse.Namespace(**options))
    # The follower belongs to no stack, so a stack's users get only the stored output.
    printed = ""
    while True:
        if output != printed:
            context.output.print_lines((printed := output).rstrip())
            context.output.flush()
        if not flags.follow:
            context.output.print_to_stderr(status.describe(await fetch_cluster_time(context)))
            return None
        await asyncio.sleep(2.0)
        output = (await _fetch_follows(context, status.app)).output


@declare_command("retry", "deploy the branch's current commit again", _APP_ARGUMENT)
async def _retry(context: Context, flags: argparse.Namespace) -> None:
    status, _ = await _find_follow(context, flags)
    await send_order(context.client, messages.RETRY_BRANCH, messages.RetryFollowRequest(stack=status.app))
    context.output.print_line(f"requested a deployment of {status.branch}: `swarmctl git ls` shows its result")


@declare_command(
    "unfollow",
    "stop deploying a branch",
    _APP_ARGUMENT,
    boolean_flag("--force", help="also stop the follower's release, which can leave it partly applied"),
)
async def _unfollow(context: Context, flags: argparse.Namespace) -> None:
    status, _ = await _find_follow(context, flags)
    request = messages.UnfollowRequest(stack=status.app, force=flags.force)
    await send_order(context.client, messages.UNFOLLOW_BRANCH, request)
    context.output.print_line(f"{status.app} no longer follows {status.url}, and keeps running")
    if status.state is messages.FollowState.DEPLOYING:
        context.output.print_to_stderr(f"warning: a deployment was stopped: see `swarmctl history --app {status.app}`")


@declare_command(
    "serve",
    "run a follower",
    argument("app", metavar="APP", help="name of the application"),
    argument("task", metavar="TASK", help="ID of this task"),
    is_internal=True,
    needs_node=False,
)
async def _serve(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.applications.git.follow.follower import Follower  # noqa: PLC0415 - only tasks need it

    def log(text: str) -> None:
        context.output.print_lines(text)
        context.output.flush()

    if not (secrets := os.environ.get("SWARMBUS_SECRETS_DIR")):
        raise FailedPrecondition("only the cluster runs this command: use `swarmctl git follow`")
    async with Client(Path(secrets, FOLLOWER_CREDENTIAL)) as client:
        follower = Follower(client, flags.app, flags.task, log)
        if port := os.environ.get("PORT"):
            await asyncio.start_server(follower.webhook.serve, port=int(port))
        await follower.run()


COMMANDS = (
    _follow,
    _list,
    _show_logs,
    _retry,
    _unfollow,
    _serve,
)
