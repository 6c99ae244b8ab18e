"""Checks that only its own failure undoes a secret's rotation, and that a service on a replaced version is an issue."""

from __future__ import annotations

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.listing import list_object_issues
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.objects import Secret, Service, SpecVersion
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import FailureAction, TaskState, UpdateState
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.state import StoreState
from tests.sim.checkers.promotions import get_code
from tests.sim.driver import BAD_SECRET
from tests.sim.promise import Broken, Checker
from tests.sim.reference import Commit
from tests.sim.world import World

NOT_UNDONE = "undoing code keeps the current secret"
REPORTED = "a service on a superseded secret is an issue"
DELIVERED = "every task gets the current secret when its update ends"
NO_SUCCESS = "a rotation that makes tasks fail never completes"
INTERVAL_S = 2.0


class Rotations(Checker):
    def __init__(self) -> None:
        self._checked_at = 0.0
        self._left: set[tuple[str, SecretId]] = set()
        """The superseded versions that a failed rotation left a service with. A failed update may return to them."""

    def committed(self, commit: Commit) -> None:
        """Check that a service or a secret returns to an older version only because a rotation failed."""
        services = [(e.old, e.new) for e in commit.events if isinstance(e.old, Service) and isinstance(e.new, Service)]
        for old, new in services:
            _check_completion(commit.state, old, new)
        for event in commit.events if commit.transaction.cause == "control.restore" else ():
            if isinstance(event.new, Service):  # This checker didn't see the rotations before the backup.
                self._left.update((event.new.id, each) for each in _list_superseded(commit.state, event.new.spec))
        has_failed = any(_is_failed_rotation(old, new) for old, new in services)
        for event in () if has_failed else commit.events:
            old, new = event.old, event.new
            if isinstance(old, Secret) and isinstance(new, Secret) and old.superseded_by and not new.superseded_by:
                raise Broken(NOT_UNDONE, f"version {new.number} of {new.name} became current again")
        for old, new in services:
            gained = _list_superseded(commit.state, new.spec) - _list_superseded(commit.state, old.spec)
            if _is_failed_rotation(old, new):
                self._left.update((new.id, each) for each in gained)
            if any((new.id, each) not in self._left for each in gained):
                raise Broken(NOT_UNDONE, f"{commit.transaction.cause} returned {new.name} to {sorted(gained)}")

    def ticked(self, world: World) -> None:
        if world.loop.time() - self._checked_at < INTERVAL_S:
            return
        self._checked_at, state = world.loop.time(), world.reference.state
        for service in state.services.values():
            status = service.update_status
            is_held = status is not None and (
                get_canary_status(service) or status.state in (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED)
            )
            if _list_superseded(state, service.spec) or (is_held and _list_superseded_in_tasks(state, service)):
                view = PendingState(state)
                context = IssueContext(state=state, view=view, now=0.0, placements=PlacementAnalyzer(view))
                if not any(each.id == f"{service.id}:secret" for each in list_object_issues(context, service.id)):
                    raise Broken(REPORTED, f"{service.name} has no such issue; its update is {status}")

    def healed(self, world: World) -> None:
        """A superseded version in the spec itself is left from a failed rotation, and is an issue."""
        state = world.reference.state
        for service in state.services.values():
            if stale := _list_superseded_in_tasks(state, service) - _list_superseded(state, service.spec):
                raise Broken(DELIVERED, f"tasks of {service.name} use {sorted(stale)}: {service.update_status}")


def _check_completion(state: StoreState, old: Service, new: Service) -> None:
    before, after = old.update_status, new.update_status
    if before is None or after is None or (before.state, after.state) != (UpdateState.UPDATING, UpdateState.COMPLETED):
        return
    secrets = [state.secrets.get(each.secret_id) for each in new.spec.task.container.secrets]
    if before.on_failure is FailureAction.PAUSE and any(each and each.spec.data == BAD_SECRET for each in secrets):
        raise Broken(NO_SUCCESS, f"{new.name} went from {before} to {after}")


def _is_failed_rotation(old: Service, new: Service) -> bool:
    """Return whether a write rolls back a failed update that changed no code and no config."""
    status, before, after = new.update_status, old.spec.task.container, new.spec.task.container
    is_rollback = status is not None and status.state is UpdateState.ROLLBACK_STARTED
    is_same = get_code(old.spec) == get_code(new.spec) and before.configs == after.configs
    return is_rollback and is_same and status is not None and get_update_reason(status).has_failed


def _list_superseded(state: StoreState, spec: ServiceSpec | SpecVersion | None) -> set[SecretId]:
    used = () if spec is None else (each.secret_id for each in spec.task.container.secrets)
    return {each for each in used if each not in state.secrets or state.secrets[each].superseded_by}


def _list_superseded_in_tasks(state: StoreState, service: Service) -> set[SecretId]:
    tasks = (each for each in state.tasks_of_service(service.id).values() if each.desired_state <= TaskState.RUNNING)
    return {each for task in tasks for each in _list_superseded(state, state.spec(service.id, task.spec_version))}
