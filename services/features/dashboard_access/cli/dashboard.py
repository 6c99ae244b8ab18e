"""``swarmctl dashboard``: serves the dashboard on this computer, and opens it in a browser."""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import UsageError, argument
from swarmbus.features.dashboard_access.cli import publish, sessions

PORT_MAX = 65535


@declare_command(
    "dashboard",
    "open the dashboard in a browser",
    argument("--no-browser", action="store_true", help="print the sign-in link without opening a browser"),
    argument(
        "--port",
        type=int,
        default=0,
        metavar="PORT",
        help="port to listen on at 127.0.0.1 (default: any free port); on a shared computer, another user who "
        "served a page on a fixed port can intercept your sign-in",
    ),
)
async def _open(context: Context, flags: argparse.Namespace) -> None:
    if not 0 <= flags.port <= PORT_MAX:
        raise UsageError(f"--port must be between 1 and {PORT_MAX} (got {flags.port})")
    from swarmbus.features.dashboard_access.cli.local import run_local_dashboard  # noqa: PLC0415 - the web server is slow to import

    await run_local_dashboard(context, flags.port, opens_browser=not flags.no_browser)


COMMANDS = (
    _open,
    *publish.COMMANDS,
    *sessions.COMMANDS,
)
