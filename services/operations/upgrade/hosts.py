"""Finds the hosts of the nodes to upgrade, locally or over ssh, and runs the upgrade steps on them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from pathlib import Path
from types import MappingProxyType

from msgspec import structs

from swarmbus.kit.bus.node_key import KEY_FILE, decrypt_key, derive_key_pair
from swarmbus.kit.errors import DataLoss, FailedPrecondition, InvalidArgument, SwarmError
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, format_node_name
from swarmbus.kit.model.security.unlock_key import parse_unlock_key
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.status.remedy import host_command, suggest
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.runtime.encrypted_key_file import KEY_BYTES
from swarmbus.kit.runtime.text_files import read_file
from swarmbus.operations.context import Context
from swarmbus.operations.provision import remote_install as basics
from swarmbus.operations.provision.add_node import RESUMABLE, wait_for_node
from swarmbus.operations.provision.host_python import NodePython, download_python
from swarmbus.operations.provision.install_archive import (
    SOURCE,
    build_archive,
    can_use_local_packages,
    find_unsupported_reason,
    list_package_names,
    third_party_entries,
)
from swarmbus.operations.provision.remote_host import RemoteHost
from swarmbus.operations.provision.remote_python import COPY_FAILED
from swarmbus.operations.provision.system_packages import install_build_tools, report_sandbox
from swarmbus.operations.ssh.addresses import SSH, NodeLogin, parse_ssh_target
from swarmbus.operations.ssh.known_nodes import edit_known_nodes, guess_targets, list_host_names, load_known_nodes
from swarmbus.operations.stored.progress import ProgressRecorder, record_progress
from swarmbus.operations.upgrade import discovery, lease_services, remote_upgrade
from swarmbus.operations.upgrade.plan import (
    RunningNode,
    TargetRelease,
    find_restart_blocker,
    find_upgrade_blocker,
    find_version_blocker,
    has_rejoined,
    upgrade_sort_key,
)
from swarmbus.operations.upgrade.saved_state import save_cluster_state

DISCOVERY_PARALLELISM = 16
REJOIN_TIMEOUT_S = 120.0
_PACKAGE_BYTES_MAX = 512 << 20


async def discover_node_hosts(
    context: Context, refs: Sequence[str], *, user: str, package: str, targets: Sequence[str]
) -> NodeUpgrader:
    """Find the hosts of the named nodes, or of all nodes. ``targets`` have the form ``NODE=[USER@]HOST[:PORT]``.

    Changes nothing on the hosts. Raises a SwarmError that lists all problems.
    """
    named = [await context.client.nodes.get(ref) for ref in refs]
    members = [node for node in await context.client.nodes.list() if not node.status.archived]
    nodes = named or members
    if why := find_version_blocker(members, {node.id for node in nodes}):
        raise FailedPrecondition(why)
    given: dict[NodeId, str] = {}
    for text in targets:
        ref, _, target = text.partition("=")
        if not ref or not target:
            raise InvalidArgument.at("--ssh", "must have the form NODE=[USER@]HOST[:PORT]", value=text)
        node_id = (await context.client.nodes.get(ref)).id
        if node_id in given or all(node.id != node_id for node in nodes):
            raise InvalidArgument.at("--ssh", "must name a node that is being upgraded, and only once", value=text)
        given[node_id] = target.removeprefix(SSH)
    has_managers = any(node.role is Role.MANAGER for node in nodes)
    unlock_key = await context.client.clusters.unlock_key() if has_managers else ""
    fleet = NodeUpgrader(user=user, package=package, report=context.output.print_to_stderr, unlock_key=unlock_key)
    await asyncio.to_thread(fleet.locate_hosts, list({node.id: node for node in nodes}.values()), given)
    return fleet


async def upgrade_nodes(context: Context, fleet: NodeUpgrader) -> None:
    """Upgrade the nodes one at a time, and wait for each to rejoin. Stops with a SwarmError at the first failure."""
    if any(node.role is Role.MANAGER and not fleet.is_node_upgraded(node) for node in fleet.nodes):
        await save_cluster_state(context)
    selected = {node.id for node in fleet.nodes}
    has_all = all(node.id in selected or node.status.archived for node in await context.client.nodes.list())
    command = host_command("swarmctl node upgrade", *(() if has_all else map(format_node_name, fleet.nodes)))
    remedy = suggest("run ", command, " again, on the same host and with the same flags")
    subjects = ("cluster:nodes", "selected:nodes") if has_all else ("selected:nodes",)
    scope = OperationScope(title="upgrade of the nodes", subjects=subjects, remedy=remedy)
    async with record_progress(context, "node.upgrade", scope) as progress:
        await _upgrade_in_order(context, fleet, progress)


async def _upgrade_in_order(context: Context, fleet: NodeUpgrader, progress: ProgressRecorder) -> None:
    if fleet.unlock_key:
        context.output.print_to_stderr("autolock is enabled: each manager is unlocked automatically after it restarts")
    context.output.on_interrupt = RESUMABLE
    left = list(fleet.nodes)
    while left:
        known = {node.id: node for node in await context.client.nodes.list()}
        # Refresh the remaining nodes, because the leader may have changed.
        left = [known.get(node.id, node) for node in left]
        holders = await lease_services.find_holder_nodes(context)
        # A node that an interrupted upgrade left broken comes first, because other managers must wait for it.
        left.remove(
            node := min(left, key=lambda each: (not fleet.needs_recovery(each), upgrade_sort_key(each, holders)))
        )
        if fleet.is_node_upgraded(node):
            continue
        others = (each for each in known.values() if each.id != node.id)
        if not fleet.needs_recovery(node) and (why := find_restart_blocker(node, others)):
            raise FailedPrecondition(why)
        key = await context.client.clusters.unlock_key() if node.role is Role.MANAGER else ""
        running = await lease_services.count_running_slots(context)
        await progress.start_step(f"upgrading {format_node_name(node)}")
        await asyncio.to_thread(fleet.upgrade_node, node, key)
        timeout_message = (
            f"{format_node_name(node)} is running the new version but has not rejoined the cluster: check its log"
        )
        await wait_for_node(context, node.id, has_rejoined, REJOIN_TIMEOUT_S, timeout_message)
        await lease_services.wait_for_members(context, node, running)
    context.output.on_interrupt = ""


def create_upgrade_host(target: str) -> RemoteHost:
    """Return the host at an ssh target, or this host for an empty target, ready to run the steps of an upgrade."""
    return RemoteHost(target, basics, discovery, remote_upgrade)


def list_ssh_targets(node: Node, remembered: Mapping[NodeId, str], user: str) -> list[str]:
    """Return the ssh targets to try for a node, in order. ``user`` overrides the user of each target.

    After the node's remembered target come its address and host name: as the ssh configuration specifies, and then with
    the user and port of another node.
    """
    names = list_host_names(node)
    targets = [*([remembered[node.id]] if node.id in remembered else []), *names]
    targets += guess_targets(names, next(iter(remembered.values()), "host"))
    parsed = map(parse_ssh_target, targets)
    return list(dict.fromkeys(str(each._replace(user=user or each.user)) for each in parsed))


def is_authentic_node_process(running: RunningNode, node: Node, unlock_key: str) -> bool:
    """Return whether a discovered process is the node, and not another user's process with a copy of its certificate."""
    if running.key_proof is None:
        return True
    proof = bytes.fromhex(running.key_proof)
    if len(proof) != KEY_BYTES:
        try:
            unlock_keys = (parse_unlock_key(unlock_key),) if unlock_key else ()
            proof = derive_key_pair(decrypt_key(proof, unlock_keys, Path(KEY_FILE))).public
        except DataLoss, FailedPrecondition:
            return False
    return proof == node.certificate.public_key


