"""``swarmctl app domain`` and ``maintenance``: change how gateways serve an application."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from functools import partial

from swarmbus.cli.formatting.listing import show_list
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_boolean_flag,
    add_format_flags,
    argument,
)
from swarmbus.cli.stack.deploy_command import create_deployment
from swarmbus.cli.stack.stack import add_deploy_wait_flags
from swarmbus.features.applications.cli.app_argument import add_app_argument, resolve_app
from swarmbus.features.applications.core.domain_names import parse_domain
from swarmbus.features.applications.workflows import domains
from swarmbus.features.applications.workflows.build_inputs import NeedsRebuild
from swarmbus.features.applications.workflows.domain_status import DomainStatus, list_domains
from swarmbus.kit.model.workloads.app_domains import is_in_maintenance
from swarmbus.releases.workflows.stack.options import DeployOptions

_DNS_PROBLEMS = {
    "missing": "has no DNS record",
    "elsewhere": "resolves to no known address of a node",
    "unknown": "cannot be resolved from this host",
}


def _add_domain_arguments(parser: CommandParser) -> None:
    actions = ("add", "rm", "remove", "ls", "list")
    parser.add_argument("action", nargs="?", choices=actions, metavar="add|rm|ls", help="operation (default ls)")
    terms = "in a cluster without an ACME server, adding one accepts the terms of service of Let's Encrypt"
    parser.add_argument("hosts", nargs="*", metavar="HOST", help=f"DNS name, such as shop.example.org; {terms}")
    add_boolean_flag(parser, "--redirect", help="redirect the added hosts, such as www, to the first domain")
    add_app_argument(parser)
    add_format_flags(parser)
    add_deploy_wait_flags(parser, is_app=True)


@declare_command(
    "domain", "add, remove, or list the domains at which an application serves HTTPS", _add_domain_arguments
)
async def _run_domain(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    is_list, output = flags.action in {None, "ls", "list"}, context.output
    if is_list == bool(flags.hosts):
        reason = f"unexpected argument {flags.hosts[0]!r}" if is_list else "a host name is required"
        raise UsageError(reason, "use `swarmctl app domain add HOST`, and --app APP for another application")
    if flags.redirect and flags.action != "add":
        raise UsageError("--redirect applies only to add", "use `swarmctl app domain add HOST --redirect`")
    hosts, is_removal = list(map(parse_domain, flags.hosts)), flags.action in {"rm", "remove"}
    if is_removal and flags.app and await domains.remove_unserved_domains(context, flags.app, hosts):
        output.print_to_stderr(f"removed {', '.join(hosts)}")
        return CommandExitCode.OK
    app = await resolve_app(context, flags, is_read_only=is_list)
    deployment = create_deployment(context, flags, DeployOptions(name=app), is_app=True)
    change = partial(domains.add_domains, deployment, app, hosts, is_redirect=flags.redirect)
    if is_removal:
        change = partial(domains.remove_domains, deployment, app, hosts)
    try:
        if hosts:
            await change()
    except NeedsRebuild as needed:
        from swarmbus.features.applications.git.rebuild import rebuild_after  # noqa: PLC0415 - slow to import, because it loads the builders

        await rebuild_after(deployment, app, needed, partial(change, will_rebuild=True))
    if deployment.failures:
        return await deployment.report(app, output.print_to_stderr)
    found = await list_domains(context, app, awaited=() if flags.detach else hosts)
    if hosts and not flags.detach:
        output.print_to_stderr(f"{'added' if flags.action == 'add' else 'removed'} {', '.join(hosts)}")
    rows = [(each.name, each.certificate, each.dns) for each in found]
    show_list(context, flags, found, ("DOMAIN", "CERTIFICATE", "DNS"), rows)
    output.flush()
    for line in (*_list_warnings(each, is_new=each.name in hosts) for each in found):
        output.print_to_stderr(replace_control_chars(line))
    return CommandExitCode.OK


def _list_warnings(domain: DomainStatus, *, is_new: bool) -> Iterator[str]:
    if domain.problem:
        yield f"warning: https://{domain.name} has no certificate yet: {domain.problem}"
    elif is_new and domain.certificate == "custom":
        yield f"warning: the port has your own certificate, so check that it covers {domain.name}"
    elif is_new:
        yield f"https://{domain.name} has its certificate"
    if domain.dns != "ok" and (domain.problem or domain.dns != "elsewhere"):
        yield f"warning: {domain.name} {_DNS_PROBLEMS[domain.dns]}"
        yield f"  hint: it needs this DNS record: {domain.record}"


@declare_command(
    "maintenance",
    "respond to an application's visitors with status 503, or stop that",
    argument("mode", nargs="?", choices=("on", "off"), metavar="on|off", help="new mode (default: print it)"),
    partial(add_app_argument, positional=True),
    partial(add_deploy_wait_flags, is_app=True),
)
async def _run_maintenance(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    app, output = await resolve_app(context, flags, is_read_only=flags.mode is None), context.output
    if flags.mode is None:
        output.print_line("on" if is_in_maintenance((await domains.fetch_site(context, app)).spec) else "off")
        return CommandExitCode.OK
    deployment = create_deployment(context, flags, DeployOptions(name=app), is_app=True)
    is_changed = await domains.set_maintenance(deployment, app, flags.mode == "on")
    if deployment.failures:
        return await deployment.report(app, output.print_to_stderr)
    output.print_to_stderr(f"maintenance mode of {app} is {'' if is_changed else 'already '}{flags.mode}")
    return CommandExitCode.OK


COMMANDS = (
    _run_domain,
    _run_maintenance,
)
