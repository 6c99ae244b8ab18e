"""Provisions hosts as nodes in four steps: check, install, start, and wait for the node to join the cluster.

On a host that is already a node, the same steps repair the installation and start that node.

Invariants: each step reports what it did or why it failed, and rerunning the same command resumes from that step.
"""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import msgspec

from swarmbus import VERSION
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.networking.sites import SITE_LABEL, find_relay, get_site, is_reached_by_tunnel, supports_sites
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.text import format_address
from swarmbus.kit.model.typed_data.node_reports import TUNNEL
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context
from swarmbus.operations.provision import remote_install, remote_repair
from swarmbus.operations.provision.host_python import MANUAL_REMEDY, upload_python
from swarmbus.operations.provision.install_archive import TargetPlatform, build_archive, find_unsupported_reason
from swarmbus.operations.provision.reachability import NewNode, check_reachability, suggest_manager_fixes
from swarmbus.operations.provision.remote_host import PythonMissing, RemoteHost
from swarmbus.operations.provision.remote_install import INSTALL_DIR
from swarmbus.operations.provision.system_packages import prepare_system, set_up_engine
from swarmbus.operations.ssh.addresses import REMOTE_SOCKET, NodeLogin
from swarmbus.operations.ssh.command import PYTHON_MIN
from swarmbus.operations.ssh.known_nodes import clear_learned_managers, edit_known_nodes
from swarmbus.operations.ssh.tunnel import open_tunnel
from swarmbus.operations.upgrade import discovery, remote_upgrade

READY_TIMEOUT_S = 60.0
SITE_S = 20.0
HANDSHAKE_S = 40.0
CHECK_INTERVAL_S = 0.5
RESUMABLE = "interrupted: run the same command again to resume"
_STATE_DIR = "SWARMBUS_STATE_DIR"
_LISTEN = "SWARMBUS_LISTEN_REMOTE_API"
_ADDRESSES = {_LISTEN, "SWARMBUS_ADVERTISE_REMOTE_API"}
_PORT = 4242
_REPAIR_SCRIPT = (remote_install, discovery, remote_upgrade, remote_repair)
Report = Callable[[str], None]


class Diagnosis(FrozenStruct):
    """The state of an existing node's installation, as reported by ``remote_repair.diagnose``."""

    damage: str = ""
    blocker: str = ""
    version: str = ""
    """The version that last used the node's state, if it is known."""
    certificate: str = ""


class HostInfo(FrozenStruct):
    """The state of the remote host, as reported by ``remote_install.check``."""

    system: TargetPlatform
    home: str
    installed: str
    is_taken: bool
    state_dir: str
    is_node: bool
    unreached: dict[str, str]
    ports_taken: list[int]
    diagnosis: Diagnosis = Diagnosis()
    is_state_missing: bool = False
    """Whether the host's settings name a state directory of the user's choice, which has no node."""
    node_record: str = ""
    """The file that records that the host's systemd unit has had a node, if it exists."""
    sudo_error: str = ""
    """The reason that a user other than root can't use sudo, if sudo is installed."""
    lone_address: str = ""
    """The host's address on the ssh connection.

    Set only if the host has no default route, which a node needs to detect its own address.
    """
    is_python_suitable: bool = True
    """Whether the Python that ran the check can run a node, if its version is new enough."""

    @property
    def needs_python(self) -> bool:
        return not self.installed and (self.system.python < PYTHON_MIN or not self.is_python_suitable)


class NodeStartResult(FrozenStruct):
    by: str
    """How the node was started: ``systemd``, ``itself`` (as a detached process), or empty if it was already running."""
    node_id: str
    state_dir: str
    role: str = ""
    control: str = ""
    """The node's control socket, if it isn't at the default path."""
    options: dict[str, str] = {}
    """The variables of a node that was started as a detached process."""
    has_lost_options: bool = False
    """Whether an existing node was started, and the host had no record of its options."""
    is_locked: bool = False


