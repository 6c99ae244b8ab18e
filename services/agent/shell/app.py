"""The agent application: opens the database, loads the drivers, adopts existing tasks, and maintains a session."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from swarmbus.agent.config import AgentSettings
from swarmbus.agent.core.node_description import DriverFacts, describe_node, get_host_platform, parse_generic_resources
from swarmbus.agent.core.resources import parse_devices
from swarmbus.agent.core.task_bundle import NodeFacts
from swarmbus.agent.drivers import create_driver, select_drivers_to_load
from swarmbus.agent.drivers.api import Driver, DriverContext, SupportsCleanup
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.agent.drivers.task_ports import PortRange
from swarmbus.agent.shell.collector import DiskCollector
from swarmbus.agent.shell.database import TaskDatabase
from swarmbus.agent.shell.disk_usage import DiskUsageMonitor
from swarmbus.agent.shell.downtime import DowntimeRecorder
from swarmbus.agent.shell.drivers import TaskDriverRegistry
from swarmbus.agent.shell.firewall import TaskFirewall
from swarmbus.agent.shell.foreign_writers import ForeignWriterDetector
from swarmbus.agent.shell.health import HealthCheckRunner
from swarmbus.agent.shell.host_facts import read_host_facts
from swarmbus.agent.shell.host_firewall import HostFirewallMonitor
from swarmbus.agent.shell.host_records import HostRecords
from swarmbus.agent.shell.image_copies import ImageCopier
from swarmbus.agent.shell.image_stores import ImageStores
from swarmbus.agent.shell.lease_client import LeaseClient
from swarmbus.agent.shell.local_volumes import LocalVolumeTracker
from swarmbus.agent.shell.log_archive import LogArchive
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.shell.metric_commands import MetricCommandRunner
from swarmbus.agent.shell.needed_images import NeededImages
from swarmbus.agent.shell.outbox import TaskStatusOutbox
from swarmbus.agent.shell.overlay import OverlayClient
from swarmbus.agent.shell.secrets import SecretDriverClient
from swarmbus.agent.shell.session import DispatcherSession
from swarmbus.agent.shell.status_commands import StatusCommandRunner
from swarmbus.agent.shell.storage_report import StorageReporter
from swarmbus.agent.shell.task_sockets import TaskSockets
from swarmbus.agent.shell.tasks import TaskRunner
from swarmbus.agent.shell.usage import TaskUsageMonitor
from swarmbus.agent.shell.volume_copy_pauses import WriterPauses
from swarmbus.agent.shell.volume_copy_tasks import VolumeCopyContext
from swarmbus.agent.shell.volumes import ClusterVolumeMounter
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.lifecycle.app import AppDependencies, DeferredReadinessMixin
from swarmbus.kit.messages.logs import ACCESS_LOG
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.networking.subnets import build_subnet_report
from swarmbus.kit.model.objects import NodeDescription
from swarmbus.kit.model.security.host_volumes import build_host_volume_report
from swarmbus.kit.model.status.node_conditions import ENGINE_DRIVER
from swarmbus.kit.model.typed_data.node_reports import (
    FAILED_PROCESSES,
    HAS_FULL_DISK,
    HOST_FIREWALL,
    HOST_SUBNETS,
    HOST_VOLUMES,
    LAST_DOWNTIME,
    TUNNEL,
)
from swarmbus.kit.runtime.drivers.volume_driver import VolumeDriverRegistry
from swarmbus.kit.runtime.host.local_address import LOOPBACK, own_address
from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

WILDCARD_ADDRESSES = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - these addresses are only compared, and no socket binds to them


class AgentApp(DeferredReadinessMixin):
    """The agent application. It signals readiness itself, once its first session is registered."""

    def __init__(
        self,
        settings: AgentSettings,
        runtime: AppDependencies,
        *,
        volume_drivers: VolumeDriverRegistry | None = None,
        create_driver: Callable[[str], Driver] = create_driver,
        use_firewall: bool = False,
    ) -> None:
        self._settings = settings
        self._runtime = runtime
        self._owner = TaskOwner("agent")
        outbox = TaskStatusOutbox()
        self._generic = parse_generic_resources(settings.generic_resources)
        self._link = ManagerLink(runtime.bus, runtime.node.facts.managers, rng=runtime.rng, takes_turns=True)
        self._needed_images = NeededImages(runtime.clock)
        advertised = self._get_advertise_address()
        self._local = own_address(advertised) if advertised else ""
        """The local address on which task ports are opened. Empty means all of the host's addresses."""
        self._pauses = WriterPauses(settings.state_dir / "worker", runtime.clock, lambda: self.tasks)
        self._drivers = TaskDriverRegistry(self._build_driver_context(), create_driver)
        self._database = TaskDatabase(settings.state_dir / "worker")
        self._records = HostRecords(settings.state_dir / "worker")
        self._downtime = DowntimeRecorder(settings.state_dir / "worker", runtime.clock, self._records)
        self._volumes = self._create_volume_mounter(volume_drivers or VolumeDriverRegistry(settings.volume_drivers))
        self._local_volumes = self._create_volume_tracker()
        self._overlay = OverlayClient(
            runtime.bus,
            settings.socket("overlay"),
            start=lambda: runtime.node.start_process("overlay"),
            join_requests=lambda: self.tasks.overlay_join_requests(),  # noqa: PLW0108 - the lambda defers access to self.tasks, which doesn't exist yet
        )
        self._use_firewall = use_firewall
        self._firewall = TaskFirewall(runtime.node.facts.node_id, settings.state_dir / "worker", self._owner)
        self._host_firewall = HostFirewallMonitor(runtime.clock)
        self._foreign_writers = ForeignWriterDetector(
            self._drivers.get_volume_capable_drivers,
            lambda: self.tasks.entries.values(),  # noqa: PLW0108 - self.tasks is created later
            self._build_node_facts(),
        )
        self._status_commands = StatusCommandRunner(runtime.clock, self._find_task)
        self._leases = LeaseClient(runtime.bus, runtime.node.facts.node_id, lambda: self._link.managers)
        self._sockets = TaskSockets(TaskFileStore.of(settings.state_dir), self._leases.send, self._find_task)
        self._copies = self._create_copy_context()
        self.tasks = TaskRunner(
            sockets=self._sockets,
            free_space=self._free_space_for_task,
            firewall=self._firewall,
            log_archive=LogArchive(settings, runtime.clock),
            clock=runtime.clock,
            owner=self._owner,
            drivers=self._drivers,
            database=self._database,
            node=self._build_node_facts(),
            secret_drivers=SecretDriverClient(settings.secret_drivers_path, self._build_node_facts()),
            outbox=outbox,
            health=HealthCheckRunner(runtime.clock, self._local, self._pauses.was_paused_since),
            volume_path=self._volumes.machine.path,
            on_finished=self._volumes.notify_tasks_changed,
            on_mount=self._local_volumes.request_scan,
            on_change=self._on_task_change,
            overlay=self._overlay,
            copies=self._copies,
        )
        self._disks = DiskUsageMonitor(self._list_storage_directories, self._on_disks_checked)
        kills_file = settings.state_dir / "worker" / "memory-kills.json"
        self._usage = TaskUsageMonitor(runtime.clock, self.tasks.entries, kills_file=kills_file)
        self._metrics = MetricCommandRunner(runtime.clock, self.tasks.entries)
        self._image_stores = self._create_image_stores()
        self._image_copier = ImageCopier(runtime.clock, self._needed_images, self._image_stores)
        self._collector = self._create_collector()
        engines = self._drivers.get_volume_capable_drivers
        self._storage = StorageReporter(settings.state_dir, runtime.clock, self._disks, self._collector, engines)
        self._session = self._create_session(outbox, advertised)

    def _create_image_stores(self) -> ImageStores:
        return ImageStores(
            self._settings.state_dir / "worker",
            self._needed_images,
            self.tasks.get_images_in_use,
            lambda: self._collector.free_space(),  # noqa: PLW0108 - the collector is created later
        )

    def _create_collector(self) -> DiskCollector:
        return DiskCollector(
            needed=self._needed_images,
            stores=self._list_stores,
            task_images=self.tasks.get_images_in_use,
            stored_images=self._image_stores.list_stored_images,
            is_low=self._disks.check_low,
        )

    async def _free_space_for_task(self, image: str, missing_bytes: int) -> bool:
        return await self._image_stores.free_space_for_task(image, missing_bytes)

    def _list_stores(self) -> dict[str, SupportsCleanup]:
        return {
            **self._drivers.get_caching_drivers(),
            "the image stores": self._image_stores,
        }

    def _list_storage_directories(self) -> tuple[str, ...]:
        return (str(self._settings.state_dir.absolute()), *self._drivers.get_storage_directories())

    def _on_disks_checked(self) -> None:
        self._storage.on_disks_checked()
        self._session.check_description()

    def _on_task_change(self, entry: ManagedTask) -> None:
        self._status_commands.on_task_change(entry)
        is_over = entry.machine.status.state.terminal or entry.task.id not in self.tasks.entries
        if is_over and entry.spec.task.container.image:
            self._collector.on_task_end(entry.spec.task.container.image)

    def _find_task(self, task_id: TaskId) -> ManagedTask | None:
        return self.tasks.entries.get(task_id)

    def _create_volume_mounter(self, programs: VolumeDriverRegistry) -> ClusterVolumeMounter:
        return ClusterVolumeMounter(
            clock=self._runtime.clock,
            owner=self._owner,
            programs=programs,
            directory=self._settings.state_dir / "worker" / "cluster-volumes",
            node_id=self._runtime.node.facts.node_id,
            used=lambda: self.tasks.get_cluster_volumes_in_use(),  # noqa: PLW0108 - self.tasks is created later
            secrets=lambda: self.tasks.secret_values_by_id(),  # noqa: PLW0108 - the lambda defers access to self.tasks, which doesn't exist yet
        )

    def _create_volume_tracker(self) -> LocalVolumeTracker:
        return LocalVolumeTracker(
            clock=self._runtime.clock,
            owner=self._owner,
            worker_dir=self._settings.state_dir / "worker",
            engines=self._drivers.get_volume_capable_drivers,
            mounted=lambda: self.tasks.get_local_volumes_in_use(),  # noqa: PLW0108 - the lambda defers access to self.tasks, which doesn't exist yet
            cancel_copies=lambda key: self.tasks.cancel_background_copies(key),  # noqa: PLW0108 - self.tasks is created later
        )

    def _create_copy_context(self) -> VolumeCopyContext:
        return VolumeCopyContext(
            self._settings.state_dir / "worker",
            self._local_volumes,
            lambda volume: self.tasks.find_volume_user(volume),  # noqa: PLW0108 - self.tasks is created later
            lambda: self.tasks.retry_volume_blocked_tasks(),  # noqa: PLW0108 - self.tasks is created later
            self._foreign_writers,
            self._pauses,
        )

    def _create_session(self, outbox: TaskStatusOutbox, advertised: str) -> DispatcherSession:
        return DispatcherSession(
            runtime=self._runtime,
            link=self._link,
            tasks=self.tasks,
            volumes=self._volumes,
            local_volumes=self._local_volumes,
            outbox=outbox,
            describe=self.describe_node,
            access_log=self._settings.state_dir / ACCESS_LOG,
            on_node=self._foreign_writers.update_node,
            on_sites=self._overlay.set_has_sites,
            storage=self._storage,
            usage=self._usage,
            metrics=self._metrics,
            status_commands=self._status_commands,
            image_copier=self._image_copier,
            addr=advertised,
            local_addr=self._local,
        )

    def describe_node(self) -> NodeDescription:
        host_facts = read_host_facts(self._settings)
        facts, has_overlay = self._drivers.describe_drivers(), not missing_overlay_requirement()
        docker = facts.get(ENGINE_DRIVER, DriverFacts(is_available=False))
        if docker.engine is not None:
            self._records.record_engine(docker.engine)
        elif self._records.engine is not None:
            # An engine that is described but not available is a node condition, also after the agent has restarted.
            facts[ENGINE_DRIVER] = DriverFacts(is_available=False, engine=self._records.engine)
        host_volumes = self._local_volumes.host_volumes.volumes
        mounted = self.tasks.get_local_volumes_in_use() if host_volumes else ()
        description = describe_node(
            host_facts,
            self._generic,
            facts,
            self._volumes.drivers,
            has_overlay=has_overlay,
            has_firewall=not self._firewall.problem,
        )
        description = HAS_FULL_DISK.add(description, bool(self._disks.full_paths))
        description = FAILED_PROCESSES.add(description, self._runtime.node.facts.failed_processes)
        description = LAST_DOWNTIME.add(description, self._downtime.last)
        description = TUNNEL.add(description, self._overlay.tunnel_report)
        description = HOST_FIREWALL.add(description, self._host_firewall.report)
        description = HOST_SUBNETS.add(description, build_subnet_report(host_facts.routes))
        return HOST_VOLUMES.add(description, build_host_volume_report(host_volumes, mounted))

    async def start(self) -> None:
        """Load the drivers and adopt all existing tasks."""
        await self._pauses.resume_leftovers()
        await self._refresh_drivers()
        await self._volumes.refresh_drivers()
        self._volumes.load_recorded_volumes()
        self._local_volumes.load_records_and_scan()
        await self.tasks.log_archive.load()
        await asyncio.to_thread(self.tasks.files.load)
        stored = self._database.load()
        if self._use_firewall:
            await self._firewall.start({each.task.id for each in stored if not each.status.state.terminal})
            await self._host_firewall.refresh()
        await self.tasks.resume_stored_tasks(stored, has_rebooted=self._records.has_rebooted)
        await self.tasks.files.search()  # The first report must have the data that was written before a reboot.
        self._records.record_boot()

    async def serve(self) -> None:
        """Maintain a session with the leader, and keep the tasks running."""
        work = [
            self._owner.spawn("session", self._session.run()),
            self._owner.spawn("facts", self._watch_role_and_certificate()),
            self._owner.spawn("drivers", self._watch_drivers()),
            self._owner.spawn("volumes", self._volumes.run()),
            self._owner.spawn("local volumes", self._local_volumes.run()),
            self._owner.spawn("host volumes", self._watch_host_volumes()),
            self._owner.spawn("overlay", self._overlay.run()),
            self._owner.spawn("tunnel", self._overlay.run_tunnel(self._session.check_description)),
            self._owner.spawn("describe", self._poll_host_changes()),
            self._owner.spawn("disks", self._disks.run()),
            self._owner.spawn("storage", self._storage.run()),
            self._owner.spawn("collector", self._collector.run()),
            self._owner.spawn("downtime", self._downtime.run()),
            self._owner.spawn("usage", self._usage.run()),
            self._owner.spawn("log archive", self.tasks.log_archive.run()),
            self._owner.spawn("application directories", self.tasks.files.run()),
            self._owner.spawn("volume copies", self._copies.clean_up_periodically()),
            self._owner.spawn("image copies", self._image_copier.run()),
            self._owner.spawn("image stores", self._image_stores.serve()),
            self._owner.spawn("image verification", self._image_stores.verify_periodically()),
        ]
        if self._use_firewall:
            monitor = self._host_firewall.run(self._session.check_description)
            work.append(self._owner.spawn("host firewall", monitor))
        try:
            raise await self._owner.failed()
        finally:
            for task in work:
                task.cancel()
            await asyncio.wait(work)

    async def stop(self) -> None:
        """Close the session, store the statuses, and unload the drivers. Tasks keep running."""
        shutdown_notice = await self._runtime.node.get_shutdown()
        if shutdown_notice is not None:
            await self._session.notify_shutdown(shutdown_notice)
        await self._metrics.close()
        await self._status_commands.close()
        await self.tasks.close()
        await self._sockets.close()
        await self._leases.close()
        await self._drivers.unload()
        await self._owner.close()
        await self._overlay.close()
        await self._link.close()
        self._database.close()

    async def _watch_role_and_certificate(self) -> None:
        """Register with the dispatcher again after the node's role changes or its expired certificate is replaced.

        A routine certificate renewal keeps the current session.
        """
        before = self._runtime.node.facts
        async for facts in self._runtime.node.changes():
            self._link.set_managers(facts.managers)
            had_expired = 0.0 < before.not_after < self._runtime.clock.wall() and facts.not_after != before.not_after
            if facts.role is not before.role or had_expired:
                self._session.restart("the node has a new certificate")
            if facts.failed_processes != before.failed_processes:
                self._session.check_description()
            before = facts

    async def _watch_drivers(self) -> None:
        while True:
            await self._drivers.changed.wait()
            self._drivers.changed.clear()
            self._local_volumes.request_scan()
            await self.tasks.recover_orphans()
            self._collector.request()
            self._session.check_description()

    async def _watch_host_volumes(self) -> None:
        changed = self._local_volumes.host_volumes.changed
        while True:
            await changed.wait()
            changed.clear()
            self._session.check_description()

    async def _refresh_drivers(self) -> None:
        """Load newly installed or unblocked drivers, and unload those that were removed or blocked."""
        file = self._settings.blocked_drivers_file
        blocked = file.read_text(errors="replace") if file.exists() else ""
        wanted = select_drivers_to_load(self._settings.drivers, blocked)
        await self._drivers.reconcile(wanted, self.tasks.release)
        if ENGINE_DRIVER not in wanted:
            self._records.record_engine(None)

    async def _poll_host_changes(self) -> None:
        """Poll for host changes that produce no notification."""
        while True:
            await asyncio.sleep(self._settings.describe_interval_s)
            await self._refresh_drivers()
            await self._volumes.refresh_drivers()
            self._session.check_description()

    def _build_node_facts(self) -> NodeFacts:
        host_facts = read_host_facts(self._settings)
        return NodeFacts(
            id=self._runtime.node.facts.node_id,
            hostname=host_facts.hostname,
            platform=get_host_platform(host_facts),
            devices=parse_devices(self._settings.resource_devices),
            volumes_dir=str(self._settings.state_dir.absolute() / "worker" / "volumes"),
        )

    def _get_advertise_address(self) -> str:
        """Return the host name or address that other nodes use, or an empty string if the dispatcher must detect it."""
        addr = self._runtime.node.facts.remote_addr
        host = parse_address(addr).host if addr else ""
        return "" if host in WILDCARD_ADDRESSES else host

    def _build_driver_context(self) -> DriverContext:
        facts = self._runtime.node.facts
        return DriverContext(
            find_task_logins=lambda task_id: self.tasks.find_logins(task_id),  # noqa: PLW0108 - tasks is set later
            checks_task_registry=lambda task_id: self.tasks.checks_registry(task_id),  # noqa: PLW0108 - tasks is set later
            is_task_finished=lambda task_id: self.tasks.is_finished(task_id),  # noqa: PLW0108 - tasks is set later
            free_space=lambda: self._collector.free_space(),  # noqa: PLW0108 - the collector is created later
            was_paused_since=self._pauses.was_paused_since,
            node_id=facts.node_id,
            cluster_id=facts.cluster_id,
            hostname=read_host_facts(self._settings).hostname,
            addr=self._local,
            is_addr_known=self._local != LOOPBACK or self._get_advertise_address() in {LOOPBACK, "localhost"},
            state_dir=self._settings.state_dir,
            run_dir=self._settings.run_dir,
            docker_socket=self._settings.docker_socket,
            allow_unsandboxed=self._settings.allow_unsandboxed,
            ports=PortRange(facts.node_id, self._local),
            clock=self._runtime.clock,
            log=Log("driver"),
            tasks=self._owner,
        )
