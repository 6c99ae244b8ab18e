"""The part of a feature that protects the data that tasks have outside their volumes, which a release deletes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Sequence
from typing import ClassVar, Protocol

from swarmbus.features.releases.records import HintScope, PlanAction
from swarmbus.features.releases.workflows.planning.plan import DeploymentPlan
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.objects import Service
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import AppVariables
from swarmbus.spec.stack.file import StackFile


class UnsavedFiles(Protocol):
    """The data that one search found. Its methods raise FailedPrecondition instead of losing it, unless ``may_drop``."""

    @property
    def is_in_running_task(self) -> bool: ...

    async def save(
        self,
        stack: str,
        replaced: Container[str],
        *,
        carried: Sequence[str] = (),
        may_drop: bool | None = None,
        can_store: bool = True,
        is_dry_run: bool = False,
    ) -> None:
        """Copy the data of the ``replaced`` services to this host, except for the ``carried`` paths.

        ``may_drop`` is None if the command has no ``--drop-settings``.
        """

    async def carry_over(self, file: StackFile, *, may_drop: bool) -> None:
        """Copy the data in the file's newly persistent paths to their volumes."""


class DeploymentCheck(Protocol):
    async def __call__(self, context: Context, file: StackFile, *, may_drop: bool) -> None: ...


class TaskDataPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "task_data"

    check_deployment: DeploymentCheck
    """Rejects a deployment before its build, if ``carry_over`` would omit data."""
    search: Callable[[Context, Sequence[Service]], Awaitable[UnsavedFiles]]
    list_pending_paths: Callable[[Context, AppVariables, Sequence[Service]], Awaitable[list[str]]]
    """Returns the paths that only a deployment can put on a volume, so that no other release may restart the tasks."""
    warn_after_release: Callable[[Context, str, HintScope], Awaitable[None]]
    """Reports the data that a stack's new tasks write outside their volumes."""


async def search_task_data(context: Context, services: Sequence[Service]) -> list[UnsavedFiles]:
    return [await part.search(context, services) for part in load_parts(TaskDataPart)]


async def save_replaced_data(
    context: Context,
    file: StackFile,
    plan: DeploymentPlan,
    services: Sequence[Service],
    *,
    may_drop: bool,
    is_dry_run: bool = False,
) -> list[UnsavedFiles]:
    """Save the data that a deployment deletes, and return all data of the services."""
    replaced = {each.name for each in plan.steps if each.verb is not PlanAction.LEAVE}
    if any(each.verb == "rotate" for each in plan.payloads):  # This also replaces the tasks of unchanged services.
        replaced = {each.name for each in services}
    found = await search_task_data(context, services)
    for data in found:
        await data.save(file.name, replaced, carried=file.persistent_paths, may_drop=may_drop, is_dry_run=is_dry_run)
    return found


async def warn_about_task_data(context: Context, stack: str, scope: HintScope = HintScope()) -> None:
    for part in load_parts(TaskDataPart):
        await part.warn_after_release(context, stack, scope)
