"""Decides which objects of a cluster backup a restore skips or rolls back. ``swarmctl backup restore`` reports both."""

from __future__ import annotations

from swarmbus.kit.model.objects import Network, Object, Service
from swarmbus.kit.model.objects_part import has_temporary_label
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import with_secret_versions_of
from swarmbus.kit.model.workloads.system_tasks import is_temporary_service


def belongs_to_command(obj: Object) -> bool:
    """Return whether an object exists only for a command that was running: a move, restore, restore test, or ``run``.

    Such a command must not start again in a restored cluster, where no user watches it.
    """
    match obj:
        case Service():
            return is_temporary_service(obj.spec) or is_one_off(obj.spec)
        case Network():
            return has_temporary_label(obj.spec.annotations.labels)
        case _:
            return False


def restores_previous_spec(service: Service) -> bool:
    """Return whether a service is restored with its previous spec, because tasks of that spec were still serving.

    A backup has the status of an unfinished update only in that case.

    A secret rotation that is progressing is kept, because the old value may have been leaked.
    """
    status, previous, spec = service.update_status, service.previous_spec, service.spec
    if status is None or previous is None or is_retained(spec.annotations):
        return False
    if get_canary_status(service) is not None:
        return True
    if status.state is UpdateState.UPDATING:
        return with_secret_versions_of(previous, spec) != spec
    return status.state is UpdateState.PAUSED
