"""The client API for the resource quotas of stacks."""

from __future__ import annotations

from swarmbus.client.connection import ControlConnection
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages import quotas
from swarmbus.kit.model.quotas import Quota, QuotaLimits, QuotaStatus


class Quotas:
    """Manages the resource quotas of stacks. Available as ``client.quotas``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection

    async def set(self, stack: str, limits: QuotaLimits) -> None:
        """Create or replace the quota for a stack, or the shared quota for all stacks that match a pattern.

        Raises InvalidArgument.

        >>> await client.quotas.set("site-pr-*", QuotaLimits(nano_cpus=4 * 10**9, tasks=20))  # doctest: +SKIP
        """
        await self._connection.order(quotas.SET_QUOTA, quotas.SetQuotaRequest(quota=Quota(stack=stack, limits=limits)))

    async def list(self, *, stale: bool = False) -> tuple[QuotaStatus, ...]:
        """Return the quotas with their usage, sorted by stack name or pattern."""
        return (await self._connection.call(quotas.LIST_QUOTAS, quotas.ListQuotasRequest(stale=stale))).quotas

    async def get(self, stack: str, *, stale: bool = False) -> QuotaStatus:
        """Return the quota that was set for exactly this stack name or pattern. Raises NotFound."""
        found = next((each for each in await self.list(stale=stale) if each.stack == stack), None)
        if found is None:
            raise NotFound(f"there is no quota for {stack!r}: see `swarmctl quota ls`")
        return found

    async def remove(self, stack: str) -> None:
        """Remove the quota that was set for exactly this stack name or pattern. Raises NotFound."""
        await self._connection.order(quotas.REMOVE_QUOTA, quotas.RemoveQuotaRequest(stack=stack))

    async def check(self, deployment: quotas.CheckQuotasRequest) -> tuple[str, ...]:
        """Check a deployment against the quotas without changing anything, and return the services to update first.

        If the deployment exceeds a quota, raises FailedPrecondition with the usage and the limit.
        """
        return (await self._connection.call(quotas.CHECK_QUOTAS, deployment)).first
