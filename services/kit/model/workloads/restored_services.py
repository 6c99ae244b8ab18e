"""Decides which objects of a cluster backup a restore skips or rolls back. ``swarmctl backup restore`` reports both."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.objects import Network, Object, Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.system_tasks import RESTORE_TEST_JOB_LABEL, is_temporary_service


def belongs_to_command(obj: Object) -> bool:
    """Return whether an object exists only for a command that was running: a move, restore, restore test, or ``run``.

    Such a command must not start again in a restored cluster, where no user watches it.
    """
    match obj:
        case Service():
            return is_temporary_service(obj.spec) or is_one_off(obj.spec)
        case Network():
            return RESTORE_TEST_JOB_LABEL in obj.spec.annotations.labels
        case _:
            return False


def restores_previous_spec(service: Service) -> bool:
    """Return whether a service is restored with its previous spec, because its update wasn't known to work.

    A secret rotation that is progressing is kept, because the old value may have been leaked.
    """
    status, previous = service.update_status, service.previous_spec
    if status is None or previous is None:
        return False
    if get_canary_status(service) is not None or status.state is UpdateState.PAUSED:
        return True
    return status.state is UpdateState.UPDATING and _without_secret_ids(previous) != _without_secret_ids(service.spec)


def _without_secret_ids(spec: ServiceSpec) -> ServiceSpec:
    secrets = tuple(replace(each, secret_id=SecretId("")) for each in spec.task.container.secrets)
    return replace(spec, task=replace(spec.task, container=replace(spec.task.container, secrets=secrets)))
