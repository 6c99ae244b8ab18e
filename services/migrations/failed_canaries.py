"""Pauses the canaries that version 0.2.0 continued after they had failed."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.objects import Object, Service
from swarmbus.kit.model.scaling_specs import CanaryStatus
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.status.reasons import ReasonCode, UpdateReason
from swarmbus.kit.model.status.status_text import with_update_reason


def pause_canary(stored: Object) -> Object:
    """The canary's tasks keep running, but get no more traffic."""
    status = stored.update_status if isinstance(stored, Service) else None
    if status is None or (canary := status.canary) is None or not canary.failure:
        return stored
    assert isinstance(stored, Service), "only a service has an update"
    paused = replace(status, state=UpdateState.PAUSED, canary=CanaryStatus(step=canary.step, version=canary.version))
    reason = UpdateReason(code=ReasonCode.CANARY_FAILED, detail=canary.failure)
    return replace(stored, update_status=with_update_reason(paused, reason))
