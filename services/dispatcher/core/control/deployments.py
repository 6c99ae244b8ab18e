"""Checks a planned deployment by running its writes on a copy of the state that has no tasks.

The writes go through the same handlers and store checks as real ones, so the check has no rules of its own. No control
loop runs, so the cost doesn't depend on the number of tasks.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.control.networks import create_network
from swarmbus.dispatcher.core.control.placeholders import PLACEHOLDER_DATA
from swarmbus.dispatcher.core.control.results import RequestResult, conflict_to_user_error
from swarmbus.dispatcher.core.control.secrets_configs import create_secret_or_config
from swarmbus.dispatcher.core.control.services import create_service, remove_service, update_service
from swarmbus.dispatcher.core.secret_rotation import CONFIGS, SECRETS
from swarmbus.kit.messages.control import (
    CreateServiceRequest,
    RemoveServiceRequest,
    build_spec_update,
)
from swarmbus.kit.messages.deployments import CHECKED_OBJECTS_MAX, CheckDeploymentRequest
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.networks import CreateNetworkRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.ids import NetworkId, ServiceId
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.validation.planned_writes import check_planned_counts, name_rejected_object
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction


def check_deployment(state: StoreState, request: CheckDeploymentRequest, now: float, raft: RaftStatus | None) -> Empty:
    """Raise the error of the first write that the cluster would reject. ``state`` isn't changed."""
    check_planned_counts(
        CHECKED_OBJECTS_MAX,
        networks=request.networks,
        secrets=request.secrets,
        configs=request.configs,
        services=request.services,
    )
    trial = state.copy_without_tasks()

    def commit(result: RequestResult) -> None:
        outcome, _ = trial.apply(Transaction(client="check", sequence=trial.version + 1, at=now, ops=result.ops))
        if outcome.conflict is not None:
            raise conflict_to_user_error(outcome.conflict)

    for network in request.networks:
        with name_rejected_object("network", name := network.annotations.name):
            commit(create_network(trial, CreateNetworkRequest(spec=network), NetworkId(name)))
    for secret in (each.spec for each in request.secrets if each.action == "create"):
        with name_rejected_object("secret", name := secret.annotations.name):
            data = b"" if secret.driver.name else PLACEHOLDER_DATA
            commit(create_secret_or_config(trial, SECRETS, replace(secret, data=data), "", name))
    for config in (each.spec for each in request.configs if each.action == "create"):
        with name_rejected_object("config", name := config.annotations.name):
            commit(create_secret_or_config(trial, CONFIGS, replace(config, data=PLACEHOLDER_DATA), "", name))
    for planned in request.services:
        with name_rejected_object("service", planned.name):
            if (result := _plan_service_write(trial, request.stack, planned, now, raft)).ops:
                commit(result)
    return Empty()


def _plan_service_write(
    state: StoreState, stack: str, planned: PlannedService, now: float, raft: RaftStatus | None
) -> RequestResult:
    old = state.find_service_by_name(planned.name)
    # Treat a service that belongs to another stack as missing, so that a deployment never changes it. The attempt to
    # create the service then fails, because the name is taken.
    if old is None or old.spec.annotations.labels.get(STACK_LABEL) != stack:
        if planned.spec is None:
            return RequestResult()
        fresh_id = ServiceId(f"planned-{state.version}")
        return create_service(state, CreateServiceRequest(spec=planned.spec), fresh_id, now, raft)
    if planned.spec is None:
        return remove_service(state, RemoveServiceRequest(service_id=old.id))
    return update_service(state, build_spec_update(old, planned.spec), now, raft)
