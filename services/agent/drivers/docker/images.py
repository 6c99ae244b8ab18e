"""Pulls a Docker task's image if needed, so that the task runs the image that the tag currently points to.

A name with a digest always refers to the same image, so the local copy is enough. Any other name is resolved in its
registry for each new task. Otherwise, a node would keep running whichever version it pulled first.

If the registry doesn't respond and the image is already on the node, the task uses the local copy. After such a
timeout, later tasks use a shorter timeout so that each one isn't delayed in full.

A request to a registry is repeated with the next login until one succeeds: those that the caller passes, those in the
node's Docker configuration, and finally none, because an expired login must not block a public image.

If an image was built or loaded locally and its name has no registry host, it is used without a pull. An image with the
same name on Docker Hub would belong to someone else.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from functools import partial
from typing import Protocol
from weakref import WeakValueDictionary

from swarmbus.agent.drivers.api import DriverError, Temporary
from swarmbus.agent.drivers.docker.attach import EngineError, RegistryTimeout
from swarmbus.agent.drivers.docker.registry_check import check_registry_address
from swarmbus.agent.drivers.docker.state import LocalImage
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.model.syntax.image_names import is_immutable_reference, parse_registry_host, split_image
from swarmbus.kit.runtime.clock import Clock

REGISTRY_TIMEOUT_S = 7.0
"""Timeout for a registry to resolve a name when a local copy is available as a fallback."""
SHORT_TIMEOUT_PERIOD_S = 30.0
"""How long the timeout for a registry is reduced to ``SHORT_TIMEOUT_S`` after that registry has timed out.

The short timeout is sufficient because a registry that has recovered responds immediately.
"""
SHORT_TIMEOUT_S = 1.0
_CONNECTION_FAILED = re.compile(r"dial (tcp|udp)|proxyconnect tcp|Client\.Timeout|TLS handshake timeout")
"""Matches Go's connection errors. The engine reports them with the same status as a registry's own errors."""
_LOGIN_REJECTED = re.compile(
    r"unauthorized|denied:|access denied|authorization failed|no basic auth|status( code)?:? 40[013]|HTTP 40[13]|403 Forbidden",
    re.IGNORECASE,
)
"""Matches the texts of registries and engines for a bad login. ECR responds to a malformed token with status 400."""


class ImageStore(Protocol):
    """The engine's interface for storing and pulling images."""

    async def find_image(self, image: str) -> LocalImage | None:
        """Return the engine's local copy of an image."""

    async def pull(
        self, image: str, registry_auth: str, on_progress: Callable[[str], None], *, timeout_s: float | None
    ) -> None:
        """Pull an image. The registry must start responding within ``timeout_s``.

        Raises EngineError and other errors.
        """


NodeLogins = Callable[[str], Awaitable[tuple[list[str], str]]]
"""Returns the logins for an image in the node's Docker configuration, and any problem with reading them."""


async def _find_no_logins(image: str) -> tuple[list[str], str]:
    return [], ""


