"""Control API messages for managing the resource quotas of stacks."""

from __future__ import annotations

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_query, declare_user_write
from swarmbus.kit.model.quotas import Quota, QuotaStatus
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.value import Value


class SetQuotaRequest(Order):
    """Create a quota, or replace the one for the same stack name or pattern."""

    quota: Quota


class RemoveQuotaRequest(Order):
    """Remove a quota."""

    stack: str


class ListQuotasRequest(Value):
    """List the quotas with their usage."""

    stale: bool = False


class QuotaList(Value):
    """Quotas, sorted by stack name or pattern."""

    quotas: tuple[QuotaStatus, ...] = ()


class PlannedService(Value):
    """A service that a deployment creates, updates, or removes."""

    name: str
    spec: ServiceSpec | None = None
    """None if the service is removed."""


class CheckQuotasRequest(Value):
    """Check whether the quotas allow a deployment, without changing anything.

    If they don't, the call fails with an error that gives the amounts involved.
    """

    stack: str
    services: tuple[PlannedService, ...] = ()
    """The services, in the order in which they are deployed."""
    new_secrets: int = 0
    new_configs: int = 0
    new_networks: int = 0


class CheckQuotasReply(Value):
    """The quotas allow the deployment."""

    first: tuple[str, ...] = ()
    """The services to change before the others, because the others need the quota that these release."""


SET_QUOTA = declare_user_write("control.set_quota", SetQuotaRequest, Empty)
REMOVE_QUOTA = declare_user_write("control.remove_quota", RemoveQuotaRequest, Empty)
LIST_QUOTAS = declare_user_query("control.list_quotas", ListQuotasRequest, QuotaList)
CHECK_QUOTAS = declare_user_query("control.check_quotas", CheckQuotasRequest, CheckQuotasReply)
