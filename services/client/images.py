"""The client API for images: resolves image names to digests, and pins services to them."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection
from swarmbus.kit.messages.images import OPEN_STACK_STORE, RESOLVE, RegistryImage, ResolveImage, StackStore
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.specs import Platform, ServiceSpec
from swarmbus.kit.model.syntax.image_names import is_immutable_reference, with_digest

_NODE_ARCHITECTURES = {"386": "i686", "arm": ""}
"""Maps registry architecture names to the names that nodes report, for cases that the scheduler doesn't translate.

ARM nodes include their CPU version in the name, so "arm" maps to an empty string, which matches any node.
"""
_UNKNOWN = "unknown"
"""The platform that a registry reports for artifacts that aren't images, such as signatures."""


class Images:
    """Resolves image names to digests. Available as ``client.images``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection

    async def resolve(self, image: str, registry_auth: str = "", *, stack: str = "") -> RegistryImage:
        """Resolve an image name to its current digest and platforms.

        A manager's engine queries the registry, with its own mirrors and certificates. ``registry_auth`` has the same
        format as ``ContainerSpec.registry_auth``. The stored logins of ``stack`` and of the cluster are tried after it.
        Raises FailedPrecondition with the reason if no manager has an engine or the lookup fails.
        """
        return await self._connection.call(RESOLVE, ResolveImage(image=image, registry_auth=registry_auth, stack=stack))

    async def open_stack_store(self) -> StackStore:
        """Return the tasks of the service that stores the images of stacks. The service is created if it doesn't exist."""
        return await self._connection.call(OPEN_STACK_STORE, Empty())

    async def pin(self, spec: ServiceSpec) -> ServiceSpec:
        """Return a service spec with its image pinned to a digest, so that all its tasks run the same image.

        Raises the same errors as ``resolve``.

        >>> shop = await swarm.services.create(await swarm.images.pin(spec))  # doctest: +SKIP
        """
        container = spec.task.container
        if not container.image or is_immutable_reference(container.image):
            return spec
        stack = get_spec_stack(spec)
        return with_resolved_image(spec, await self.resolve(container.image, container.registry_auth, stack=stack))


def with_resolved_image(spec: ServiceSpec, found: RegistryImage) -> ServiceSpec:
    """Return a spec that uses the resolved image and, unless the spec sets platforms, the image's platforms."""
    platforms = spec.task.placement.platforms or tuple(
        Platform(architecture=_NODE_ARCHITECTURES.get(each.architecture, each.architecture), os=each.os)
        for each in found.platforms
        if _UNKNOWN not in {each.architecture, each.os}
    )
    return with_image(spec, with_digest(spec.task.container.image, found.digest), platforms)


def with_image(spec: ServiceSpec, image: str, platforms: tuple[Platform, ...]) -> ServiceSpec:
    task = spec.task
    container, placement = replace(task.container, image=image), replace(task.placement, platforms=platforms)
    return replace(spec, task=replace(task, container=container, placement=placement))
