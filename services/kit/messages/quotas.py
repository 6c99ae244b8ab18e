"""Control API messages for managing the resource quotas of stacks."""

from __future__ import annotations

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_query, declare_user_write
from swarmbus.kit.model.quotas import Quota, QuotaStatus
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.value import Value


class SetQuotaRequest(Order, frozen=True, kw_only=True):
    """Create a quota, or replace the one for the same stack name or pattern."""

    quota: Quota


class RemoveQuotaRequest(Order, frozen=True, kw_only=True):
    """Remove a quota."""

    stack: str


class ListQuotasRequest(Value, frozen=True, kw_only=True):
    """List the quotas with their usage."""

    stale: bool = False


class QuotaList(Value, frozen=True, kw_only=True):
    """Quotas, sorted by stack name or pattern."""

    quotas: tuple[QuotaStatus, ...] = ()


class PlannedService(Value, frozen=True, kw_only=True):
    """A service that a deployment creates, updates, or removes."""

    name: str
    spec: ServiceSpec | None = None
    """None if the service is removed."""


class CheckQuotasRequest(Value, frozen=True, kw_only=True):
    """Check whether the quotas allow a deployment, without changing anything.

    If they don't, the call fails with an error that gives the amounts involved.
    """

    stack: str
    services: tuple[PlannedService, ...] = ()
    """The services, in the order in which they are deployed."""
    new_secrets: int = 0
    new_configs: int = 0
    new_networks: int = 0


class CheckQuotasReply(Value, frozen=True, kw_only=True):
    """The quotas allow the deployment."""

    first: tuple[str, ...] = ()
    """The services to change before the others, because the others need the quota that these release."""


SET_QUOTA = declare_user_write("control.set_quota", SetQuotaRequest, Empty)
REMOVE_QUOTA = declare_user_write("control.remove_quota", RemoveQuotaRequest, Empty)
LIST_QUOTAS = declare_user_query("control.list_quotas", ListQuotasRequest, QuotaList)
CHECK_QUOTAS = declare_user_query("control.check_quotas", CheckQuotasRequest, CheckQuotasReply)
