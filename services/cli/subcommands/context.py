"""``swarmctl context``: manages named connections to remote clusters (ssh or credential), and selects the current one."""

from __future__ import annotations

import argparse
import os
from contextlib import suppress
from pathlib import Path

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import UsageError, argument
from swarmbus.cli.framework.saved_contexts import LOCAL_CONTEXT, SavedContexts
from swarmbus.cli.subcommands.secrets_configs import read_file_or_stdin
from swarmbus.kit.runtime.text_files import read_file
from swarmbus.operations.ssh.addresses import parse_ssh_address
from swarmbus.operations.ssh.known_nodes import clear_learned_managers, load_known_nodes


@declare_command(
    "add",
    "add a context for a remote cluster",
    argument("name", metavar="NAME", help="name of the context"),
    argument(
        "address",
        nargs="?",
        metavar="ADDRESS",
        help="manager addresses: ssh://[USER@]HOST[,HOST…][/PATH/OF/control.sock]",
    ),
    argument(
        "--credential",
        metavar="FILE",
        help="credential file from `swarmctl user create`, instead of ADDRESS; - for standard input",
    ),
    needs_node=False,
)
async def _add_context(context: Context, flags: argparse.Namespace) -> None:
    if flags.name in {LOCAL_CONTEXT, "", ".", ".."} or "/" in flags.name:
        raise UsageError(f"invalid context name {flags.name!r}", "choose another name")
    if (flags.address is None) == (flags.credential is None):
        raise UsageError(
            "exactly one way to reach the cluster is required", "specify either an ssh address or --credential FILE"
        )
    contexts = SavedContexts()
    if flags.credential is None:
        parse_ssh_address(flags.address)
        _delete_credential(contexts, flags.name)
        contexts.addresses[flags.name] = flags.address
    else:
        contexts.addresses[flags.name] = _save_credential(contexts, flags.name, flags.credential)
    contexts.rehearsals.discard(flags.name)
    contexts.current = contexts.current or flags.name
    contexts.save()
    clear_learned_managers(flags.name)
    context.output.print_to_stderr(f"the current context is {contexts.current}")


def _save_credential(contexts: SavedContexts, name: str, source: str) -> str:
    """Copy a credential to a file that only this user can read, and return its path."""
    from swarmbus.client.credential import read_credential, save_credential  # noqa: PLC0415 - only needed for credentials

    credential = read_credential(
        read_file_or_stdin(source, is_secret=True), "standard input" if source == "-" else source
    )
    file = Path(contexts.get_credential_path(name))
    file.parent.mkdir(parents=True, exist_ok=True)
    save_credential(credential, file)
    return str(file)


def _delete_credential(contexts: SavedContexts, name: str) -> None:
    if contexts.addresses.get(name) == contexts.get_credential_path(name):
        Path(contexts.get_credential_path(name)).unlink(missing_ok=True)


def _find_credential_file(name: str) -> str:
    file = SavedContexts().addresses.get(name, name)
    if not os.path.isfile(file):
        hint = "for a context that uses ssh, run `swarmctl context add NAME ssh://USER@NEW_HOST`"
        raise UsageError(f"{name!r} is neither a context with a credential nor a credential file", hint)
    return file


@declare_command(
    "update",
    "connect a credential to a recovered cluster",
    argument("name", metavar="CONTEXT", help="name of a context with a credential, or a credential file"),
    argument("address", metavar="ADDRESS", help="remote API of a new manager, as HOST:PORT"),
    argument("--ca-digest", required=True, metavar="DIGEST", help="digest of the new CA, from the recovery's report"),
    needs_node=False,
)
async def _update_context(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.client.remote_api import RemoteApi  # noqa: PLC0415 - only needed for credentials
    from swarmbus.kit.bus.zmq import ZmqBus  # noqa: PLC0415
    from swarmbus.kit.messages.method import USER  # noqa: PLC0415

    file = _find_credential_file(flags.name)
    remote, bus = RemoteApi(file, context.clock), ZmqBus(clock=context.clock, process=USER)
    try:
        await remote.switch_cluster(bus, flags.address, flags.ca_digest)
    finally:
        await bus.close()
    context.output.print_to_stderr(f"{flags.name} now connects to {remote.through} as {remote.credential.user}")


_NAME_ARGUMENT = argument("name", metavar="CONTEXT", help=f"name of a context, or '{LOCAL_CONTEXT}' for the local node")


@declare_command("use", "set the current context", _NAME_ARGUMENT, needs_node=False)
async def _use_context(context: Context, flags: argparse.Namespace) -> None:
    contexts = _load_contexts_requiring_name(flags.name)
    if flags.name in contexts.rehearsals:
        hint = (
            f"add `-s {flags.name}` to each command, or add the context again if the rehearsal has replaced production"
        )
        raise UsageError(f"context {flags.name} is a rehearsal, so it cannot be the current context", hint)
    contexts.current = "" if flags.name == LOCAL_CONTEXT else flags.name
    contexts.save()


@declare_command("rm", "remove a context", _NAME_ARGUMENT, aliases=("remove",), needs_node=False)
async def _remove_context(context: Context, flags: argparse.Namespace) -> None:
    if flags.name == LOCAL_CONTEXT:
        context.output.print_warnings([f"the context {LOCAL_CONTEXT} is built in and cannot be removed"])
    contexts = _load_contexts_requiring_name(flags.name)
    _delete_credential(contexts, flags.name)
    contexts.addresses.pop(flags.name, None)
    contexts.current = "" if contexts.current == flags.name else contexts.current
    contexts.save()
    clear_learned_managers(flags.name)


def _load_contexts_requiring_name(name: str) -> SavedContexts:
    """Return the saved contexts. Raises UsageError if ``name`` isn't one of them."""
    contexts = SavedContexts()
    if name != LOCAL_CONTEXT and name not in contexts.addresses:
        raise UsageError(
            f"there is no context {name!r}", f"available contexts: {', '.join((LOCAL_CONTEXT, *contexts.addresses))}"
        )
    return contexts


@declare_command("ls", "list contexts", aliases=("list",), needs_node=False)
async def _list_contexts(context: Context, flags: argparse.Namespace) -> None:
    contexts = SavedContexts()
    rows = [
        (LOCAL_CONTEXT, "the local node"),
        *sorted((name, _describe_address(name, to)) for name, to in contexts.addresses.items()),
    ]
    current = contexts.current or LOCAL_CONTEXT
    context.output.table(("NAME", "ADDRESS"), [(f"{name} *" if name == current else name, to) for name, to in rows])


def _describe_address(name: str, address: str) -> str:
    """Format a context's address for display."""
    if not address.startswith("/"):
        learned = [login.target for login in load_known_nodes().get_cluster(name, address).managers]
        named = {login.target for login in parse_ssh_address(address)} if learned else set()
        others = ", ".join(target for target in learned if target not in named)
        return f"{address} (also {others})" if others else address
    from swarmbus.cli.framework.credentials import describe_credential  # noqa: PLC0415 - only needed for credentials
    from swarmbus.client.credential import read_credential  # noqa: PLC0415
    from swarmbus.kit.errors import InvalidArgument  # noqa: PLC0415

    with suppress(OSError, InvalidArgument):
        return describe_credential(read_credential(read_file(address), address))
    return f"{address} (unreadable)"


COMMANDS = (
    _add_context,
    _use_context,
    _update_context,
    _list_contexts,
    _remove_context,
)
