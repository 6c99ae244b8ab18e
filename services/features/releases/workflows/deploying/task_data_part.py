"""The part of a feature that protects the data that tasks have outside their volumes, which a release discards."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import ClassVar, Protocol

from swarmbus.features.releases.records import PlanAction, ReleasePlan, ReleaseStep
from swarmbus.features.releases.workflows.stack.options import DeployOptions
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import AppVariables


class Protection(Protocol):
    async def __call__(
        self, context: Context, plan: ReleasePlan, options: DeployOptions, *, is_dry_run: bool = False
    ) -> ReleasePlan: ...


class TaskDataPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "task_data"

    protect: Protection
    """Moves the data that a release must not lose to volumes, and returns the new plan. Raises FailedPrecondition."""
    list_pending_paths: Callable[[Context, AppVariables, Sequence[Service]], Awaitable[list[str]]]
    """Returns the paths that only a deployment can put on a volume, so that no other release may restart the tasks."""
    report_after_release: Callable[[Context, str], Awaitable[None]]
    """Reports the data that a stack's old and new tasks have outside their volumes."""
    report_before_removal: Callable[[Context, Sequence[Service]], Awaitable[bool]]
    """Reports the data that outlasts these services on their nodes, and returns whether there is any."""


def list_stopped_processes(plan: ReleasePlan) -> set[str]:
    """Return the application's services that lose tasks in a release. A rotation also affects unchanged ones."""
    steps = (each for each in (*plan.steps, *plan.removals) if each.old is not None and is_app_process(each.old))
    return {each.name for each in steps if plan.rotated or _stops_tasks(each)}


def _stops_tasks(step: ReleaseStep) -> bool:
    old, new = step.old, step.spec
    if step.verb is PlanAction.LEAVE:
        return False
    if old is None or new is None or not is_same_work(old, new):
        return True
    if isinstance(old.mode, Replicated) and isinstance(new.mode, Replicated):
        return new.mode.replicas < old.mode.replicas or old.autoscale != new.autoscale
    return old.mode != new.mode


async def protect_task_data(
    context: Context, plan: ReleasePlan, options: DeployOptions, *, is_dry_run: bool = False
) -> ReleasePlan:
    for part in load_parts(TaskDataPart) if list_stopped_processes(plan) else ():
        plan = await part.protect(context, plan, options, is_dry_run=is_dry_run)
    return plan