class NodeUpgrader:
    def __init__(self, *, user: str, package: str, report: Callable[[str], None], unlock_key: str) -> None:
        """``user`` is the ssh user, and ``package`` is the path of a .deb of this release.

        ``unlock_key`` decrypts the keys of managers that use autolock, so that their identity can be verified.
        """
        if package and not Path(package).is_file():
            raise InvalidArgument.at("--package", "does not exist", value=package)
        self._user, self._package, self._report = user, package, report
        self.unlock_key = unlock_key
        self.nodes: Sequence[Node] = ()
        self._hosts: dict[NodeId, tuple[RemoteHost, RunningNode]] = {}
        digest = remote_upgrade.compute_package_digest(SOURCE)
        self._release = TargetRelease(digest=digest, has_package=bool(package), packages=list_package_names())
        self._pythons: dict[str, NodePython] = {}
        """The newest Python for each architecture on which a node needs or has an uploaded one."""

    def locate_hosts(self, nodes: Sequence[Node], targets: Mapping[NodeId, str] = MappingProxyType({})) -> None:
        """Find the nodes' hosts without changing them. Raises FailedPrecondition listing every problem.

        ``targets`` are the ssh targets that the user has specified. The targets that work are remembered.
        """
        self.nodes, local_host = nodes, create_upgrade_host("")
        self._hosts = {
            node_id: (local_host, running)
            for node_id, running in self._discover_nodes_on_host(local_host, nodes).items()
            if node_id not in targets
        }
        remote_nodes = [node for node in nodes if node.id not in self._hosts]
        logins = load_known_nodes().logins
        remembered = {node.id: logins[node.id].target for node in nodes if node.id in logins}
        candidates = [
            [targets[node.id]] if node.id in targets else list_ssh_targets(node, remembered, self._user)
            for node in remote_nodes
        ]
        with ThreadPoolExecutor(DISCOVERY_PARALLELISM) as pool:
            problems = list(filter(None, pool.map(self._locate_node_over_ssh, remote_nodes, candidates)))
        hints = ["to specify how a node is reached, use --ssh NODE=[USER@]HOST[:PORT]"] if problems else []
        if any(node.id not in self._hosts and not has_rejoined(node) for node in nodes):
            hints.append("to start a stopped node and repair its installation, run `swarmctl node add [USER@]HOST`")
        self._remember_logins()
        found = [(node, self._hosts[node.id][1]) for node in nodes if node.id in self._hosts]
        problems += [
            f"{format_node_name(node)}: {why}"
            for node, running in found
            if (why := find_upgrade_blocker(running, self._release))
        ]
        if problems:
            error = FailedPrecondition("; ".join(problems))
            for hint in hints:
                error.add_note(hint)
            raise error
        installations = [running for _, running in found if running.kind == "environment" and running.may_restart]
        for machine in {each.system.machine for each in installations if each.needs_python_upload}:
            self._download_python(machine)
        for machine in {each.system.machine for each in installations if each.uploaded_python}:
            try:
                self._download_python(machine)
            except SwarmError as error:
                self._report(f"warning: the nodes keep their uploaded Python: {error}")

    def _download_python(self, machine: str) -> NodePython:
        if machine not in self._pythons:
            self._pythons[machine] = download_python(machine, self._report)
        return self._pythons[machine]

    def _choose_upload(self, running: RunningNode) -> NodePython | None:
        """Return the Python to upload, if an installation has no suitable one or an outdated upload."""
        if running.needs_python_upload:
            return self._download_python(running.system.machine)
        newest = self._pythons.get(running.system.machine)
        is_outdated = newest and () < running.uploaded_python < newest.version and not running.has_old_python
        return newest if is_outdated and running.kind == "environment" else None

    def _remember_logins(self) -> None:
        if remote := {node_id: found for node_id, found in self._hosts.items() if found[0].target}:
            with edit_known_nodes() as known:
                for node_id, (host, running) in remote.items():
                    default = NodeLogin("", f"{running.state_dir}/control.sock") if running.owner[0] else NodeLogin("")
                    known.remember_login(node_id, known.logins.get(node_id, default)._replace(target=host.target))

    def needs_recovery(self, node: Node) -> bool:
        """Return whether an interrupted upgrade or a failed restart has left a node out of the cluster."""
        _, running = self._hosts[node.id]
        return (running.has_previous or not running.pid) and not has_rejoined(node)

    def is_node_upgraded(self, node: Node) -> bool:
        _, running = self._hosts[node.id]
        is_current = running.runs == self._release.digest and self._is_release_installed(running)
        # An upgrade that left the previous release is unfinished. A restart proves the new one, and removes that copy.
        is_finished = not running.has_previous and not self.needs_recovery(node)
        return is_current and is_finished and not running.runs_former_python

    def _is_release_installed(self, running: RunningNode) -> bool:
        """Return whether a host already has this release, the local host's dependencies, and its own Python.

        Dependencies are compared because one of them may have been patched locally. Those of a .deb or a checkout are
        managed separately and aren't compared.
        """
        can_install = running.kind == "environment" and running.may_restart
        if can_install and (running.has_old_python or self._choose_upload(running)):
            return False
        if running.needs_python_copy and can_install and not find_unsupported_reason(running.system):
            return False
        code = {name for name in self._dependency_digests if not name.endswith(".dist-info")}
        # Compare dependencies only on the same platform, because compiled packages differ between platforms.
        is_alike = running.kind == "environment" and can_use_local_packages(running.system)
        return running.release == self._release.digest and (not is_alike or code <= running.held)

    def describe_plan(self, node: Node) -> str:
        host, running = self._hosts[node.id]
        if self.is_node_upgraded(node):
            return f"{format_node_name(node)} already runs this version"
        action = (
            "restart it"
            if self._is_release_installed(running)
            else f"install the version in {running.home}{self._describe_python(running)}, restart the node"
        )
        return f"{format_node_name(node)} on {host}: {action}"

    def _describe_python(self, running: RunningNode) -> str:
        if upload := self._choose_upload(running):
            return f" with an uploaded {upload}"
        return " with the host's Python {}.{}".format(*running.host_python) if running.has_old_python else ""

    def upgrade_node(self, node: Node, unlock_key: str) -> None:
        """Upgrade a node and wait until it is ready. Raises FailedPrecondition if the upgrade was rolled back.

        ``unlock_key`` must be given only for a manager, which needs it if it is locked.
        """
        host, _ = self._hosts[node.id]
        # Query the host again, because upgrading another node on it may have installed the release.
        found = self._discover_nodes_on_host(host, [node])
        # Don't reuse the earlier discovery result, because that PID may belong to another process by now.
        if node.id not in found:
            raise FailedPrecondition(
                f"{format_node_name(node)} has stopped on {host}: start it, and run this command again"
            )
        running = found[node.id]
        if self.needs_recovery(node):
            # Clear the node's recorded release, because the node is broken and the release that it was last started
            # with doesn't work.
            running = structs.replace(running, runs="")
        try:
            result = self._run_upgrade(node, host, running, unlock_key)
        except FailedPrecondition as error:
            if COPY_FAILED not in str(error) or self._choose_upload(running):
                raise
            self._report(f"warning: {error}")
            result = self._run_upgrade(node, host, structs.replace(running, host_python=()), unlock_key)
        if result["warning"]:
            self._report(f"warning: {format_node_name(node)}: {result['warning']}")
        report_sandbox(result["profile"], result["problem"], self._report)
        if running.owner[0] == 0:  # A rootless node runs no builds.
            install_build_tools(host, self._report)

    def _run_upgrade(self, node: Node, host: RemoteHost, running: RunningNode, unlock_key: str) -> dict[str, str]:
        python = archive = b""
        if self._is_release_installed(running):
            self._report(f"{format_node_name(node)}: restarting")
        else:
            target = running.home + self._describe_python(running)
            self._report(f"{format_node_name(node)}: installing swarmbus in {target}, and restarting")
            if upload := self._choose_upload(running):
                python = upload.build_archive()
            held = frozenset[str]() if running.has_old_python else running.held
            is_package = running.kind == "deb"
            archive = _read_package(self._package) if is_package else build_archive(held, running.target_system)
        request = {"node": structs.asdict(running), "brings": bool(archive), "release": self._release.digest}
        request |= {"replaces_python": bool(python) or running.has_old_python, "python_bytes": len(python)}
        return host.run_step("upgrade", dict[str, str], python + archive, **request, unlock_key=unlock_key)

    @cached_property
    def _dependency_digests(self) -> dict[str, str]:
        return {name: remote_upgrade.compute_package_digest(path) for name, path in third_party_entries().items()}

    def _discover_nodes_on_host(self, host: RemoteHost, nodes: Sequence[Node]) -> dict[NodeId, RunningNode]:
        """Return the given nodes that run on a host. Raises FailedPrecondition if a process impersonates one."""
        found = host.run_step(
            "find", dict[NodeId, RunningNode], nodes=[node.id for node in nodes], packages=self._dependency_digests
        )
        for node in nodes:
            if (running := found.get(node.id)) and not is_authentic_node_process(running, node, self.unlock_key):
                raise FailedPrecondition(
                    f"{host}: process {running.pid} of user {running.owner[0]} claims to be {format_node_name(node)} but"
                    " doesn't have that node's private key: stop the process, and run this command again"
                )
        return found

    def _locate_node_over_ssh(self, node: Node, targets: Sequence[str]) -> str:
        """Find a node at one of its ssh targets. Return an error message, or an empty string on success."""
        errors = []
        for target in targets:
            candidate = create_upgrade_host(target)
            try:
                found = self._discover_nodes_on_host(candidate, [node])
            except SwarmError as error:
                errors.append(str(error))
                continue
            if node.id in found:
                self._hosts[node.id] = candidate, found[node.id]
                return ""
            errors.append(f"the node is not running on {target}, or it runs in a container")
        return f"{format_node_name(node)}: {', '.join(errors) or 'has no address or host name that ssh can use'}"


def _read_package(path: str) -> bytes:
    try:
        return read_file(path, _PACKAGE_BYTES_MAX)
    except OSError as error:
        raise InvalidArgument.at("--package", f"cannot be read: {error.strerror}", path) from None