class _PendingImagePull:
    """An image pull in progress. It is freed when no task is waiting for it."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.done_at = float("-inf")
        self.problem = ""


class ImagePuller:
    def __init__(
        self,
        store: ImageStore,
        clock: Clock,
        find_node_logins: NodeLogins = _find_no_logins,
        check_registry: Callable[[str], Awaitable[None]] = partial(check_registry_address, has_proxy=False),
    ) -> None:
        self._store = store
        self._check_registry = check_registry
        self._find_node_logins = find_node_logins
        self._clock = clock
        self._fetches: WeakValueDictionary[tuple[str, ...], _PendingImagePull] = WeakValueDictionary()
        self._timed_out_at: dict[str, float] = {}
        """The time of each unresponsive registry's last timeout."""

    async def ensure_image(
        self, image: str, logins: Iterable[str], on_progress: Callable[[str], None], *, checks_registry: bool
    ) -> str:
        """Ensure that an image is on the node, and return a status message with the digest that its name resolved to.

        The message is empty if the name already includes a digest. Concurrent tasks share one pull, because registries
        rate-limit requests. With ``checks_registry``, a loopback or link-local registry gets no request.
        """
        requested_at = self._clock.monotonic()
        local_image, problem = await self._store.find_image(image), ""
        if local_image is None or not (is_immutable_reference(image) or is_local_only(image, local_image)):
            try:
                if checks_registry:
                    await self._check_registry(image)
            except EngineError as error:
                if local_image is None:
                    raise
                problem = str(error)
            problem = problem or await self._pull_or_use_local_copy(
                image, tuple(logins), on_progress, requested_at, has_copy=local_image is not None
            )
            local_image = await self._store.find_image(image)
        if local_image is None or is_immutable_reference(image):
            return ""
        fallback_note = f" from this node's cache, because the pull failed: {problem}" if problem else ""
        return f"image {local_image.display_digest(split_image(image)[0])}{fallback_note}"

    async def _pull_or_use_local_copy(
        self,
        image: str,
        logins: tuple[str, ...],
        on_progress: Callable[[str], None],
        requested_at: float,
        *,
        has_copy: bool,
    ) -> str:
        """Pull an image, or return the reason for falling back to the local copy."""
        fetch = self._fetches.setdefault((image, *logins), _PendingImagePull())
        async with fetch.lock:
            if fetch.done_at < requested_at:
                fetch.problem = ""
                timeout_s, started_at = self._registry_timeout(parse_registry_host(image)), self._clock.monotonic()
                limit_s = timeout_s if has_copy else None
                has_progress = False

                def report(message: str) -> None:
                    nonlocal has_progress
                    has_progress = True
                    on_progress(message)

                try:
                    await self.try_logins(
                        image,
                        logins,
                        lambda login: self._store.pull(image, login, report, timeout_s=limit_s),
                        was_admitted=lambda: has_progress,
                    )
                except Temporary:
                    raise
                except (DriverError, NotFound) as error:
                    if not has_copy:
                        raise
                    fetch.problem = str(error)
                    if self._clock.monotonic() - started_at >= REGISTRY_TIMEOUT_S:
                        self._timed_out_at[parse_registry_host(image)] = self._clock.monotonic()
                fetch.done_at = self._clock.monotonic()
            return fetch.problem

    async def try_logins[ResultT](
        self,
        image: str,
        logins: Iterable[str],
        request: Callable[[str], Awaitable[ResultT]],
        *,
        was_admitted: Callable[[], bool] = bool,
    ) -> ResultT:
        """Send a request with each login in turn, and return the first result.

        Registries hide private images behind many different errors, so any response leads to the next login. If all
        fail, this raises the first error that isn't about the login, or else the first. Once ``was_admitted`` returns
        true, as when a download has started, only a rejected login leads to the next.
        """
        errors: list[DriverError | NotFound] = []
        problems: list[str] = []
        async with aclosing(self._iter_logins(image, logins, problems)) as candidates:
            async for login in candidates:
                try:
                    return await request(login)
                except (DriverError, NotFound) as error:
                    is_final = was_admitted() and not is_login_rejected(error)
                    if is_final or isinstance(error, Temporary) or is_registry_unreachable(error):
                        raise
                    if login or not errors:  # Without a login, a private image may appear not to exist.
                        errors.append(error)
        chosen = next((each for each in errors if not is_login_rejected(each)), errors[0])
        raise type(chosen)("; ".join((chosen.message, *problems)), chosen.details)

    async def _iter_logins(self, image: str, given: Iterable[str], problems: list[str]) -> AsyncGenerator[str]:
        """The node's configuration is read for each request, but only when needed, because a helper can be slow."""
        tried = dict.fromkeys(filter(None, given))
        for login in tried:
            yield login
        found, problem = await self._find_node_logins(image)
        problems.extend(filter(None, (problem,)))
        for login in (*(each for each in dict.fromkeys(found) if each not in tried), ""):
            yield login

    def _registry_timeout(self, registry: str) -> float:
        since = self._clock.monotonic() - SHORT_TIMEOUT_PERIOD_S
        self._timed_out_at = {
            host: timed_out_at for host, timed_out_at in self._timed_out_at.items() if timed_out_at > since
        }
        return SHORT_TIMEOUT_S if registry in self._timed_out_at else REGISTRY_TIMEOUT_S


def is_login_rejected(error: SwarmError) -> bool:
    return not is_registry_unreachable(error) and _LOGIN_REJECTED.search(error.message) is not None


def is_registry_unreachable(error: SwarmError) -> bool:
    """Return whether the engine certainly got no response from the registry."""
    return isinstance(error, RegistryTimeout) or _CONNECTION_FAILED.search(error.message) is not None


def is_local_only(image: str, local_image: LocalImage) -> bool:
    """Return whether an image was built or loaded locally: it has no registry digest, and its name has no registry
    host.
    """
    return not local_image.digests and not parse_registry_host(image)
