"""The client API for cluster volumes, which drivers attach to any node, and local volumes, which exist on one node.

A cluster volume's ``ref`` is an ID, an exact name, or a unique ID prefix. A local volume is identified by name and
node.
"""

from __future__ import annotations

from collections.abc import Callable

from swarmbus.client.connection import ControlConnection
from swarmbus.client.crud import Kind
from swarmbus.kit.messages import control, volumes
from swarmbus.kit.messages.idempotency import OutcomeReply
from swarmbus.kit.model.objects import Volume
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage.volumes import VolumeSpec


class Volumes:
    """Manages cluster volumes and local volumes. Available as ``client.volumes``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._all = Kind(connection, volumes.GET_VOLUME, lambda reply: reply.volume)

    async def create(self, spec: VolumeSpec) -> Volume:
        """Create a volume, which its driver then provisions. Safe to retry. Raises InvalidArgument or AlreadyExists."""
        return (await self._connection.create(volumes.CREATE_VOLUME, volumes.CreateVolumeRequest(spec=spec))).volume

    async def get(self, ref: str, *, stale: bool = False) -> Volume:
        """Return one volume; raises NotFound."""
        return await self._all.get(ref, stale=stale)

    async def list(self, filters: control.Filters = control.Filters(), *, stale: bool = False) -> tuple[Volume, ...]:
        """Return cluster volumes, sorted by name."""
        request = control.ListRequest(filters=filters, stale=stale)
        return (await self._connection.call(volumes.LIST_VOLUMES, request)).volumes

    async def update(self, ref: str, change: Callable[[VolumeSpec], VolumeSpec]) -> Volume:
        """Update a volume's labels and availability. Other fields are immutable."""

        def build_request(volume: Volume) -> volumes.UpdateVolumeRequest:
            return volumes.UpdateVolumeRequest(
                volume_id=volume.id, version=volume.meta.version, spec=change(volume.spec)
            )

        return await self._all.update(ref, volumes.UPDATE_VOLUME, build_request)

    async def remove(self, ref: str, *, force: bool = False) -> Volume:
        """Remove a volume and return its last state.

        The request is rejected while a task uses the volume. With ``force``, the volume is removed without calling its
        driver.
        """
        return await self._all.remove(
            ref, volumes.REMOVE_VOLUME, lambda volume: volumes.RemoveVolumeRequest(volume_id=volume.id, force=force)
        )

    async def list_local(
        self, filters: control.Filters = control.Filters(), *, stale: bool = False
    ) -> tuple[volumes.LocalVolumeEntry, ...]:
        """Return local volumes and their users, sorted by name.

        >>> for each in await client.volumes.list_local():  # doctest: +SKIP
        ...     print(each.volume.name, each.volume.node_id, each.volume.kept, each.used_by)
        """
        request = control.ListRequest(filters=filters, stale=stale)
        return (await self._connection.call(volumes.LIST_LOCAL_VOLUMES, request)).volumes

    async def notices(self, *specs: ServiceSpec, removed: tuple[str, ...] = ()) -> tuple[str, ...]:
        """Return warnings about the volumes of services that are about to be created or updated with these specs.

        For example, a warning can name the node that a service is pinned to, or note that a new name creates an empty
        volume. ``removed`` names the services that are removed at the same time.
        """
        concerned = tuple(spec for spec in specs if any(each.source for each in spec.task.container.mounts))
        if not concerned:
            return ()
        request = volumes.VolumeNoticesRequest(specs=concerned, removed=removed)
        reply = await self._connection.call(volumes.VOLUME_NOTICES, request)
        return tuple(each.replace("volume-keep=", "volume-pin=") for each in reply.notices)  # From a leader of 0.5.0.

    async def problems(self, *, stale: bool = False) -> tuple[volumes.VolumeProblem, ...]:
        """Return the volume problems, with the affected tasks and the remedies."""
        return (
            await self._connection.call(volumes.VOLUME_PROBLEMS, volumes.VolumeProblemsRequest(stale=stale))
        ).problems

    async def pin(self, name: str, node: str, *, force: bool = False) -> volumes.KeepVolumeReply:
        """Pin a volume name to this node's copy. Tasks that mount the volume start on that node from now on.

        The request is rejected if the node has no copy. With ``force``, the tasks start there with an empty volume.
        """
        request = volumes.KeepVolumeRequest(name=name, node=node, force=force)
        reply = await self._connection.order(volumes.KEEP_VOLUME, request)
        # An OutcomeReply means that the write was applied but its reply was lost. Repeat the request to get the reply,
        # which is safe because pinning again changes nothing.
        return await self.pin(name, node, force=force) if isinstance(reply, OutcomeReply) else reply

    async def plan_move(self, request: volumes.VolumeMoveRequest) -> volumes.VolumeMovePlan:
        """Return the volumes and services that a move would affect, and its destination. Nothing is changed.

        Raises FailedPrecondition if the services couldn't start at the destination.
        """
        return await self._connection.call(volumes.PLAN_VOLUME_MOVE, request)

    async def remove_local(self, name: str, node: str, *, force: bool = False, unless_pinned: bool = False) -> None:
        """Remove a local volume and its data from a node. The request is rejected while a task uses it.

        With ``force``, the cluster also removes its record of a volume that is missing or whose node is down. With
        ``unless_pinned``, the request is rejected if the node has the pinned copy.
        """
        request = volumes.RemoveLocalVolumeRequest(name=name, node=node, force=force, unless_pinned=unless_pinned)
        await self._connection.order(volumes.REMOVE_LOCAL_VOLUME, request)
