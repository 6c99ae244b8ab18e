"""``swarmctl uninstall``: removes a host from its cluster, and removes what ``init`` or ``node add`` installed."""

from __future__ import annotations

import argparse
import asyncio

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    UsageError,
    argument,
    boolean_flag,
)
from swarmbus.cli.framework.saved_contexts import SavedContexts
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.ssh.addresses import SSH

_VOLUMES_MAX = 10


class _UninstallResult(FrozenStruct):
    was_installed: bool
    is_destroyed: bool
    kept: list[str]
    standby: str
    docker_volumes: list[str]


@declare_command(
    "uninstall",
    "remove a host from its cluster, and uninstall swarmbus from it",
    argument(
        "machine", nargs="?", metavar="[USER@]HOST", help="host to log in to with ssh; append :PORT for another port"
    ),
    boolean_flag("--local", help="uninstall from this host instead of a remote one"),
    boolean_flag("--destroy-cluster", help="if the host is the last manager, permanently delete the cluster"),
    boolean_flag("--force", help="stop a worker's tasks immediately, and abandon its pinned volumes"),
    boolean_flag("--volumes", help="also delete the volumes in the state directory, but not Docker's"),
    argument("--state-dir", metavar="DIR", help="state directory of the node (default: the unit's setting)"),
    needs_node=False,
)
async def _uninstall_host(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.operations.provision import remote_install, remote_uninstall  # noqa: PLC0415 - keeps --help fast
    from swarmbus.operations.provision.remote_host import RemoteHost  # noqa: PLC0415
    from swarmbus.operations.upgrade import discovery  # noqa: PLC0415

    host = RemoteHost(flags.machine or "", remote_install, discovery, remote_uninstall)
    if bool(host.target) == bool(flags.local):
        raise UsageError("specify either a host or --local", "for example, `swarmctl uninstall root@10.0.0.6`")
    report = context.output.print_to_stderr
    report(f"uninstalling swarmbus from {host}; moving a node's tasks can take several minutes")
    result = await asyncio.to_thread(
        host.run_step,
        "uninstall",
        _UninstallResult,
        state_dir=flags.state_dir,
        destroy_cluster=flags.destroy_cluster,
        force=flags.force,
        volumes=flags.volumes,
    )
    report(f"swarmbus was removed from {host}" if result.was_installed else f"swarmbus is not installed on {host}")
    if result.kept:
        report(f"kept {', '.join(result.kept)}")
    if names := result.docker_volumes:
        report(f"Docker's volumes stay on the host, with their data: {format_names(names, _VOLUMES_MAX)}")
    if result.standby:
        report(f"warning: these migrated services are still stopped in Docker Swarm: {result.standby}")
        report("  hint: to start them there, run `docker stack deploy` with their stack files")
    if result.is_destroyed and host.target:
        contexts = SavedContexts()
        for name, address in list(contexts.addresses.items()):
            if f"{address}/".startswith(f"{SSH}{host.target}/"):
                del contexts.addresses[name]
                contexts.current = "" if contexts.current == name else contexts.current
                contexts.save()
                report(f"removed the context {name}")


COMMANDS = (_uninstall_host,)