def find_join_blocker(info: HostInfo, cluster_id: str) -> str:
    """Return the reason that a host can't join this cluster, with a remedy, or an empty string if it can join."""
    found = info.diagnosis
    if info.is_node and not discovery.certificate_has_node_id(found.certificate, cluster_id):
        repair = "repair it with `swarmctl init`, and " if found.damage else ""
        return (
            f"the host is a node of another cluster: {repair}run `{info.home}/bin/supervisor leave` on it to remove it"
        )
    if found.blocker:
        return f"cannot repair the installation ({found.damage}), because {found.blocker}"
    if found.damage and _parse_version(found.version) > _parse_version(VERSION):
        return (
            f"cannot repair the installation ({found.damage}), because that would downgrade the node to {VERSION}: "
            f"run this command with swarmbus {found.version} or newer"
        )
    if info.is_state_missing:
        first = f"delete {info.node_record} on the host, and " if info.node_record else ""
        return (
            f"the configured state directory {info.state_dir} contains no node: mount or restore it, or {first}create "
            f"a new node with `-- --state-dir {info.state_dir}`"
        )
    if info.is_taken and not info.is_node:
        return (
            f"{info.home} on the host contains other files, and {info.state_dir} contains no node: to repair a node, "
            f"add `-- --state-dir DIR`; to create one, move {info.home} out of the way"
        )
    if not info.installed and not info.needs_python and (why := find_unsupported_reason(info.system)):
        return f"{why}. Alternatively, install swarmbus in {info.home} on the host, and run this command again"
    if info.ports_taken:
        ports = ", ".join(map(str, info.ports_taken))
        return f"ports already in use on the host: {ports}. Choose others with `-- --listen-remote-api 0.0.0.0:PORT`"
    if info.unreached and not info.is_node:
        tried = ", ".join(f"{address} ({why})" for address, why in info.unreached.items())
        alternative = "or, if they are reachable at another address, start them with --advertise-remote-api HOST:PORT"
        return f"the host cannot reach any manager: {tried}. Allow it to connect to the managers' ports, {alternative}"
    return ""


