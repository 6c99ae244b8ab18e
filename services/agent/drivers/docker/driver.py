"""The docker driver, which runs tasks as Docker containers.

A task's container is named and labeled after the task, so that a restarted agent can find it again. Container state is
always queried from the engine and never cached. Engine events only trigger another query.

Containers keep running when the agent exits. Whether they survive an engine restart depends on the engine's
``live-restore`` setting, which the driver reports in its ``Fingerprint``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from swarmbus.agent.core.cleanup import Retention, StorageUsage
from swarmbus.agent.core.volume_locks import EngineMounts
from swarmbus.agent.drivers.api import (
    API_VERSION,
    Capabilities,
    Controller,
    DriverContext,
    EngineVolume,
    EngineVolumes,
    Failed,
    Filesystem,
    Fingerprint,
    Handle,
    Option,
    Recovered,
    Rejected,
    TaskBundle,
    Temporary,
)
from swarmbus.agent.drivers.docker.attach import EngineError, RegistryTimeout
from swarmbus.agent.drivers.docker.devices import cdi_devices_to_resources
from swarmbus.agent.drivers.docker.foreign_containers import list_foreign_mounts
from swarmbus.agent.drivers.docker.images import (
    REGISTRY_TIMEOUT_S,
    ImagePuller,
    is_local_only,
    is_login_rejected,
    is_registry_unreachable,
)
from swarmbus.agent.drivers.docker.owned_images import OwnedImages
from swarmbus.agent.drivers.docker.registry_check import check_registry_address
from swarmbus.agent.drivers.docker.spec import OPTIONS, TASK_LABEL, standalone_task_id
from swarmbus.agent.drivers.docker.standalone import StandaloneContainerController
from swarmbus.agent.drivers.docker.state import LOCAL, LocalImage, LocalVolume, parse_engine_timestamp
from swarmbus.agent.drivers.docker.task import DockerController
from swarmbus.agent.drivers.host_volumes import select_redirected
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.kit.errors import AlreadyExists, Details, ErrorReason, NotFound
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.networking.engine_names import STANDALONE_LABEL, is_cluster_network
from swarmbus.kit.model.networking.subnets import build_subnet_report
from swarmbus.kit.model.objects import EngineDescription
from swarmbus.kit.model.specs import Resources
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.typed_data.node_reports import HOST_SUBNETS
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.runtime.host.resolver import standalone_resolver_path
from swarmbus.kit.runtime.notifier import ChangeNotifier

if TYPE_CHECKING:
    from swarmbus.agent.drivers.api import DriverContext
    from swarmbus.agent.drivers.docker.engine import DockerEngineClient


ENGINE_CHECK_INTERVAL_S = 10.0


class DockerDriver:
    name: ClassVar[str] = "docker"
    api: ClassVar[int] = API_VERSION
    _context: DriverContext
    """Set by ``load``."""

    def __init__(self) -> None:
        self._engine: DockerEngineClient | None = None
        self._images: ImagePuller | None = None
        self._owned_images: OwnedImages | None = None
        self._changed = ChangeNotifier()

    async def load(self, context: DriverContext) -> None:
        self._context = context
        context.tasks.spawn("docker engine", self._watch_engine(context))

    async def unload(self) -> None:
        if self._engine is not None:
            self._engine.close()

    def capabilities(self) -> Capabilities:
        return Capabilities(
            filesystem=Filesystem.IMAGE,
            networks=True,
            mounts=frozenset({MountType.BIND, MountType.VOLUME, MountType.TMPFS}),
            limits=frozenset({"nano_cpus", "memory_bytes", "pids_limit"}),
            task_socket=True,
        )

    def options(self) -> tuple[Option, ...]:
        return OPTIONS

    async def fingerprint(self) -> AsyncGenerator[Fingerprint]:
        """Yield the engine's availability each time it changes."""
        seen: Fingerprint | None = None
        while True:
            while (now := self._build_health_status()) is None or now == seen:
                await self._changed.wait()
            seen = now
            yield now

    async def recover(self) -> AsyncGenerator[Recovered]:
        for found in await self._require_engine().find_task_containers():
            task_id = TaskId(found.labels[TASK_LABEL])
            yield Recovered(task_id=task_id, handle=Handle(found.id.encode()), running=found.state == "running")
        for found in await self._require_engine().find_standalone_containers():
            task_id = TaskId(found.labels[STANDALONE_LABEL])
            yield Recovered(task_id=task_id, handle=Handle(found.id.encode()), running=False)

    async def controller(self, bundle: TaskBundle, handle: Handle | None = None) -> Controller:
        """Return a task's controller. The container is looked up by name."""
        engine = self._require_engine()
        if is_standalone(bundle.spec.task):
            return StandaloneContainerController(engine, bundle, self._context)
        assert self._images is not None, "the image manager is created with the engine"
        return DockerController(engine, self._images, bundle, self._context, self._get_file_store())

    async def discard(self, orphan: Recovered) -> None:
        """Remove a container that belongs to no known task, and any of its cluster networks that become unused.

        A standalone container isn't removed. It is only disconnected from its cluster networks.
        """
        engine, name = self._require_engine(), orphan.handle.decode()
        seen = await engine.inspect(name)
        networks = [] if seen is None else [*filter(is_cluster_network, seen.network.networks or ())]
        if seen is not None and standalone_task_id(seen.config.labels):
            for network in networks:
                await engine.disconnect_from_network(network, name)
        else:
            with suppress(NotFound):
                await engine.remove(name)
        self._get_file_store().remove(orphan.task_id)
        standalone_resolver_path(self._get_file_store().state_dir, orphan.task_id).unlink(missing_ok=True)
        await engine.remove_unused_networks(networks)

    async def volumes(self) -> EngineVolumes:
        engine = self._require_engine()
        run = engine.run
        found = await engine.list_local_volumes()
        return EngineVolumes(
            run=str(run),
            volumes=tuple(
                EngineVolume(
                    name=each.name,
                    made_at=volume_created_at(each),
                    path=each.path,
                    is_mounted_on_demand=bool((each.options or {}).get("device")),
                    device=(each.options or {}).get("device", ""),
                )
                for each in found
                if each.is_persistent
            ),
        )

    async def list_host_volumes(self) -> tuple[str, ...]:
        return await asyncio.to_thread(select_host_volumes, await self._require_engine().list_all_volumes())

    async def is_host_volume(self, name: str) -> bool:
        found = await self._require_engine().find_volume(name)
        return found is not None and bool(await asyncio.to_thread(select_host_volumes, [found]))

    def has_responded(self) -> bool:
        return self._engine is not None and self._engine.run > 0

    async def list_foreign_mounts(self) -> EngineMounts:
        return await list_foreign_mounts(self._require_engine(), self._context)

    async def make_volume(self, name: str) -> str:
        return (await self._require_engine().make_volume(name)).path

    async def remove_volume(self, name: str) -> None:
        try:
            await self._require_engine().remove_volume(name)
        except AlreadyExists as error:
            raise Failed(error.message) from error

    async def measure_storage(self, retention: Retention) -> tuple[StorageUsage, ...]:
        return () if self._owned_images is None else await self._owned_images.measure(retention)

    async def free_storage(self, retention: Retention) -> None:
        if self._owned_images is not None:
            await self._owned_images.free(retention)

    async def resolve_image(self, image: str, *logins: str) -> RegistryImage:
        """Return the image that a name currently resolves to in its registry. Raises SwarmError with the reason."""
        engine = self._require_engine()
        local_image = await engine.find_image(image)
        if local_image is not None and is_local_only(image, local_image):
            message = f"the image was built or loaded on node {self._context.hostname} and comes from no registry"
            raise Rejected(message, Details(local_digests=()))
        assert self._images is not None, "the image manager is created with the engine"
        try:
            return await self._images.try_logins(
                image, logins, partial(engine.resolve_image, image, timeout_s=REGISTRY_TIMEOUT_S)
            )
        except NotFound as error:
            # The status alone proves nothing, because an engine that can't query registries responds with 404 too.
            if local_image is None and any(code in error.message for code in ("manifest unknown", "name unknown")):
                raise NotFound(error.message, Details(reason=ErrorReason.IMAGE_MISSING)) from None
            raise
        except EngineError as error:
            if local_image is None or not is_registry_unreachable(error):
                raise
            raise _with_local_digests(error, local_image) from None

    async def check_registry(self, image: str) -> None:
        """Raise SwarmError if an image's registry may be on a loopback or link-local address."""
        engine = self._require_engine()
        try:
            await check_registry_address(image, has_proxy=bool(engine.info and engine.info.https_proxy))
        except RegistryTimeout as error:
            if (local_image := await engine.find_image(image)) is None:
                raise
            raise _with_local_digests(error, local_image) from None

    async def check_login(self, registry_auth: str) -> None:
        """Raise SwarmError unless the registry accepts a login. A rejection has the reason LOGIN_REJECTED."""
        try:
            await self._require_engine().check_login(registry_auth, timeout_s=REGISTRY_TIMEOUT_S)
        except EngineError as error:
            if is_login_rejected(error):
                raise EngineError(error.message, Details(reason=ErrorReason.LOGIN_REJECTED)) from None
            raise

    def _get_file_store(self) -> TaskFileStore:
        return TaskFileStore.of(self._context.state_dir)

    def _require_engine(self) -> DockerEngineClient:
        if self._engine is None:
            raise Temporary(f"there is no Docker engine at {self._context.docker_socket}")
        return self._engine

    async def _watch_engine(self, context: DriverContext) -> None:
        """Wait until the engine's socket exists, and then monitor the engine.

        The docker package is large, so it is imported only after the socket appears.
        """
        while not _path_exists(context.docker_socket):  # noqa: ASYNC110 - there is no notification when a socket appears
            await asyncio.sleep(ENGINE_CHECK_INTERVAL_S)
        from swarmbus.agent.drivers.docker.engine import DockerEngineClient  # noqa: PLC0415 - the docker package is large, so it is imported only after the engine's socket appears

        engine = DockerEngineClient(context.docker_socket, context.node_id, self._changed, context.clock)
        engine.is_task_finished = context.is_task_finished
        self._owned_images = OwnedImages(engine, context)
        self._images = ImagePuller(self._owned_images, context.clock, engine.find_node_logins, self.check_registry)
        self._engine = engine
        await engine.monitor_engine()

    def _build_health_status(self) -> Fingerprint | None:
        """Return the driver's current health and capabilities, or None while the first query to the engine is in
        progress.
        """
        engine = self._engine
        if engine is None and _path_exists(self._context.docker_socket):
            return None
        if engine is None:
            return Fingerprint(healthy=False, reason=f"there is no Docker engine at {self._context.docker_socket}")
        info = engine.info
        if info is None:
            return Fingerprint(healthy=False, reason=engine.problem) if engine.problem else None
        enforced = {"cpu": info.cpu_quota, "memory": info.memory_limit, "pids": info.pids_limit}
        labels = parse_assignments(info.labels or ())
        plugins = tuple(f"{kind}/{name}" for kind, names in sorted(info.plugins.items()) for name in names or ())
        plugins += HOST_SUBNETS.encode(build_subnet_report(engine.subnets))
        return Fingerprint(
            healthy=True,
            version=info.version,
            attributes={"docker.storage": info.storage, "docker.live_restore": str(info.live_restore).lower()},
            resources=Resources(generic=cdi_devices_to_resources(info.devices)),
            unenforced=tuple(limit for limit, is_enforced in sorted(enforced.items()) if not is_enforced),
            engine=EngineDescription(name="docker", version=info.version, labels=labels, plugins=plugins),
            directories=tuple(filter(None, (info.root, engine.image_directory))),
        )


