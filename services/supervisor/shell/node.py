"""Runs one node by managing its child processes, as SwarmKit's Node object does with goroutines.

Call ``start`` once and ``stop`` any number of times, and wait with ``ready`` and ``err``. The manager processes (raft,
ca, dispatcher) run while the certificate has the manager role, and the agent processes (gateway, agent) always run. A
child's unrecoverable failure stops the whole node.

Invariants: in the ``closed`` stage, no child is running, no socket is open, and the state directory is unlocked.
"""

from __future__ import annotations

import asyncio
import os
import random
from contextlib import suppress
from enum import StrEnum
from functools import partial
from itertools import chain, filterfalse

from msgspec.structs import replace

from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import DataLoss, FailedPrecondition, InvalidArgument, Problem, SwarmError, Unavailable
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.lifecycle.memory_trim import trim_memory_periodically
from swarmbus.kit.messages.method import MANAGER
from swarmbus.kit.messages.supervise import MetricsReport, NodeReport, ShutdownNotice, StatusReply, StopRequest
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.security.tokens import parse_token
from swarmbus.kit.model.security.unlock_key import KEY_BYTES
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.runtime.log import Log, set_node
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.supervisor import release_snapshot
from swarmbus.supervisor.config import NodeSettings, StoredOptions
from swarmbus.supervisor.core.identity import (
    NO_TOKEN,
    BootstrapClusterPlan,
    IdentityPlan,
    JoinClusterPlan,
    LoadIdentityPlan,
    NodeHistory,
    RejectStartupPlan,
    RequireJoinTokenPlan,
    choose_identity_source,
    force_new_cluster_error,
    lost_store_error,
    new_node_error,
)
from swarmbus.supervisor.core.plan import (
    FEATURE_PROCESSES,
    MANAGER_STOP_STAGES,
    list_optional_processes,
    list_processes_for_role,
    list_stop_stages,
)
from swarmbus.supervisor.core.shutdown_notice import build_shutdown_notice
from swarmbus.supervisor.core.startup_status import ITS_ADDRESS, describe_startup_wait
from swarmbus.supervisor.shell import addresses, unit_record
from swarmbus.supervisor.shell.api import SupervisorApi
from swarmbus.supervisor.shell.autolock import ManagerAutolock
from swarmbus.supervisor.shell.certificate import CertificateRenewer
from swarmbus.supervisor.shell.children import ChildProcesses, Command, child_environment
from swarmbus.supervisor.shell.children_settings import children_settings
from swarmbus.supervisor.shell.debug_server import DebugServer
from swarmbus.supervisor.shell.engine_record import save_engine_address
from swarmbus.supervisor.shell.enrollment import NodeEnrollment
from swarmbus.supervisor.shell.fd_store import SocketStore
from swarmbus.supervisor.shell.fork_server_client import ForkServerProcess
from swarmbus.supervisor.shell.host_shutdown import tasks_keep_running
from swarmbus.supervisor.shell.known_managers import default_mesh_port, load_managers, save_managers
from swarmbus.supervisor.shell.layout import Layout
from swarmbus.supervisor.shell.metrics_server import MetricsServer
from swarmbus.supervisor.shell.migration import migrate_state_directory
from swarmbus.supervisor.shell.node_facts import NodeFacts, build_bootstrap_options, get_certificate_role
from swarmbus.supervisor.shell.orphans import ChildProcessFileLock
from swarmbus.supervisor.shell.stored_options import load_options, save_options
from swarmbus.supervisor.shell.systemd import SystemdNotifier

