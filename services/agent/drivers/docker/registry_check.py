"""Checks where a registry that an operator chose resolves to, before the engine sends it a request.

The engine resolves the name again, and follows redirects and token realms. Its API has no way to restrict those.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from swarmbus.agent.drivers.docker.attach import EngineError, RegistryTimeout
from swarmbus.kit.model.security.registry_addresses import is_local_host, split_registry

RESOLVE_TIMEOUT_S: Final = 6.0
"""Longer than a resolver waits for its first server, and shorter than the leader waits for a lookup."""


async def _resolve_host(host: str) -> Sequence[str]:
    async with asyncio.timeout(RESOLVE_TIMEOUT_S):
        found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return [str(each[4][0]) for each in found]


async def check_registry_address(
    image: str, *, has_proxy: bool, resolve: Callable[[str], Awaitable[Sequence[str]]] = _resolve_host
) -> None:
    """Raise EngineError if any address of an image's registry is loopback or link-local, or if they are unknown.

    A node whose engine ``has_proxy`` may be unable to resolve public names.
    """
    host = split_registry(image)[0]
    try:
        addresses = await resolve(host)
    except (OSError, ValueError) as error:
        if has_proxy:
            return
        raise RegistryTimeout(f"cannot resolve registry {host}: {str(error) or 'timed out'}") from None
    if any(map(is_local_host, addresses)):
        raise EngineError(
            f"registry {host} resolves to a loopback or link-local address, which operators can't use: "
            "name it by another address, or upload the image with `swarmctl image push`"
        )
