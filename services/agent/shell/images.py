"""Handles the leader's requests to resolve an image tag or check a login at its registry. Used by ``shell.session``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from swarmbus.agent.drivers.api import Driver
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import NO_DETAILS, ErrorReason, SwarmError
from swarmbus.kit.messages.images import REPORT_RESULT, ImageQuestion, ImageResult, RegistryImage
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

REGISTRY_DRIVER = "docker"
"""The driver that resolves tags in registries."""


@runtime_checkable
class SupportsImageResolution(Protocol):
    """A driver whose engine can query registries."""

    async def resolve_image(self, image: str, *logins: str) -> RegistryImage:
        """Return the image that a name currently resolves to in its registry.

        Raises SwarmError with the reason on failure.
        """


@runtime_checkable
class SupportsLoginCheck(Protocol):
    async def check_login(self, registry_auth: str) -> None:
        """Raise SwarmError unless the registry accepts a login. A rejection has the reason LOGIN_REJECTED."""


@runtime_checkable
class SupportsRegistryCheck(Protocol):
    async def check_registry(self, image: str) -> None:
        """Raise SwarmError if an image's registry may be on a loopback or link-local address."""


class ImageDigestResolver:
    """Resolves images for the dispatcher, through the driver whose engine queries the registry."""

    def __init__(self, connection: Connection, find_driver: Callable[[str], Driver], owner: TaskOwner) -> None:
        self._connection = connection
        self._find_driver = find_driver
        self._owner = owner
        self._log = Log("images")

    def handle_request(self, query: ImageQuestion) -> None:
        self._owner.spawn(f"image {query.question_id}", self._resolve(query))

    async def _resolve(self, query: ImageQuestion) -> None:
        found, error, details = None, "", NO_DETAILS
        try:
            driver = self._find_driver(REGISTRY_DRIVER)
            if query.checks_registry and isinstance(driver, SupportsRegistryCheck):
                await driver.check_registry(f"{query.image}/" if query.checks_login else query.image)
            if query.checks_login and isinstance(driver, SupportsLoginCheck):
                await driver.check_login(query.registry_auth)
            elif not query.checks_login and isinstance(driver, SupportsImageResolution):
                found = await driver.resolve_image(query.image, query.registry_auth, *query.other_auths)
            else:
                error = f"the {REGISTRY_DRIVER} driver of this node cannot query registries"
        except SwarmError as failure:
            error, details = describe_exception(failure), failure.details
        except Exception as bug:  # noqa: BLE001 - a driver bug must fail only this request, not the node
            self._log.crash("driver crashed", bug, image=query.image)
            error = f"the {REGISTRY_DRIVER} driver of this node crashed: {type(bug).__name__}: {bug}"
        try:
            response = ImageResult(
                question_id=query.question_id,
                found=found,
                error=error,
                is_missing=details.reason == ErrorReason.IMAGE_MISSING,
                local_digests=details.local_digests,
                is_login_rejected=details.reason == ErrorReason.LOGIN_REJECTED,
            )
            await self._connection.call(REPORT_RESULT, response)
        except SwarmError as lost:
            self._log.debug("failed to send resolved image digest", image=query.image, reason=str(lost))
