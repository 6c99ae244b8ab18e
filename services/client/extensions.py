"""The client API for extensions and resources. A ``ref`` is an ID, a name, or an ID prefix."""

from __future__ import annotations

from collections.abc import Callable

from swarmbus.client.connection import ControlConnection
from swarmbus.client.crud import Kind
from swarmbus.kit.messages import control, extensions
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.objects import Extension, Resource


class Extensions:
    """Manages extensions, which define custom resource kinds. Available as ``client.extensions``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._all = Kind(connection, extensions.GET_EXTENSION, lambda reply: reply.extension)

    async def create(self, spec: ExtensionSpec) -> Extension:
        """Define a resource kind. Safe to retry. Raises InvalidArgument or AlreadyExists."""
        return (
            await self._connection.create(extensions.CREATE_EXTENSION, extensions.CreateExtensionRequest(spec=spec))
        ).extension

    async def get(self, ref: str, *, stale: bool = False) -> Extension:
        """Return one extension. Raises NotFound."""
        return await self._all.get(ref, stale=stale)

    async def list(self, filters: control.Filters = control.Filters(), *, stale: bool = False) -> tuple[Extension, ...]:
        """Return extensions, sorted by name."""
        request = control.ListRequest(filters=filters, stale=stale)
        return (await self._connection.call(extensions.LIST_EXTENSIONS, request)).extensions

    async def remove(self, ref: str) -> Extension:
        """Remove an extension and return its last state. The request is rejected while resources of its kind exist."""
        return await self._all.remove(
            ref,
            extensions.REMOVE_EXTENSION,
            lambda extension: extensions.RemoveExtensionRequest(extension_id=extension.id),
        )


class Resources:
    """Manages custom resources, whose kinds are defined by extensions. Available as ``client.resources``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._all = Kind(connection, extensions.GET_RESOURCE, lambda reply: reply.resource)

    async def create(self, spec: ResourceSpec) -> Resource:
        """Create a resource of an existing kind. Safe to retry. Raises InvalidArgument or AlreadyExists."""
        return (
            await self._connection.create(extensions.CREATE_RESOURCE, extensions.CreateResourceRequest(spec=spec))
        ).resource

    async def get(self, ref: str, *, stale: bool = False) -> Resource:
        """Return one resource with its payload. Raises NotFound."""
        return await self._all.get(ref, stale=stale)

    async def list(
        self, filters: control.Filters = control.Filters(), *, stale: bool = False, bare: bool = False
    ) -> tuple[Resource, ...]:
        """Return resources, sorted by name. ``filters.kinds`` selects extensions, and ``bare`` omits the payloads."""
        request = control.ListRequest(filters=filters, stale=stale, bare=bare)
        return (await self._connection.call(extensions.LIST_RESOURCES, request)).resources

    async def update(self, ref: str, change: Callable[[ResourceSpec], ResourceSpec]) -> Resource:
        """Update a resource's labels and payload. Other fields are immutable."""

        def build_request(resource: Resource) -> extensions.UpdateResourceRequest:
            return extensions.UpdateResourceRequest(
                resource_id=resource.id, version=resource.meta.version, spec=change(resource.spec)
            )

        return await self._all.update(ref, extensions.UPDATE_RESOURCE, build_request)

    async def remove(self, ref: str) -> Resource:
        """Remove a resource and return its last state."""
        return await self._all.remove(
            ref, extensions.REMOVE_RESOURCE, lambda resource: extensions.RemoveResourceRequest(resource_id=resource.id)
        )
