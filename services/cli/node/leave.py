"""``supervisor leave``: permanently removes this host's node from the cluster.

A manager is demoted first. Then the node's tasks move to other nodes, the node stops and is removed from the cluster,
and its state directory is emptied.

Invariants:

- Without ``--force``, nothing is deleted until the tasks have moved and the node has no Raft vote.
- The data of named volumes is never touched. If the host may have data, its node ID is recorded for a restored cluster.
- If the command is interrupted, running it again resumes it.
"""

from __future__ import annotations

import asyncio

from swarmbus.cli.formatting.image_copies import COPYING, UNVERIFIED
from swarmbus.cli.node.cleanup import LOG_LEVEL, Reporter, clean_up_node
from swarmbus.cli.node.progress import open_cli_message_bus, query_status, stop_node
from swarmbus.kit import errors
from swarmbus.kit.bus.identity import Identity, load_identity
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.messages import control, supervise
from swarmbus.kit.messages.method import MANAGER
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.security.unlock_key import parse_unlock_key
from swarmbus.kit.model.text import format_count
from swarmbus.kit.runtime.ids import create_system_rng
from swarmbus.kit.runtime.log import set_up
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.shell.known_managers import load_managers
from swarmbus.supervisor.shell.layout import VOLUMES, Layout

DRAIN_TIMEOUT_S = 420.0
"""Allows for the five minutes that running jobs have to finish."""
CHECK_INTERVAL_S = 0.5
DEREGISTER_TIMEOUT_S = 10.0


async def leave_cluster(settings: NodeSettings, *, force: bool, report: Reporter) -> None:
    """Leave the cluster. Raises FailedPrecondition if ``force`` is required, or DeadlineExceeded if tasks don't move."""
    set_up("leave", LOG_LEVEL)
    layout = Layout(settings.state_dir)
    identity = _load_node_identity(layout, settings.unlock_key.get_secret_value())
    async with open_cli_message_bus() as bus:
        pid = await _find_supervisor_pid(bus, settings.supervisor_socket)
        known = load_managers(layout.state_file)
        managers = [peer for peer in known if peer.node_id != identity.node_id]
        if not force:
            _check_can_leave(identity, is_last=not managers, is_running=bool(pid))
        bus.set_identity(identity)
        # Include this node, because it may be the leader.
        link = ManagerLink(bus, managers if force else known, rng=create_system_rng())
        lineage: str | None = None
        try:
            if not force:
                lineage = await _drain_and_demote(link, report)
                link.set_managers(managers)
            if pid:
                await stop_node(bus, settings.supervisor_socket, supervise.StopRequest(ends_tasks=True))
            if not force:  # The supervisor may have stopped before it cleared the store.
                layout.clear_stopped_store(lineage)
            await clean_up_node(settings, identity, report)
            if managers:
                await _deregister_node(link, identity, report, force=force)
        finally:
            await link.close()
    has_data = force or (settings.state_dir / "worker" / VOLUMES).exists()
    layout.remove_node_state(NodeId(identity.node_id) if has_data else None)
    for path in layout.list_old_stores():
        report(
            f"kept {path}, which has secrets and may have changes that the cluster lacks: delete it if you need neither"
        )
    report(f"node {identity.node_id} has left the cluster")


def _load_node_identity(layout: Layout, unlock_key: str) -> Identity:
    try:
        return load_identity(layout.certificates, unlock_keys=(parse_unlock_key(unlock_key),) if unlock_key else ())
    except errors.FailedPrecondition as error:
        raise errors.FailedPrecondition(f"{error}: provide it with --unlock-key") from None
    except errors.NotFound:
        raise errors.FailedPrecondition(
            f"{layout.state_dir} is not a node's state directory: there is nothing to leave"
        ) from None


def _check_can_leave(identity: Identity, *, is_last: bool, is_running: bool) -> None:
    if identity.role == MANAGER and is_last:
        raise errors.FailedPrecondition(
            "this is the last manager of its cluster: promote another node first with `swarmctl node promote "
            "NODE`, or use --force to leave immediately and destroy the cluster"
        )
    if not is_running:
        raise errors.FailedPrecondition(
            "the node is not running, so its tasks cannot be moved first: start it, or use --force, which also "
            "abandons its volumes"
        )


async def _find_supervisor_pid(bus: ZmqBus, path: str) -> int:
    """Return the PID of the running supervisor, or 0 if there is none."""
    try:
        return (await query_status(bus, path)).pid
    except errors.Unavailable:
        return 0


async def _drain_and_demote(link: ManagerLink, report: Reporter) -> str | None:
    """Drain the node and demote it if it is a manager, and wait for both to finish. Return the cluster's lineage."""
    request, remaining = control.DepartRequest(), control.DepartReply()
    last_message = ""
    try:
        async with asyncio.timeout(DRAIN_TIMEOUT_S):
            while True:
                remaining = await _call_leader(link, request)
                request = control.DepartRequest(is_draining=remaining.image_copies != "copying")
                if remaining.image_copies == "unknown":
                    report(f"warning: {UNVERIFIED}")
                if not remaining.tasks and not remaining.is_manager:
                    return remaining.lineage
                if _describe_leave_blockers(remaining) != last_message:
                    last_message = _describe_leave_blockers(remaining)
                    report(last_message)
                await asyncio.sleep(CHECK_INTERVAL_S)
    except TimeoutError:
        raise errors.DeadlineExceeded(
            f"after {DRAIN_TIMEOUT_S:.0f} s {_describe_leave_blockers(remaining)}: list its tasks with `swarmctl node ps`, or stop them "
            "with --force"
        ) from None


def _describe_leave_blockers(remaining: control.DepartReply) -> str:
    if remaining.image_copies == "copying":
        return COPYING
    if remaining.is_manager:
        return "this node is being demoted"
    return f"{format_count(remaining.tasks, 'task')} {'is' if remaining.tasks == 1 else 'are'} still on this node"


async def _call_leader(link: ManagerLink, request: control.DepartRequest) -> control.DepartReply:
    """Send a request to the leader, following leader changes."""
    while True:
        connection = await link.wait_for_connection()
        try:
            reply = await connection.call(control.LEAVE, request)
        except (errors.Unavailable, errors.DeadlineExceeded) as error:
            await link.report(connection, error)
        else:
            link.record_success()
            return reply


async def _deregister_node(link: ManagerLink, identity: Identity, report: Reporter, *, force: bool) -> None:
    """Remove this node from the cluster. On failure, print the command that removes it manually."""
    try:
        async with asyncio.timeout(DEREGISTER_TIMEOUT_S):
            reply = await _call_leader(link, control.DepartRequest(is_stopped=True, keeps_volumes=not force))
        if reply.abandoned:
            report(
                f"warning: the cluster abandoned {reply.abandoned}, and its tasks start with an empty volume. The data "
                "remains on this host: to use it, join again and run `swarmctl volume pin`"
            )
        if reply.stranded:
            report(
                f"warning: this host has the data in {reply.stranded}; the tasks start only on a node that has a copy"
            )
    except errors.PermissionDenied:
        return  # The node was already removed from the cluster.
    except errors.Unauthenticated:
        report(
            "the cluster rejects this node's key: if the node still appears in `swarmctl node ls`, run `swarmctl node "
            f"rm {identity.node_id}`"
        )
    except (errors.SwarmError, TimeoutError) as error:
        reason = str(error) or str(link.problem or "no manager is responding")
        report(
            f"failed to notify the cluster ({reason}): if this node still appears in `swarmctl node ls`, run `swarmctl "
            f"node rm --force {identity.node_id}` on a manager"
        )