MANAGER_RETRY_S = 0.05
ADDRESS_RETRY_S = 1.0
DISCOVERY_FIRST_S, DISCOVERY_MAX_S = 0.5, 30.0
"""The retry backoff for discovering managers at the join addresses."""
DIRECTORY_CHECK_S = 5.0
"""How often the node checks that the state directory still exists."""
STATE_DIR_GONE = (
    "the state directory {} is gone: it was removed or unmounted while the node was running. If you can recover "
    "its files, restore them and start the node. Otherwise, restart the host to stop the remaining tasks, and "
    "join the cluster as a new node"
)
LOST_OPTIONS = (
    "the node's options are unknown, because 0.5.0 and earlier versions don't store them{}: start it once with all of "
    "its original options, such as --listen-remote-api, --join-addr, and --hostname, and add --reset-options. It then "
    "remembers them"
)


class NodeStage(StrEnum):
    """A stage of the node's lifecycle. The stage only moves forward."""

    CREATED = "created"
    STARTED = "started"
    READY = "ready"
    STOPPED = "stopped"
    CLOSED = "closed"


class FatalChildError(SwarmError):
    """The node stopped because a child process can't continue."""

    def __init__(self, exit_code: ExitCode, reason: str) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


class Node:
    def __init__(
        self,
        settings: NodeSettings,
        *,
        clock: Clock,
        ids: IdSource,
        rng: random.Random,
        command: Command | None = None,
        fork_server: ForkServerProcess | None = None,
    ) -> None:
        self.stage = NodeStage.CREATED
        self._settings = settings
        self._ids = ids
        self._log = Log("node")
        self._run_task = TaskOwner("node")
        self._work = TaskOwner("node")
        self._error: BaseException | None = None
        self._public_identity: Identity | None = None
        """The node's identity without its private key, for reporting status while the key is still encrypted."""
        self._stop_wanted = asyncio.Event()
        self._stop_request = StopRequest()
        self._shutdown_notice: ShutdownNotice | None = None
        self._problem = ""
        self._needed_processes: dict[str, bool] = {}
        """Whether each feature's process must run, according to the latest report about it."""
        self._fatal = asyncio.Event()
        self._was_ready = False
        self._former_options: StoredOptions | None = None
        """The options to remember again if a child rejects the new ones."""
        self._missing_address = ""
        self._stage_changed = ChangeNotifier()
        self.ports = derive_node_ports(settings.listen_remote_api)
        remote_addr = self._get_advertise_address()
        self._layout = Layout(settings.state_dir)
        self._children_lock = ChildProcessFileLock(self._layout.run_dir)
        self._socket_store = SocketStore()
        self._bus = ZmqBus(process="supervisor", clock=clock)
        self._facts = NodeFacts(certificates=self._layout.certificates, remote_addr=remote_addr)
        self._metrics = MetricsServer(self.status, clock)
        self._debug = DebugServer(self.status, self._layout.run_dir)
        self._systemd = SystemdNotifier(self.status, self._facts.changes)
        self._enrollment = NodeEnrollment(
            self._layout.certificates, self._bus, ids=ids, rng=rng, unlock_keys=lambda: self._facts.unlock_keys
        )
        self._lock = ManagerAutolock(self._facts, self._enrollment, self._layout)
        self._api = SupervisorApi(self._facts, self, self._lock)
        self._certificates = CertificateRenewer(
            self._facts,
            self._enrollment,
            clock=clock,
            rng=rng,
            adopt=lambda identity: self._adopt_identity(identity, self._facts.managers),
        )
        self._saved_managers: tuple[ManagerPeer, ...] = ()
        self._default_mesh_port = default_mesh_port(settings)
        settings = replace(settings, mesh_port=settings.mesh_port or self._default_mesh_port)
        self._release = release_snapshot.snapshot_path(self._layout.run_dir / "releases")
        self._children = ChildProcesses(
            clock=clock,
            rng=rng,
            run_dir=self._layout.run_dir,
            environment=child_environment(children_settings(settings), self._release),
            lock=self._children_lock,
            changed=self._on_children_changed,
            on_fatal=self._on_child_fatal,
            command=command,
            fork_server=fork_server,
        )

    # -- public interface

    def start(self) -> None:
        """Start the node and return immediately.

        Raises FailedPrecondition if it was started before, even if it has stopped.
        """
        if self.stage is not NodeStage.CREATED:
            raise FailedPrecondition("the node was already started")
        self._set_stage(NodeStage.STARTED)
        self._run_task.spawn("run", self._run())

    async def stop(self) -> None:
        """Stop the node in stages and wait until it is closed.

        Idempotent. Raises FailedPrecondition before ``start``.
        """
        if self.stage is NodeStage.CREATED:
            raise FailedPrecondition("the node was not started")
        self.request_stop()
        await self.wait_until_closed()

    async def ready(self) -> None:
        """Wait until the node is ready. If it stops first, raise the error that stopped it."""
        while not self._was_ready:
            if self.stage is NodeStage.CLOSED:
                raise self._error or Unavailable("the node was stopped before it was ready")
            await self._stage_changed.wait()

    async def wait_until_closed(self) -> BaseException | None:
        """Wait until the node is closed. Return the error that stopped it, or None after a requested stop."""
        while self.stage is not NodeStage.CLOSED:
            await self._stage_changed.wait()
        return self._error

    def force(self) -> None:
        """Kill the children, to finish a stop that is taking too long."""
        self.request_stop()
        self._children.kill()

    # -- callbacks from the supervisor API

    @property
    def ready_children(self) -> frozenset[str]:
        return self._children.ready

    @property
    def known_managers(self) -> tuple[ManagerPeer, ...]:
        return self._facts.latest_facts.managers

    def on_child_ready(self, child: str) -> None:
        self._log.debug("child process is ready", child=child)
        self._children.mark_ready(child)

    def child_disconnected(self, child: str, pid: int) -> None:
        self._children.mark_disconnected(child, pid)

    def update_known_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        if managers:
            self._facts.set_managers(managers)
        if self._facts.managers == self._saved_managers:
            return
        try:
            save_managers(self._layout.state_file, self._facts.managers, self._default_mesh_port)
            self._saved_managers = self._facts.managers
        # Only log the failure, which can be a full disk. The next report of the managers retries the save.
        except OSError as error:
            self._log.error("failed to save the list of manager addresses", cause=str(error))

    def apply_node_report(self, report: NodeReport) -> None:
        """Apply the cluster's report about this node. A role change triggers a certificate renewal."""
        self._certificates.apply(report)
        if report.role is not None:
            self._facts.role_report = report
        self._problem = self._problem if report.problem is None else report.problem
        for name, is_needed in (("runner", report.needs_runner), ("alerts", report.has_alerts)):
            if is_needed is not None:
                self._needed_processes[name] = is_needed
        self._facts.changes.notify_all()

    def record_metrics(self, report: MetricsReport) -> None:
        self._metrics.apply(report)

    def status(self) -> StatusReply:
        identity = self._facts.identity or self._public_identity
        return StatusReply(
            node_id=NodeId(identity.node_id if identity else ""),
            cluster_id=ClusterId(identity.cluster_id if identity else ""),
            role=get_certificate_role(identity) if identity else Role.MANAGER,
            state="locked" if self._lock.is_locked else self.stage.value,
            pid=os.getpid(),
            remote_addr=self._facts.latest_facts.remote_addr,
            control_socket=self._settings.control_socket,
            processes=self._children.statuses(),
            certificate_not_after=identity.not_after if identity else 0.0,
            waits_for=ITS_ADDRESS.format(self._missing_address)
            if self._missing_address
            else describe_startup_wait(
                is_locked=self._lock.is_locked,
                is_joining=bool(self._settings.join_addr),
                was_ready=self._was_ready,
                role=self._facts.role,
                serving=self._children.ready,
            ),
            parting=self._shutdown_notice,
            problem=self._problem,
        )

    def start_child(self, child: str) -> None:
        """Start an optional child, which then runs for as long as the node does."""
        if self.stage in {NodeStage.STARTED, NodeStage.READY}:
            self._children.start((child,))

    def request_stop(self, request: StopRequest | None = None) -> None:
        """Request a stop. Idempotent: only the first request takes effect."""
        if request is not None and not self._stop_wanted.is_set():
            self._stop_request = request
        self._stop_wanted.set()

    # -- lifecycle

    async def _run(self) -> None:
        """Run until a stop is requested, an asyncio task fails, or a child fails permanently.

        Then shut everything down.
        """
        self._work.spawn("life", self._start_up())
        self._work.spawn("memory", trim_memory_periodically())
        self._work.spawn("systemd", self._systemd.report_state())
        failures = (
            self._work.spawn("failure", self._work.failed()),
            self._work.spawn("broken", self._bus.failed()),
        )
        stop_signals = (
            self._work.spawn("stop", self._stop_wanted.wait()),
            self._work.spawn("given-up", self._fatal.wait()),
        )
        await asyncio.wait((*failures, *stop_signals), return_when=asyncio.FIRST_COMPLETED)
        for failure in failures:
            if failure.done() and self._error is None:
                self._error = failure.result()
        await self._work.close()
        self._systemd.notify_stopping()
        self._shutdown_notice = build_shutdown_notice(
            self._stop_request,
            grace_s=self._settings.restart_grace_s,
            tasks_keep_running=await tasks_keep_running(),
            failed=not self._stop_wanted.is_set(),
        )
        self._set_stage(NodeStage.STOPPED)
        try:
            await self._close()
        except OSError as error:
            self._error = self._error or error
        finally:
            self._set_stage(NodeStage.CLOSED)

    async def _start_up(self) -> None:
        self._check_node_is_not_missing()
        self._layout.claim(self._settings.unix_socket_paths)
        if self._settings.has_joined_cluster:
            await self._record_unit()
        save_engine_address(self._settings)
        await self._children_lock.acquire()
        migrate_state_directory(self._layout.state_dir)
        await self._copy_release_to_state_dir()
        self._socket_store.open(self._layout.run_dir / "keeper.sock")
        await self._api.open(self._bus, self._settings.supervisor_socket)
        await self._wait_for_addresses()
        addresses.check_free(self.ports)
        await self._metrics.open(self._settings.listen_metrics)
        await self._debug.open(self._settings.listen_debug)
        await self._load_or_obtain_identity()
        await self._record_unit()
        self._remember_options()
        self._children.start(
            (
                *list_processes_for_role(self._facts.role),
                *list_optional_processes(listen_http=self._settings.listen_http),
            )
        )
        self._work.spawn("certificate", self._certificates.run())
        self._work.spawn("confirmation", self._certificates.report_installed_certificates())
        self._work.spawn("trust", self._certificates.refresh_roots())
        self._work.spawn("halves", self._watch_role_changes(self._facts.role))
        for name in FEATURE_PROCESSES:
            self._work.spawn(name, self._supervise_feature_process(name))
        self._work.spawn("address", self._watch_address())
        self._work.spawn("directory", self._watch_state_directory())
        await self._wait_and_announce_ready()

    def _check_node_is_not_missing(self) -> None:
        """Reject a start that would replace a missing node. This runs before anything is written to the mount point."""
        if self._enrollment.scan_identity_files(has_store=False).node_certificate:
            return
        settings = self._settings
        history = NodeHistory(
            state_dir=str(settings.state_dir),
            record=unit_record.find_node_record(settings.state_dir),
            has_left=self._layout.left_marker.exists(),
            is_unattended=self._systemd.is_present and not settings.launch.is_requested,
            can_record=unit_record.can_record_own_unit() or not unit_record.is_started_by_unit(),
        )
        if reason := new_node_error(
            history, has_token=bool(settings.join_token), has_join_addr=bool(settings.join_addr)
        ):
            raise (FailedPrecondition if history.has_left else DataLoss)(reason)

    async def _record_unit(self) -> None:
        if not self._systemd.is_present or not unit_record.can_record_own_unit():
            return
        try:
            await asyncio.to_thread(unit_record.record_node, unit_record.find_own_unit(), self._settings.state_dir)
        # Only log the failure, because a full disk must not prevent the node from running. The next start retries.
        except OSError as error:
            self._log.error("failed to record the node in its systemd unit", cause=str(error))

    def _remember_options(self) -> None:
        launch = self._settings.launch
        if launch.remembered:
            self._log.info("using remembered options", options=",".join(launch.remembered))
        if launch.to_store is not None:
            with suppress(InvalidArgument):  # A corrupt file is replaced.
                former = load_options(self._settings.state_dir)
                self._former_options = None if former == StoredOptions() else former
            save_options(self._settings.state_dir, launch.to_store)

    async def _copy_release_to_state_dir(self) -> None:
        try:
            await asyncio.to_thread(release_snapshot.create_snapshot, self._release)
        # Continue without a snapshot, because a full disk must not prevent the node from running.
        except OSError as error:
            self._log.warning(
                "failed to copy the running version; restart the node after you install another version",
                cause=str(error),
            )
        release_snapshot.redirect_imports_to(str(self._release))

    async def _wait_for_addresses(self) -> None:
        """Wait until the host has the node's listen addresses.

        After a power failure, the node can start before the network is up. A new node doesn't wait, because the user
        may have mistyped an address.
        """
        settings = self._settings
        listen = (settings.listen_remote_api, settings.listen_metrics, settings.listen_discovery, settings.listen_dns)
        while settings.has_joined_cluster and (missing := addresses.find_unassigned_address(listen)):
            if missing != self._missing_address:
                self._log.warning("waiting for the listen address to become available", addr=missing)
                self._missing_address = missing
                self._facts.changes.notify_all()
            await asyncio.sleep(ADDRESS_RETRY_S)
        self._missing_address = ""

    async def _load_or_obtain_identity(self) -> None:
        """Load or obtain the node's identity. The children that the node needs in any case start in the meantime."""
        token = self._settings.join_token.get_secret_value()
        token_digest = parse_token(token).digest if token else ""
        found = self._enrollment.scan_identity_files(has_store=self._layout.has_store())
        plan = choose_identity_source(found, token_digest=token_digest, has_join_addr=bool(self._settings.join_addr))
        if found.root_key or isinstance(plan, BootstrapClusterPlan):
            self._facts.bootstrap_settings = build_bootstrap_options(
                self._settings, self._ids.generate_secret("unlock", KEY_BYTES)
            )
        match plan:
            case RejectStartupPlan(reason=reason):
                raise FailedPrecondition(reason)
            case RequireJoinTokenPlan():
                raise InvalidArgument.of((Problem(path="--join-token", reason=NO_TOKEN),))
            case LoadIdentityPlan():
                seen, managers = self._enrollment.load_public_identity(), load_managers(self._layout.state_file)
                others = any(peer.node_id != seen.node_id for peer in managers)
                self._check_force_new_cluster(plan, seen)
                lost = lost_store_error(found, is_manager=seen.role == MANAGER, knows_others=others)
                if lost:
                    raise DataLoss(lost)
                self._check_address_change(seen.node_id, managers)
                self._facts.set_remote_addr(self._get_advertise_address(managers))
                self._public_identity = seen
                await self._lock.wait_until_unlocked(
                    get_certificate_role(seen), self._settings.unlock_key.get_secret_value()
                )
                self._adopt_identity(self._enrollment.load_stored_identity(), managers)
                self._work.spawn("manager discovery", self._find_managers())
            case BootstrapClusterPlan():
                self._check_force_new_cluster(plan, None)
                self._children.start(list_processes_for_role(Role.MANAGER))
                self._facts.start_bootstrap()
                await self._wait_for_children_ready("ca")
                self._adopt_identity(await self._enrollment.bootstrap_cluster(self._socket("ca")), ())
            case JoinClusterPlan():
                self._check_force_new_cluster(plan, None)
                self._children.start(list_processes_for_role(None))
                identity, managers = await self._enrollment.join(
                    token=token,
                    addresses=self._settings.join_addr,
                    availability=self._settings.availability,
                    remote_addr=self._facts.latest_facts.remote_addr,
                )
                self._adopt_identity(identity, managers)
        self._layout.left_marker.unlink(missing_ok=True)

    def _check_address_change(self, node_id: str, managers: tuple[ManagerPeer, ...]) -> None:
        """Reject a start that could expose the node or cut it off. Only a manager has a record of its last address."""
        settings, former = self._settings, next((peer.addr for peer in managers if peer.node_id == node_id), "")
        if settings.launch.may_lack_options and former != self._get_advertise_address():
            raise FailedPrecondition(LOST_OPTIONS.format(f", and its address was {former}" if former else ""))
        chosen = settings.advertise_remote_api or settings.listen_remote_api
        remote = {peer.node_id for peer in managers if not addresses.is_loopback(peer.addr)}
        if addresses.is_loopback(chosen) and remote > {node_id} and not settings.force_new_cluster:
            raise FailedPrecondition(
                f"cannot change this manager's address from {former} to {chosen}, which the other managers cannot "
                "reach: pass a routable address in --listen-remote-api or --advertise-remote-api"
            )

    async def _find_managers(self) -> None:
        """Add the managers that ``--join-addr`` reports, because all stored managers may have been demoted while the
        node was down.

        A host that just booted may have no network yet, so this retries until the node has reached its cluster.
        """
        attempts = 0
        while self._settings.join_addr and not self._was_ready:
            found = await self._enrollment.discover_managers(self._settings.join_addr)
            if found:
                known = {peer.node_id: peer for peer in (*self.known_managers, *found)}
                self.update_known_managers(tuple(known.values()))
                return
            attempts += 1
            await asyncio.sleep(back_off_s(attempts, first_s=DISCOVERY_FIRST_S, max_s=DISCOVERY_MAX_S))

    def _check_force_new_cluster(self, plan: IdentityPlan, identity: Identity | None) -> None:
        reason = force_new_cluster_error(plan, is_manager=identity is not None and identity.role == MANAGER)
        if self._settings.force_new_cluster and reason:
            raise FailedPrecondition(reason)

    def _adopt_identity(self, identity: Identity, managers: tuple[ManagerPeer, ...]) -> None:
        set_node(identity.node_id)
        self._bus.set_identity(identity)
        self._facts.set_identity(identity)
        self._certificates.set_identity(identity)
        self.update_known_managers(managers)
        self._log.info("node identity loaded", cluster=identity.cluster_id, role=identity.role)

    async def _wait_for_children_ready(self, *names: str) -> None:
        while not self._children.ready.issuperset(names):
            await self._facts.changes.wait()

    async def _wait_and_announce_ready(self) -> None:
        """Announce once that the node is ready, when every child is ready and, on a manager, the control API responds."""
        while not self._children.ready.issuperset(list_processes_for_role(self._facts.role)):
            await self._facts.changes.wait()
        await self._wait_for_control_api()
        self._was_ready = True
        self._set_stage(NodeStage.READY)
        self._facts.changes.notify_all()
        self._log.info(
            "node is ready", addr=self._facts.latest_facts.remote_addr, control=self._settings.control_socket
        )

    async def _watch_role_changes(self, role: Role | None) -> None:
        """Start and stop the manager processes as the certificate's role changes.

        The agent processes are unaffected. A worker's store is cleared only after the cluster has reported its lineage,
        which can follow the new certificate, or a restart.
        """
        is_cleared = False
        while True:
            if role is Role.WORKER and not is_cleared and self._facts.role_report.role is Role.WORKER:
                self._layout.clear_store(self._facts.role_report.lineage)
                is_cleared = True
            if self._facts.role is role:
                await self._facts.changes.wait()
                continue
            role = self._facts.role
            self._log.info("node role changed", role=role.value if role else "")
            if role is Role.MANAGER:
                if not is_cleared:
                    self._layout.clear_store(self._facts.role_report.lineage)
                is_cleared = False
                self._children.start(list_processes_for_role(role), node_runs=True)
            else:
                await self._children.stop(MANAGER_STOP_STAGES)
                self._needed_processes.clear()
                self._facts.set_unlock_key(b"", drop_older=True)

    async def _supervise_feature_process(self, name: str) -> None:
        """Run a feature's process while this node is a manager and the feature needs it."""
        is_running = False
        while True:
            is_needed = self._needed_processes.get(name, False) and self._facts.role is Role.MANAGER
            if is_needed == is_running:
                await self._facts.changes.wait()
            elif is_needed:
                self._children.start((name,), node_runs=True)
            else:
                await self._children.remove(name)
            is_running = is_needed

    async def _watch_address(self) -> None:
        """Advertise the new address when the host's address changes. The agent restarts, and its tasks keep running."""

        def look_up_address() -> str:
            # A node that has a routable address keeps it if the host loses its default route.
            facts = self._facts.latest_facts
            return self._get_advertise_address(facts.managers if addresses.is_loopback(facts.remote_addr) else ())

        async for now in addresses.watch_node_address(look_up_address):
            if now == self._facts.latest_facts.remote_addr:
                continue
            self._log.info("node address changed", addr=now)
            self._facts.set_remote_addr(now)
            await self._children.stop((("agent",),))
            self._children.start(("agent",), node_runs=True)

    async def _watch_state_directory(self) -> None:
        """Stop the node if its state directory is removed or unmounted.

        Otherwise, no task could start, and a manager would acknowledge writes that aren't stored anywhere.
        """
        while self._layout.exists():  # noqa: ASYNC110 - there is no notification when a disk is removed
            await asyncio.sleep(DIRECTORY_CHECK_S)
        raise DataLoss(STATE_DIR_GONE.format(self._settings.state_dir))

    def _get_advertise_address(self, managers: tuple[ManagerPeer, ...] = ()) -> str:
        """Return the address to advertise. The route to a manager applies if the node would have a loopback address."""
        resolve = partial(addresses.resolve_advertise_address, self.ports.remote, self._settings.advertise_remote_api)
        address = resolve(self._settings.join_addr)
        candidates = chain([address], (resolve((peer.addr,)) for peer in managers))
        return next(filterfalse(addresses.is_loopback, candidates), address)

    async def _wait_for_control_api(self) -> None:
        while self._facts.role is Role.MANAGER:
            from swarmbus.supervisor.shell.manager_readiness import until_manager_serves  # noqa: PLC0415 - a worker never needs the store's messages

            try:
                await until_manager_serves(
                    self._bus, raft=self._socket("raft"), control_socket=self._settings.control_socket
                )
            except SwarmError as error:
                self._log.debug("manager is not ready yet", cause=str(error))
                await asyncio.sleep(MANAGER_RETRY_S)
            else:
                return

    async def _close(self) -> None:
        await self._children.stop(list_stop_stages())
        self._children.close()
        self._socket_store.close()
        await self._metrics.close()
        await self._debug.close()
        await self._api.close()
        await self._bus.close()
        if self._facts.identity is None:
            self._layout.undo_claim()
        self._children_lock.release()
        self._layout.release()

    def _set_stage(self, stage: NodeStage) -> None:
        self.stage = stage
        self._log.debug("node lifecycle stage changed", stage=stage.value)
        self._stage_changed.notify_all()

    def _socket(self, process: str) -> str:
        return str(self._layout.run_dir / f"{process}.sock")

    def _on_children_changed(self) -> None:
        self._facts.failed_processes = self._children.failed
        self._facts.changes.notify_all()

    def _on_child_fatal(self, code: ExitCode, reason: str) -> None:
        self._log.error("stopping node after a fatal error", cause=reason)
        self._error = self._error or FatalChildError(code, reason)
        if code is ExitCode.USAGE and self._former_options is not None and not self._was_ready:
            save_options(self._settings.state_dir, self._former_options)
        self._fatal.set()