def select_host_volumes(volumes: Sequence[LocalVolume]) -> tuple[str, ...]:
    """Return the names of the volumes whose data isn't in a directory that the engine created.

    Every ``device`` counts, because the option ``o=bind`` makes the engine ignore ``type``.
    """
    plain = {
        each.name: (Path(each.path), Path(each.path).parent) if each.path else ()
        for each in volumes
        if each.driver == LOCAL and not (each.options or {}).get("device")
    }
    redirected = select_redirected(*paths for paths in plain.values())
    return tuple(each.name for each in volumes if each.name not in plain or redirected.intersection(plain[each.name]))


def volume_created_at(volume: LocalVolume) -> float:
    """Return a volume's creation time, in a way that doesn't change when a task writes to the volume.

    Docker 23 and later report the ctime of the directory that contains ``_data``, and this function reads the same
    value if it can. Earlier engines report the ctime of ``_data`` itself, which changes with each new file. The volume
    would then repeatedly appear to be a new volume, and would never be removed.
    """
    path = Path(volume.path)
    if path.name == "_data":
        # Only root can read the engine's directory. For other users, fall back to the time that the engine reports.
        with suppress(OSError):
            return float(int(path.parent.stat().st_ctime))
    return parse_engine_timestamp(volume.created_at)


def _path_exists(path: str) -> bool:
    return Path(path).exists()


def _with_local_digests(error: EngineError, image: LocalImage) -> EngineError:
    """Return the error for an unreachable registry, with the digests that let a service keep its current image."""
    digests = tuple(each.partition("@")[2] for each in image.digests or ())
    return EngineError(error.message, Details(local_digests=digests))
