"""``swarmctl dashboard publish`` and ``unpublish``: serve the dashboard at a host name."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import UsageError, argument, ignored_flags
from swarmbus.features.dashboard_access.core.service import HTTPS_PORT, Site, parse_host
from swarmbus.features.dashboard_access.workflows.publish import publish_dashboard, require_admin, unpublish_dashboard
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model import parsing
from swarmbus.kit.model.cluster_specs import LETS_ENCRYPT, AcmeConfig
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.validation.validate import PORT_MAX
from swarmbus.kit.runtime.text_files import read_input_line


@declare_command(
    "publish",
    "serve the dashboard at https://HOST, with an automatic certificate",
    argument("host", metavar="HOST", help="DNS name that points to managers only, and that no service uses"),
    argument(
        "--acme-contact",
        metavar="EMAIL",
        help="contact address, if the cluster has no ACME server yet; by setting it, you agree to the server's terms "
        "of service",
    ),
    argument(
        "--acme-directory", metavar="URL", help="ACME server, if the cluster has none yet (default: Let's Encrypt)"
    ),
    argument("--certificate", metavar="SECRET", help="secret with your own certificate chain and key, instead of ACME"),
    argument("--port", type=int, default=HTTPS_PORT, metavar="PORT", help="HTTPS port (default 443)"),
    argument(
        "--allow-catch-all", action="store_true", help="publish even if a service's catch-all route could serve HOST"
    ),
    argument("--timeout", default="2m", metavar="DURATION", help="stop waiting after this time (default 2m)"),
    ignored_flags("--acme-contact", "--acme-directory", with_flag="--certificate"),
)
async def _publish(context: Context, flags: argparse.Namespace) -> None:
    if not 0 < flags.port <= PORT_MAX:
        raise UsageError(f"--port must be between 1 and {PORT_MAX} (got {flags.port})")
    site = Site(parse_host(flags.host), flags.port, flags.certificate or "", is_automatic=not flags.certificate)
    timeout_s = parsing.parse_duration_s(flags.timeout, "--timeout")
    await require_admin(context)
    acme = await _choose_acme_server(context, flags) if site.is_automatic else None
    await publish_dashboard(context, site, acme, timeout_s, allows_catch_all=flags.allow_catch_all)
    output = context.output
    output.print_line(site.url)
    output.print_to_stderr("The dashboard is published. To sign in, create a user and then a sign-in link:")
    output.print_to_stderr("  swarmctl user create NAME --role admin --output NAME.credential")
    output.print_to_stderr("  swarmctl dashboard link NAME")


async def _choose_acme_server(context: Context, flags: argparse.Namespace) -> AcmeConfig | None:
    """Return the ACME server to configure, or None if the cluster has one. Every service uses it, so it's never replaced."""
    current = (await context.client.clusters.get()).spec.acme
    directory = flags.acme_directory or current.directory or LETS_ENCRYPT
    contact = flags.acme_contact or ""
    if current.directory and (current.contact or not contact or directory != current.directory):
        if (directory, contact or current.contact) != (current.directory, current.contact):
            flag = "--acme-contact" if directory == current.directory else "--acme-directory"
            hint = f"omit it, or change the setting for all services with `swarmctl cluster update {flag}`"
            raise InvalidArgument.at(flag, "differs from the cluster's ACME settings", hint=hint)
        return None
    terms = "the terms of service of " + ("Let's Encrypt" if directory == LETS_ENCRYPT else "the ACME server")
    if contact:
        context.output.print_to_stderr(f"using {directory} for certificates, which accepts {terms}")
    elif sys.stdin.isatty():
        context.output.err.write(f"Email address for certificates (by entering it, you accept {terms}): ")
        context.output.err.flush()
        contact = read_input_line().strip()
    if not contact:
        hint = f"add --acme-contact EMAIL, which accepts {terms}, or use --certificate SECRET"
        raise InvalidArgument.at("--acme-contact", "is required, because the cluster has no ACME server", hint=hint)
    return AcmeConfig(directory=directory, contact=contact)


@declare_command("unpublish", "remove the published dashboard, and end all sessions")
async def _unpublish(context: Context, flags: argparse.Namespace) -> None:
    await require_admin(context)
    was_published, ended = await unpublish_dashboard(context)
    sessions = format_count(ended, "session")
    if not was_published:
        context.output.print_to_stderr("The dashboard is not published." + (f" Ended {sessions}." if ended else ""))
        return
    context.output.print_to_stderr(f"Removed the dashboard, and ended {sessions}.")
    context.output.print_to_stderr("Its hostname remains reserved for admins.")


@declare_command(
    "serve",
    "run a manager's task of the published dashboard",
    argument("host", metavar="HOST", help="published host name"),
    argument("port", type=int, metavar="PORT", help="assigned port, which names the socket for the gateway"),
    needs_node=False,
    is_internal=True,
)
async def _serve(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.dashboard_access.cli.system_task import serve_until_node_stops  # noqa: PLC0415 - the web server is slow to import

    await serve_until_node_stops(flags.host, flags.port, Path.cwd())


COMMANDS = (
    _publish,
    _unpublish,
    _serve,
)
