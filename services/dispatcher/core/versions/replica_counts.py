"""Carries a service's number of replicas across updates and rollbacks.

Invariant: ``Service.scale`` is None unless the service is autoscaled, and is then within the service's range.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.scaling_specs import ScaleStatus
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, get_desired_replicas

WOKEN_BY_UPDATE: Final = "woken by an update"


def carry_replica_count(old: Service, new: Service, now: float, *, replaces_tasks: bool) -> Service:
    """Return a service whose spec changed, with its previous number of replicas limited to its new range.

    If the change ``replaces_tasks``, a sleeping service wakes, so that a broken version fails during its deployment.
    """
    autoscale = get_active_autoscale(new.spec)
    if autoscale is None:
        return new if new.scale is None else replace(new, scale=None)
    before = get_desired_replicas(old)
    replicas = min(max(before, autoscale.min_replicas), autoscale.max_replicas)
    if replicas != before:
        reason = f"the range changed to {autoscale.min_replicas}..{autoscale.max_replicas}"
    elif not replicas and replaces_tasks:
        replicas, reason = 1, WOKEN_BY_UPDATE
    elif get_active_autoscale(old.spec) is None:
        reason = "autoscaling was turned on" if old.spec.autoscale is None else "autoscaling was resumed"
    elif old.scale is not None or get_desired_replicas(new) == replicas:
        return new
    else:
        reason = "the number of replicas at creation"
    return replace(new, scale=ScaleStatus(replicas=replicas, reason=reason, changed_at=now))
