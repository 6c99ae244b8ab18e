"""Messages for the leases of services (``kit/model/workloads/leases.py``)."""

from __future__ import annotations

from swarmbus.kit.messages.control import GetRequest
from swarmbus.kit.messages.method import NODES, Call, Owner, declare_user_query
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.leases import LeaseReply


class ServiceLease(Value):
    """The stored state of a service's lease, without its record."""

    service_id: ServiceId
    duration_s: float = 0.0
    """0 if the service has no lease."""
    scope: str = ""
    holder_id: TaskId | None = None
    """None if no task holds the lease. A holder whose lease has expired remains until another task acquires it."""
    holder_node_id: NodeId | None = None
    holder_slot: int = 0
    """0 if there is no holder."""
    last_holder_slot: int = 0
    """The slot of the last task that acquired the lease in this scope, whether or not it still holds it, or 0."""
    lease_number: int = 0


class TaskLeaseRequest(Value):
    """A request that a node received on the socket of one of its tasks. It needs no session."""

    task_id: TaskId
    request: bytes
    """A ``LeaseRequest`` as JSON, because the text in a node's messages is truncated (``input_limits.py``)."""
    release_ticket: str = ""


class TaskLeaseReply(Value):
    reply: LeaseReply
    release_ticket: str = ""
    """If set, the release takes effect only when the node repeats it with this value.

    A renewal invalidates the ticket, so a delayed release can't end a lease that its task has renewed since.
    """


GET_LEASE = declare_user_query("control.get_lease", GetRequest, ServiceLease)
USE_LEASE = Call(
    name="session.use_lease",
    request=TaskLeaseRequest,
    reply=TaskLeaseReply,
    owner=Owner.DISPATCHER,
    roles=NODES,
    leader=True,
)