def _parse_version(text: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", text)[:3]]


async def add_node(context: Context, target: str, role: Role, settings: Mapping[str, str], *, engine: bool) -> Node:
    """Join the host at an ssh target to the cluster, and return its node when that is ready; raises a SwarmError."""
    cluster, nodes = await context.client.clusters.get(), await context.client.nodes.list()
    given = settings.get("SWARMBUS_JOIN_ADDR", "")
    addresses = given.split(",") if given else [node.remote_addr for node in nodes if node.manager_status]
    managers, tokens, host = list(filter(None, addresses)), cluster.root_ca.join_tokens, RemoteHost(target)
    context.output.on_interrupt = RESUMABLE
    report = context.output.print_to_stderr
    hints = list(suggest_manager_fixes(nodes, is_manager=role is Role.MANAGER))
    info = await asyncio.to_thread(_prepare_host, host, settings, managers, cluster.id, report, hints)
    reached = [address for address in managers if address not in info.unreached]
    join_settings = {} if info.is_node else {"SWARMBUS_JOIN_ADDR": ",".join(reached)}
    if info.is_node:
        token = ""
    elif role is Role.MANAGER:
        token = tokens.manager
    else:
        token = tokens.worker
    await asyncio.to_thread(_install_node, host, info, engine, report)
    new = NewNode(host, settings, role is Role.MANAGER, info.home == INSTALL_DIR, next(iter(reached), ""))
    deferred: list[str] = []
    if not info.is_node:
        await asyncio.to_thread(check_reachability, new, await context.client.nodes.list(), report, deferred.append)
    started = await asyncio.to_thread(_start_node, host, info, settings, join_settings, token, report)
    timeout_message = (
        f"node {started.node_id} is running but not ready: run `swarmctl why {started.node_id}` for details"
    )
    node = await wait_for_node(context, started.node_id, is_node_ready, READY_TIMEOUT_S, timeout_message)
    if info.is_node and not get_site(node):
        new = new._replace(is_manager=node.role is Role.MANAGER, joined=node)
        await asyncio.to_thread(check_reachability, new, nodes, report, deferred.append)
    try:
        deferred = await describe_site(context, node, nodes, is_expected=bool(deferred)) or deferred
    except SwarmError as error:
        deferred.append(f"warning: cannot check the tunnel to {node.name}: {error}")
    for line in deferred:
        report(line)
    context.output.on_interrupt = ""
    return node


async def describe_site(context: Context, node: Node, nodes: Sequence[Node], *, is_expected: bool) -> list[str]:
    """Wait for a worker's site and tunnel, and describe the outcome. Returns no lines if it gets no site."""

    def is_settled(it: Node) -> bool:
        return TUNNEL.read(it).is_in_site or TUNNEL.read(it).has_address_conflict

    managers = [each for each in nodes if each.role is Role.MANAGER]
    with suppress(DeadlineExceeded):
        if is_expected:
            node = await wait_for_node(
                context, node.id, lambda it: SITE_LABEL in it.spec.annotations.labels, SITE_S, ""
            )
        if is_reached_by_tunnel(node) and any(map(supports_sites, managers)):
            node = await wait_for_node(context, node.id, is_settled, HANDSHAKE_S, "")
    if not get_site(node):
        return []
    relay, tunnel = find_relay(await context.client.nodes.list()), TUNNEL.read(node)
    issues = [each for each in (await context.client.why(node.id)).issues if each.object_id == node.id]
    lines = [line for each in issues for line in (f"warning: {each.text}", f"  hint: {each.remedy}")]
    if relay and tunnel.last_handshake_at and relay.id not in tunnel.unreachable and not tunnel.has_address_conflict:
        return [f"{node.name} is behind NAT; {relay.name} relays for it", *lines]
    return lines or [f"warning: {node.name} is behind NAT, and has no tunnel yet: run `swarmctl why {node.id}`"]


async def create_cluster(
    context: Context, target: str, settings: Mapping[str, str], *, engine: bool
) -> NodeStartResult:
    """Bootstrap a cluster on the host at an ssh target, unless the host is already a node; raises a SwarmError."""
    host, report = RemoteHost(target), context.output.print_to_stderr
    context.output.on_interrupt = RESUMABLE
    info = await asyncio.to_thread(_prepare_host, host, settings, [], "", report)
    if info.lone_address and not info.is_node and not settings.keys() & _ADDRESSES:
        settings = {**settings, _LISTEN: format_address(info.lone_address, _PORT)}
    await asyncio.to_thread(_install_node, host, info, engine, report)
    started = await asyncio.to_thread(_start_node, host, info, settings, {}, "", report)
    context.output.on_interrupt = ""
    return started


async def verify_connection(name: str, address: str) -> None:
    """Connect to a new cluster as the commands of the context ``name`` will. Raises FailedPrecondition."""

    def connect() -> None:
        clear_learned_managers(name)
        with open_tunnel(name, address, lambda _: None):
            pass

    try:
        await asyncio.to_thread(connect)
    except SwarmError as error:
        raise FailedPrecondition(
            f"the node is running, but swarmctl cannot connect to it: {error}",
            hint="the context was not saved; fix the problem and run this command again",
        ) from None


async def wait_for_node(
    context: Context, node_id: str, until: Callable[[Node], bool], timeout_s: float, timeout_message: str
) -> Node:
    """Return a node as soon as it meets a condition; raises DeadlineExceeded with the message ``timeout_message``."""
    async for _ in Poll(context.clock, timeout_s, CHECK_INTERVAL_S):
        with suppress(SwarmError):  # Retry after an error, because the manager may be restarting.
            if until(node := await context.client.nodes.get(node_id)):
                return node
    # If no manager responds, this call raises that error, which is more useful than the timeout message.
    await context.client.nodes.list()
    raise DeadlineExceeded(timeout_message)


def _prepare_host(
    host: RemoteHost,
    settings: Mapping[str, str],
    managers: Sequence[str],
    cluster_id: str,
    report: Report,
    firewall_hints: Sequence[str] = (),
) -> HostInfo:
    """Check that a host can join a cluster, or any cluster without ``cluster_id``. Upload a Python if it needs one.

    ``firewall_hints`` are added to the error if the host reaches no manager.
    """

    def check() -> HostInfo:
        info = host.run_step("check", HostInfo, settings=dict(settings), managers=managers)
        if info.is_node:
            found = host.with_script(*_REPAIR_SCRIPT).run_step("diagnose", Diagnosis, state_dir=info.state_dir)
            info = msgspec.structs.replace(info, diagnosis=found, installed="" if found.damage else info.installed)
        reaches_manager = any(address not in info.unreached for address in managers)
        relevant = msgspec.structs.replace(info, unreached={}) if reaches_manager else info
        if why := find_join_blocker(relevant, cluster_id):
            error = FailedPrecondition(f"{host}: {why}")
            if relevant.unreached and not info.is_node:
                for hint in firewall_hints:
                    error.add_note(hint)
            raise error
        return info

    with suppress(PythonMissing):
        if not (info := check()).needs_python:
            return info
    upload_python(host, report)
    if (info := check()).needs_python:
        raise FailedPrecondition(f"{host}: cannot use the uploaded Python: {MANUAL_REMEDY}")
    return info


def _run_and_report(host: RemoteHost, verb: str, report: Report, archive: bytes = b"", **request: object) -> None:
    for note in host.run_step(verb, dict[str, list[str]], archive, **request)["notes"]:
        report(note)


def _install_node(host: RemoteHost, info: HostInfo, with_engine: bool, report: Report) -> None:
    """Install any missing components."""
    if info.sudo_error and not info.is_node:
        report(f"warning: the node will run without root, because the user cannot use sudo: {info.sudo_error}")
        report(
            "  hint: for overlay networks, systemd, and a user for each task, connect as root or allow sudo without a password"
        )
    found, repairer = info.diagnosis, host.with_script(*_REPAIR_SCRIPT)
    if found.damage:
        report(f"the installation is broken: {found.damage}")
        upgrade = "" if found.version in {"", VERSION} else f", which upgrades it from {found.version}"
        report(f"reinstalling swarmbus {VERSION} in {info.home} for the node in {info.state_dir}{upgrade}")
        _run_and_report(repairer, "repair", report, build_archive(system=info.system), state_dir=info.state_dir)
    elif not info.installed:
        report(f"installing swarmbus in {info.home}")
        _run_and_report(host, "install", report, build_archive(system=info.system))
    # Install system packages afterward, because they can add a Python other than the one that the archive is for.
    if with_engine:
        set_up_engine(host, report)
    if prepare_system(host, report) and info.is_node and not found.damage:
        report("  hint: restart the node to use what was installed")
    if info.is_node:
        _run_and_report(repairer, "recover", report, state_dir=info.state_dir, is_repaired=bool(found.damage))


def _start_node(
    host: RemoteHost,
    info: HostInfo,
    settings: Mapping[str, str],
    join_settings: Mapping[str, str],
    token: str,
    report: Report,
) -> NodeStartResult:
    try:
        report("the host is already a node" if info.is_node else "starting the node")
        started = host.run_step("start", NodeStartResult, settings={**settings, **join_settings}, token=token)
    except FailedPrecondition as error:
        error.add_note(f"swarmbus is installed in {info.home} on the host; fix the problem and run this command again")
        if info.is_node:
            error.add_note("if the cluster's other managers are down too, first run `swarmctl init` for each of them")
        raise
    if info.is_node and started.by:
        report("started the node with its existing identity and data")
    if started.has_lost_options:
        report("warning: the host had no record of the node's options, so only those of this command apply")
    if started.is_locked:
        unlock = f"{info.home}/bin/supervisor unlock --state-dir {started.state_dir}"
        raise FailedPrecondition(f"{host}: the node is locked: run `{unlock}` on the host, and run this command again")
    with edit_known_nodes() as known:
        known.remember_login(started.node_id, NodeLogin(host.target, started.control or REMOTE_SOCKET))
    if started.by == "itself":
        options = {name: text for name, text in started.options.items() if name not in {_STATE_DIR, *join_settings}}
        given = "".join(f"{name}={shlex.quote(text)} " for name, text in options.items())
        start_command = f"{given}{info.home}/bin/supervisor up --detach -d {started.state_dir}"
        report(f"systemd does not manage the node, so start it after each boot with `{start_command}`")
    elif info.is_node and settings.keys() - {_STATE_DIR} and not started.has_lost_options:
        report("the node keeps its current options: to change them, restart it with the new options")
    return started
