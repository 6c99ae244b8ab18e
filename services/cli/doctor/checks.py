"""Runs all ``supervisor doctor`` checks in order. They change nothing, and work whether or not the node is running."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

from swarmbus.agent.shell.firewall import find_firewall_problem, read_firewall_problem
from swarmbus.cli.doctor import host, network
from swarmbus.cli.doctor.findings import DiagnosticFinding, error_finding, ok_finding, warning_finding
from swarmbus.cli.doctor.host_firewall import check_host_firewall
from swarmbus.cli.doctor.overlay import run_overlay_checks
from swarmbus.cli.doctor.sandbox import check_sandbox_support
from swarmbus.cli.doctor.volumes import check_local_volumes
from swarmbus.client.quorum import STALE_STATE_MESSAGE
from swarmbus.kit.bus.api import Bus, LocalAddress
from swarmbus.kit.bus.identity import CERTIFICATE_FILE, Identity, load_identity, look_at_identity
from swarmbus.kit.bus.node_key import KEY_FILE, is_key_file_encrypted
from swarmbus.kit.bus.ports import derive_node_ports, parse_address
from swarmbus.kit.errors import DataLoss, FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.messages import store, supervise
from swarmbus.kit.messages.consensus import SUPERSEDED_REMEDY
from swarmbus.kit.messages.method import MANAGER, Empty
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.security.unlock_key import parse_unlock_key
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.status.health_summary import REMAINING_LIFETIME_MIN_RATIO
from swarmbus.kit.model.status.node_status_messages import DUPLICATE_NODE_HINT
from swarmbus.kit.model.status.remedy import Placeholder, host_command, suggest, swarmctl
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.runtime.clock import Clock
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.shell.known_managers import load_managers

RESTARTS_MANY = 3
STALE_STATE_REMEDY = (
    "start all stopped managers, and it catches up automatically; see docs/troubleshooting/disaster-recovery.md"
)


async def run_checks(settings: NodeSettings, bus: Bus, clock: Clock) -> tuple[DiagnosticFinding, ...]:
    findings = list(host.check_state_directory(settings.state_dir))
    status, new_findings = await _query_supervisor_status(settings, bus)
    findings += new_findings
    if settings.state_dir.is_dir() and not any(each.remedy for each in findings if each.about == "state"):
        findings += host.check_fsync_latency(settings.state_dir, clock)
    listen = settings.listen_remote_api
    if status is None:
        findings += network.check_ports_available(derive_node_ports(listen))
        findings += network.check_advertise_address(listen, settings.advertise_remote_api, settings.join_addr)
    else:
        found = network.open_port_findings(parse_address(status.remote_addr), manager=status.role is Role.MANAGER)
        findings += [finding async for finding in found]
        published = network.check_published_ports(bus, str(settings.run_dir / "gateway.sock"))
        findings += [finding async for finding in published]
        findings += network.check_advertise_address(status.remote_addr, "", ())
        if status.role is Role.MANAGER:
            findings += [finding async for finding in check_raft_store(bus, str(settings.run_dir / "raft.sock"))]
    findings += host.check_clock_synchronization()
    identity, new_findings = _load_and_check_identity(settings, clock)
    findings += new_findings
    managers, new_findings = _load_known_managers(settings)
    findings += new_findings
    if identity is None:
        findings += [finding async for finding in network.check_join_addresses(settings.join_addr)]
    else:
        own = identity.role == MANAGER
        manager_results = network.check_known_managers(bus, clock, identity, managers, own_role_manager=own)
        findings += [finding async for finding in manager_results]
        findings += check_manager_count(managers)
    findings += host.check_container_engine(settings.engine_addr)
    node = None if status is None else status.node_id
    overlay_results = run_overlay_checks(bus, str(settings.run_dir / "overlay.sock"), node, clock.wall())
    findings += [finding async for finding in overlay_results]
    recorded = "" if status is None else read_firewall_problem(settings.state_dir / "worker")
    findings.append(check_task_firewall(recorded or await find_firewall_problem()))
    findings += await check_host_firewall(settings, bus, status)
    findings += host.check_host_limits()
    findings.append(await check_sandbox_support())
    if status is not None and status.role is Role.MANAGER:
        findings += [finding async for finding in check_local_volumes(bus, status.control_socket)]
    return tuple(findings)


def check_task_firewall(problem: str) -> DiagnosticFinding:
    if not problem:
        return ok_finding("firewall", "this node can block direct connections to the ports of its tasks")
    return warning_finding(
        "firewall",
        f"clients can bypass the access controls of published ports by connecting to native processes here: {problem}",
        "install nftables and restart the node as root, or block ports 20000-29999 in an external firewall",
    )


async def _query_supervisor_status(
    settings: NodeSettings, bus: Bus
) -> tuple[supervise.StatusReply | None, list[DiagnosticFinding]]:
    try:
        connection = await bus.dial(LocalAddress(path=settings.supervisor_socket))
        status = await connection.call(supervise.STATUS, Empty())
    except Unavailable:
        return None, [ok_finding("processes", "no node is running with this state directory")]
    except SwarmError as error:
        remedy = suggest("check its log; then run ", host_command("supervisor down"), " and start it again")
        return None, [error_finding("processes", f"the node is not responding: {error}", remedy)]
    return status, list(check_node_processes(status))


def check_node_processes(status: supervise.StatusReply) -> Iterator[DiagnosticFinding]:
    if status.problem:
        yield error_finding("certificate", status.problem, DUPLICATE_NODE_HINT)
    restarted = [each for each in status.processes if each.restarts >= RESTARTS_MANY]
    not_ready = [each for each in status.processes if each.state != "ready"]
    if status.state == "locked":
        yield error_finding(
            "processes",
            "the node is locked",
            suggest(
                "run ",
                host_command("supervisor unlock"),
                "; to get the key, run ",
                swarmctl("cluster unlock-key"),
                " on another manager",
            ),
        )
        return
    for each in restarted:
        yield warning_finding(
            "processes", f"{each.process} was restarted {each.restarts} times", "check its log for the cause"
        )
    for each in not_ready:
        yield warning_finding(
            "processes",
            f"{each.process} is {each.state}",
            suggest("check its log for the cause; ", host_command("supervisor status"), " shows when this started"),
        )
    if not restarted and not not_ready:
        yield ok_finding("processes", f"the node is {status.state}, {len(status.processes)} processes are running")


def _load_and_check_identity(settings: NodeSettings, clock: Clock) -> tuple[Identity | None, list[DiagnosticFinding]]:
    directory = settings.state_dir / "certificates"
    if not (directory / CERTIFICATE_FILE).exists():
        return None, [
            ok_finding("certificate", "the node has none yet: it will create a cluster, or join one with a token")
        ]
    given = settings.unlock_key.get_secret_value()
    try:
        if is_key_file_encrypted(directory / KEY_FILE) and not given:
            found = check_certificate_validity(look_at_identity(directory), clock.wall())
            return None, [
                found,
                ok_finding("certificate", "the node's key is encrypted: pass --unlock-key to check the managers too"),
            ]
        identity = load_identity(directory, unlock_keys=(parse_unlock_key(given),) if given else ())
    except FailedPrecondition as error:
        return None, [error_finding("certificate", str(error), "pass the cluster's --unlock-key")]
    except (DataLoss, SwarmError) as error:
        remedy = suggest(
            "restore the certificates directory from a backup, or rename the state directory, which contains the "
            "volumes, and join again"
        )
        return None, [error_finding("certificate", str(error), remedy)]
    return identity, [check_certificate_validity(identity, clock.wall())]


def check_certificate_validity(identity: Identity, now: float) -> DiagnosticFinding:
    owner = f"{identity.role} {identity.node_id}"
    if now < identity.not_before:
        return error_finding(
            "certificate",
            f"the certificate of {owner} is not valid until {format_timestamp(identity.not_before)}, which is in the future",
            "correct this host's clock",
        )
    if now >= identity.not_after:
        return error_finding(
            "certificate",
            f"the certificate of {owner} expired {format_timestamp(identity.not_after)}",
            "start the node: managers renew a certificate that expired less than a year ago, unless the node was "
            "removed",
        )
    left_s, lifetime_s = identity.not_after - now, identity.not_after - identity.not_before
    message = f"the certificate of {owner} is valid until {format_timestamp(identity.not_after)}"
    if left_s < lifetime_s * REMAINING_LIFETIME_MIN_RATIO:
        return warning_finding(
            "certificate",
            f"{message}, and was not renewed in time",
            "the node must be running and reach a manager; the supervisor's log shows why renewal fails",
        )
    return ok_finding("certificate", message)


def _load_known_managers(settings: NodeSettings) -> tuple[tuple[ManagerPeer, ...], list[DiagnosticFinding]]:
    try:
        return load_managers(settings.state_dir / "state.json"), []
    except (DataLoss, OSError) as error:
        return (), [
            error_finding(
                "managers", str(error), "remove the file, and start the node once with --join-addr set to a manager"
            )
        ]


def check_manager_count(managers: tuple[ManagerPeer, ...]) -> Iterator[DiagnosticFinding]:
    number = len(managers)
    if number in {1, 2}:
        noun = "manager" if number == 1 else "managers"
        yield warning_finding(
            "managers",
            f"the cluster has {number} {noun}: losing one manager loses the quorum",
            suggest("use three managers: ", swarmctl("node promote", Placeholder("NODE"), backticks=False)),
        )
    elif number and number % 2 == 0:
        yield warning_finding(
            "managers",
            f"the cluster has {number} managers, which tolerate only as many failures as {number - 1}",
            "promote or demote one",
        )
    elif number:
        yield ok_finding(
            "managers", f"the cluster has {number} managers and can tolerate the loss of {(number - 1) // 2}"
        )


async def check_raft_store(bus: Bus, raft_socket: str) -> AsyncIterator[DiagnosticFinding]:
    try:
        connection = await bus.dial(LocalAddress(path=raft_socket))
        status = await connection.call(store.STATUS, Empty())
    except SwarmError:
        return  # Report nothing here, because the process checks already report a missing or hung raft process.
    for each in check_raft_status(status):
        yield each


def check_raft_status(status: store.RaftStatus) -> Iterator[DiagnosticFinding]:
    for member in status.members:
        if member.is_older:
            subject = "this manager" if member.node_id == status.node_id else f"manager {member.node_id}"
            yield error_finding("store", f"{subject} {STALE_STATE_MESSAGE}", STALE_STATE_REMEDY)
    if status.is_superseded:
        yield error_finding("store", "a new cluster was forced without this manager", SUPERSEDED_REMEDY)
    elif status.leader is None:
        remedy = "start the stopped managers, and check that the others can reach this node's address"
        yield error_finding("store", "this manager has no leader, so it cannot change the cluster", remedy)
    else:
        yield ok_finding("store", f"{status.leader} is the leader; this node has applied entry {status.applied_index}")
