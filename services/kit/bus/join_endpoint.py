"""The join endpoint, from which a joining host gets the cluster's root certificates and the list of managers.

The host needs only an address and a join token. The gateway serves the endpoint, and the supervisor of a joining host
queries it. The response is public, and isn't trusted until the root certificates have been checked against the digest
in the token. A man in the middle can therefore block a join, but can't forge the response.
"""

from __future__ import annotations

from swarmbus.kit.bus.api import Bus, PublicEndpoint
from swarmbus.kit.bus.ports import HostPort
from swarmbus.kit.messages.identity import JoinInfo
from swarmbus.kit.wire.codec import decode, encode


class JoinEndpoint:
    def __init__(self, public: PublicEndpoint) -> None:
        self._public = public

    @property
    def endpoint(self) -> str:
        return self._public.endpoint

    def show(self, reply: JoinInfo) -> None:
        self._public.response = encode(reply)

    async def close(self) -> None:
        """Close the endpoint. Idempotent."""
        await self._public.close()


async def open_join_endpoint(bus: Bus, address: HostPort, reply: JoinInfo) -> JoinEndpoint:
    """Open the join endpoint. Raises FailedPrecondition if the port is in use."""
    return JoinEndpoint(await bus.open_public_endpoint(address.host, address.port, encode(reply)))


async def fetch_join_info(bus: Bus, address: HostPort, *, timeout_s: float = 5.0) -> JoinInfo:
    """Query a join endpoint. Raises Unavailable, DeadlineExceeded, or InvalidArgument for a malformed response."""
    return decode(JoinInfo, await bus.fetch_public(address.host, address.port, timeout_s=timeout_s))
