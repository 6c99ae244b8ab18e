"""Defines the result of a control API request (the writes to commit), and the errors that users see on write conflicts."""

from __future__ import annotations

from swarmbus.kit import errors
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.networking.ingress import get_routed_hostnames
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Object, Service, get_stack_name
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import ConflictReason, Op, TxConflict, build_remove_op, build_update_op, create

ENVELOPE_BYTES = 4096
"""The maximum size of a transaction, excluding its objects."""


class RequestResult(Value):
    """The writes of one transaction, and the requested object as it will be after they are committed."""

    ops: tuple[Op, ...] = ()
    obj: Object | None = None
    others: tuple[Object, ...] = ()
    """Further written objects of the same stack, which count toward its quota together with ``obj``."""


def build_idempotent_create(existing: Object | None, obj: Object) -> RequestResult:
    """Return the write that creates an object, or no write if this request already created it."""
    return RequestResult(ops=(create(obj),), obj=obj) if existing is None else RequestResult(obj=existing)


def build_update_result(obj: Object) -> RequestResult:
    return RequestResult(ops=(build_update_op(obj),), obj=obj)


def build_removal_result(obj: Object) -> RequestResult:
    return RequestResult(ops=(build_remove_op(obj),), obj=obj)


def check_version(object_type: str, obj: Object, given: int) -> None:
    """Raise Conflict for an update that was based on an old version."""
    stored = obj.meta.version
    if given != stored:
        raise errors.Conflict(
            f"update out of sequence: the {object_type} is at version {stored}, the update is based on {given}; read it again"
        )


def conflict_to_user_error(conflict: TxConflict, state: StoreState, written: Object | None) -> errors.SwarmError:
    """Convert a store conflict to a user-facing error. ``written`` is the object of the rejected request."""
    match conflict.reason:
        case ConflictReason.NAME | ConflictReason.EXISTS:
            return errors.AlreadyExists(conflict.message)
        case ConflictReason.PORT:
            hint = _suggest_port_remedy(state, written)
            return errors.InvalidArgument.at("endpoint.ports", conflict.message, hint=hint)
        case ConflictReason.MISSING:
            return errors.NotFound(conflict.message)
        case ConflictReason.TOO_LARGE | ConflictReason.MALFORMED | ConflictReason.TOO_NEW:
            return errors.FailedPrecondition(conflict.message)
        case (
            ConflictReason.VERSION
            | ConflictReason.REFERENCE
            | ConflictReason.BACKWARD
            | ConflictReason.ADDRESS
            | ConflictReason.REPEATED
        ):
            return errors.Conflict(conflict.message)


def _suggest_port_remedy(state: StoreState, written: Object | None) -> str:
    if isinstance(written, Service) and (rival := state.ports.find_conflict(written)):
        holder = state.services.get(ServiceId(rival[1]))
        if holder is not None and (hosts := _list_hosts(written) & _list_hosts(holder)):
            # A new site gets the stored domains. An existing one, as in a rollback, would get one that isn't stored.
            if written.id not in state.services and (command := _format_domain_removal(written, hosts)):
                return f"to deploy without that domain, first run `{command}`"
            if command := _format_domain_removal(holder, hosts):
                return f"to take over that domain, first run `{command}`"
    return "choose another published port, or 0 for a free one"


def _list_hosts(service: Service) -> set[str]:
    return {*get_routed_hostnames(port.ingress) for port in list_served_ports(service.spec)}


def _format_domain_removal(service: Service, hosts: set[str]) -> str:
    added = sorted(hosts.intersection(service.spec.annotations.labels.get(DOMAINS_LABEL, "").split()))
    return f"swarmctl app domain rm -a {get_stack_name(service)} {' '.join(added)}" if added else ""
