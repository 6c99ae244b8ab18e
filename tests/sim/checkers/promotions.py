"""Checks that only a promotion releases a canary version, and that rotating or scaling never advances an update."""

from __future__ import annotations

from swarmbus.kit.messages.control import UPDATE_SERVICE
from swarmbus.kit.messages.secrets_configs import ROTATE_CONFIG, ROTATE_SECRET
from swarmbus.kit.model.objects import Service, SpecVersion, Task
from swarmbus.kit.model.previous_release.status_parsing import is_paused_without_evidence
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.workloads.canary import can_abort_update, get_canary_step
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.service_size import is_same_except_size, is_same_size
from tests.sim.promise import Broken, Checker
from tests.sim.reference import Commit

ONLY_PROMOTION = "only a promotion lets a canary version replace the stable one"
NOT_ADVANCED = "rotating or scaling never resumes, promotes, or replaces an update"
_PAUSED = (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED)


def get_code(spec: ServiceSpec | SpecVersion | None) -> tuple[str, ...] | None:
    """Return the variables of a version, which identify its code, because every deployment sets new ones."""
    return None if spec is None else spec.task.container.env


class Promotions(Checker):
    """Tracks the code that was deployed to a service with canary steps and that no promotion has released."""

    def __init__(self) -> None:
        self.requested: set[tuple[str, object]] = set()
        """The service name and code of each promotion that a user has requested."""
        self._released: set[tuple[str, object]] = set()

    def committed(self, commit: Commit) -> None:
        for event in commit.events:
            old, new = event.old, event.new
            if isinstance(new, Service):
                if isinstance(old, Service):
                    _check_not_advanced(commit, old, new)
                    self._record_promotion(commit, old, new)
                self._check_specs(new)
            elif old is None and isinstance(new, Task):
                self._check_new_task(commit, new)

    def _is_released(self, service: Service, spec: ServiceSpec | SpecVersion | None) -> bool:
        """The code that a service is created with has no variables."""
        return not service.spec.update.canary or not get_code(spec) or (service.name, get_code(spec)) in self._released

    def _record_promotion(self, commit: Commit, old: Service, new: Service) -> None:
        before, after, step = get_canary_status(old), get_canary_status(new), get_canary_step(old)
        if before is None or step is None or old.spec != new.spec or (after is not None and after.step <= before.step):
            return
        version = new.name, get_code(new.spec)
        if commit.transaction.cause == UPDATE_SERVICE.name:
            # A rollback of a stack skips the canary steps of code that has been released before.
            is_allowed = version in self.requested or self._is_released(new, new.spec)
        else:
            is_allowed = not step.is_manual and (after is not None or before.step + 1 == len(old.spec.update.canary))
        is_judged_by_user = (
            commit.transaction.cause == UPDATE_SERVICE.name
            and old.update_status is not None
            and is_paused_without_evidence(old.update_status)
        )
        if not is_allowed or (_get_state(old) in _PAUSED and not is_judged_by_user):
            raise Broken(ONLY_PROMOTION, f"{new.name} went from {old.update_status} to {new.update_status}")
        if after is None:
            self._released.add(version)

    def _check_specs(self, service: Service) -> None:
        if get_canary_status(service) is None and not self._is_released(service, service.spec):
            raise Broken(ONLY_PROMOTION, f"{service.name} has {get_code(service.spec)}: {service.update_status}")
        if not self._is_released(service, service.previous_spec):
            raise Broken(ONLY_PROMOTION, f"{service.name} can be rolled back to {get_code(service.previous_spec)}")

    def _check_new_task(self, commit: Commit, task: Task) -> None:
        """Check that a slot that is added during a canary release starts with the stable version."""
        state = commit.state
        service, template = state.services.get(task.service_id), state.spec(task.service_id, task.spec_version)
        if service is None or get_canary_status(service) is None or self._is_released(service, template):
            return
        siblings = (each for each in state.tasks_of_service(service.id).values() if each.slot == task.slot)
        if all(each.id == task.id for each in siblings):
            raise Broken(ONLY_PROMOTION, f"the new slot {task.slot} of {service.name} got {get_code(template)}")


def _get_state(service: Service) -> UpdateState | None:
    return None if service.update_status is None else service.update_status.state


def _describe_update(service: Service) -> tuple[object, ...]:
    canary = get_canary_status(service)
    return _get_state(service), canary and canary.step, get_code(service.spec), get_code(service.previous_spec)


def _check_not_advanced(commit: Commit, old: Service, new: Service) -> None:
    cause = commit.transaction.cause
    is_scaled = is_same_except_size(old.spec, new.spec) and not is_same_size(old.spec, new.spec)
    is_scaled = is_scaled and new.spec_version == old.spec_version and new.previous_spec not in (None, old.spec)
    has_update = can_abort_update(old) or _get_state(old) in (*_PAUSED, UpdateState.ROLLBACK_STARTED)
    reason = old.update_status and get_update_reason(old.update_status)
    if cause == ROTATE_SECRET.name and reason and reason.code is ReasonCode.ROTATION_FAILED:
        has_update = False  # A rotation replaces the undoing of an earlier one.
    if has_update and (is_scaled or cause in (ROTATE_SECRET.name, ROTATE_CONFIG.name)):
        before, after = _describe_update(old), _describe_update(new)
    elif cause == ROTATE_SECRET.name:
        before, after = _describe_update(old)[1:], _describe_update(new)[1:]
    elif _get_state(old) in _PAUSED and cause != UPDATE_SERVICE.name and _get_state(new) is UpdateState.UPDATING:
        before, after = _describe_update(old), _describe_update(new)
    else:
        return
    if before != after:
        raise Broken(NOT_ADVANCED, f"{cause} changed {new.name} from {before} to {after}")
