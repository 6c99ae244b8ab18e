"""Checks a planned deployment by running its writes on a copy of the state that has no tasks.

The writes go through the same handlers, permission check, and store checks as real ones, so the check has no rules of
its own. No control loop runs, so the cost doesn't depend on the number of tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult, conflict_to_user_error
from swarmbus.dispatcher.core.control.networks import create_network
from swarmbus.dispatcher.core.control.placeholders import PLACEHOLDER_DATA
from swarmbus.dispatcher.core.control.port_shares import check_port_usage, get_stored_cost, measure_port_usage
from swarmbus.dispatcher.core.control.released_ports import track_released_ports
from swarmbus.dispatcher.core.control.secrets_configs import create_secret_or_config, find_secret_or_config
from swarmbus.dispatcher.core.control.services import create_service, remove_service, update_service
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.exposed_volumes import VolumeExposure
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.versions.secret_rotation import CONFIGS, SECRETS, PayloadT, SecretOrConfigKind
from swarmbus.kit.messages.control import (
    ALL_PROTECTIONS,
    CreateServiceRequest,
    RemoveServiceRequest,
    build_spec_update,
)
from swarmbus.kit.messages.deployments import (
    CHECKED_OBJECTS_MAX,
    CheckDeploymentReply,
    CheckDeploymentRequest,
    PlannedConfig,
    PlannedSecret,
)
from swarmbus.kit.messages.networks import CreateNetworkRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.ids import NetworkId, ServiceId
from swarmbus.kit.model.objects import Service, get_spec_stack, get_stack_name
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.ownership import OWNER_LABEL, get_owner_id
from swarmbus.kit.model.port_protections import build_removal_error, list_enforced_ports, list_protections_lost_in_move
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.validation.planned_writes import check_planned_counts, name_rejected_object
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction


def check_deployment(
    state: StoreState, request: CheckDeploymentRequest, now: float, raft: RaftStatus | None, user: User | None = None
) -> Slices[CheckDeploymentReply]:
    """Raise the error of the first write that the cluster would reject. ``state`` is read only before the first pause."""
    check_planned_counts(
        CHECKED_OBJECTS_MAX,
        networks=request.networks,
        secrets=request.secrets,
        configs=request.configs,
        services=request.services,
    )
    port_usage = measure_port_usage(state)
    exposure = VolumeExposure(state) if user is None else None
    trial = _Trial(state.copy_without_tasks(), now, raft, user)
    before = [old.spec for each in request.services if (old := state.find_service_by_name(each.name))]
    for network in request.networks:
        yield
        with name_rejected_object("network", name := network.annotations.name):
            create = CreateNetworkRequest(spec=network)
            trial.commit(partial(create_network, trial.state, create, NetworkId(name)), create)
    for secret in request.secrets:
        yield
        trial.write_secret_or_config(SECRETS, secret, b"" if secret.spec.driver.name else PLACEHOLDER_DATA)
    for config in request.configs:
        yield
        trial.write_secret_or_config(CONFIGS, config, PLACEHOLDER_DATA)
    for planned in request.services:
        yield
        with name_rejected_object("service", planned.name):
            trial.write_service(request.stack, planned, drops_protections=request.drops_protections)
    if not request.drops_protections:
        yield from _check_moved_ports(request, before)
    check_port_usage(f"deploy stack {request.stack}", request.stack, user, port_usage, measure_port_usage(trial.state))
    names = (each.name for each in request.services)
    return CheckDeploymentReply(
        exposed_volumes=None if exposure is None else tuple(exposure.find_gained(trial.state, names))
    )


def _check_moved_ports(request: CheckDeploymentRequest, before: Iterable[ServiceSpec]) -> Slices[None]:
    """Reject a port that loses a protection by moving to another service, which no single write shows."""
    for old in (each for each in before if get_spec_stack(each) == request.stack):
        yield
        takers = (each.spec for each in request.services if each.spec and each.name != old.annotations.name)
        for taker in takers:
            if lost := list_protections_lost_in_move(list_enforced_ports(old), taker):
                raise build_removal_error(f"{old.annotations.name}, which moves to {taker.annotations.name}", lost)


class _Trial:
    def __init__(self, state: StoreState, now: float, raft: RaftStatus | None, user: User | None) -> None:
        self.state = state
        self._now = now
        self._raft = raft
        # One check serves all writes, because they can't change protected objects or other stacks.
        self._permissions = PermissionCheck(user, state)

    def commit(self, handler: Callable[[], RequestResult], request: object = None) -> None:
        state = self.state
        result = track_released_ports(state, request, self._permissions.evaluate(handler, request), self._now)
        outcome, _ = state.apply(Transaction(client="check", sequence=state.version + 1, at=self._now, ops=result.ops))
        if outcome.conflict is not None:
            raise conflict_to_user_error(outcome.conflict, state, result.obj)
        if isinstance(result.obj, Service) and result.obj.id in state.services:
            get_stored_cost(state, result.obj)  # Fill the cache now, because the final measurement can't pause.

    def write_secret_or_config(
        self, kind: SecretOrConfigKind[PayloadT], planned: PlannedSecret | PlannedConfig, data: bytes
    ) -> None:
        """Create an object, or check only the permission to change it, because the plan lacks its new data."""
        with name_rejected_object(kind.noun, name := planned.spec.annotations.name):
            if planned.action == "create":
                spec = replace(planned.spec, data=data)
                self.commit(partial(create_secret_or_config, self.state, kind, spec, "", name))
            else:
                old = find_secret_or_config(self.state, kind, name)
                new = replace(old, id=name if planned.action == "rotate" else old.id, spec=planned.spec)
                self._permissions.check_change(old, new)

    def write_service(self, stack: str, planned: PlannedService, *, drops_protections: bool) -> None:
        state, old = self.state, self.state.find_service_by_name(planned.name)
        # Treat a service that belongs to another stack as missing, so that a deployment never changes it. The attempt
        # to create the service then fails, because the name is taken.
        if old is None or get_stack_name(old) != stack:
            if planned.spec is not None:
                dropped = (ALL_PROTECTIONS,) if drops_protections else ()
                create = CreateServiceRequest(spec=planned.spec, dropped_protections=dropped)
                fresh_id = ServiceId(f"planned-{state.version}")
                self.commit(partial(create_service, state, create, fresh_id, self._now, self._raft), create)
        elif planned.spec is None:
            self.commit(partial(remove_service, state, RemoveServiceRequest(service_id=old.id)))
        else:
            # A deployment changes a data store through its record, from which the leader derives such a spec.
            is_derived = bool(get_owner_id(old.spec) and get_data_store_name(planned.spec.annotations))
            spec = add_labels(planned.spec, {OWNER_LABEL: get_owner_id(old.spec)}) if is_derived else planned.spec
            update = replace(build_spec_update(old, spec), drops_protections=drops_protections or is_derived)
            update = self._permissions.complete(update)
            self.commit(partial(update_service, state, update, self._now, self._raft, is_derived=is_derived), update)
