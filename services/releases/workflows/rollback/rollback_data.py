"""Keeps ``stack rollback`` from returning to earlier data without consent. ``kit/model/rollback_data.py`` has the rules."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction, ReleaseState
from swarmbus.kit.model.rollback_data import (
    RESTORE_FLAG,
    describe_data_change,
    describe_rollback_data,
    keep_current_data,
)
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.writers import (
    is_long_running,
    is_same_program,
    list_taken_data,
    locate_database,
    map_written_data,
)
from swarmbus.operations.current_data import fetch_current_data
from swarmbus.releases.core.rollout.rollback import may_have_converted_data
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.planning.plan import ServiceStep

_FAILED_STATES = frozenset({TaskState.FAILED, TaskState.REJECTED})
_WORKING_STATES = frozenset({TaskState.RUNNING, TaskState.SHUTDOWN})


class RollbackGuard:
    def __init__(self, deployment: Deployment, existing: Sequence[Service], stack: str, number: int) -> None:
        self._context, self._has_consent = deployment.context, deployment.options.restores_volumes
        self._stack, self._number = stack, number
        self._existing = {each.name: each for each in existing}
        self._remedy = f"run `swarmctl stack rollback {RESTORE_FLAG} --to {number} {stack}`"
        self._skipped_changes: list[str] = []

    async def keep(self, spec: ServiceSpec) -> ServiceSpec:
        """Return a restored spec with the data that its service uses today, and warn about the difference."""
        if (service := self._existing.get(spec.annotations.name)) is None:
            return spec
        current, is_fixed = await fetch_current_data(self._context, service, spec)
        target = spec if self._has_consent else keep_current_data(spec, current, is_fixed)
        if target != spec:
            change = describe_data_change(current, spec)
            self._skipped_changes.append(f"{service.name} would {change} and lack the data that it has written since")
        if warning := describe_rollback_data(current, spec, target, self._remedy):
            self._context.output.print_to_stderr(f"warning: {warning}")
        return target if self._has_consent else await self._keep_database_image(service, target)

    async def _keep_database_image(self, service: Service, spec: ServiceSpec) -> ServiceSpec:
        """Return a restored spec with a database's last working image. An earlier one may damage converted files."""
        if locate_database(service.spec) is None or not may_have_converted_data(spec, service.spec):
            return spec
        image = service.spec.task.container.image
        if await self._is_image_unproven(service):
            image = await self._find_later_working_image(service.name)
        if not image:
            return spec
        self._skipped_changes.append(f"{service.name} would run an earlier image on data that may have been converted")
        self._context.output.print_to_stderr(
            f"warning: {service.name} keeps its last working image, which may have converted its data; to restore the "
            f"earlier one, {self._remedy}"
        )
        return replace_container(spec, image=image)

    async def _is_image_unproven(self, service: Service) -> bool:
        """Return whether no task shows that a service's current image works.

        If it only fails, as when it rejects the files of an earlier major version, the rollback is the fix. If its first
        task still waits to start, keeping it could cause the conversion.
        """
        found = await self._context.client.tasks.list_with_specs(Filters(service_ids=(service.id,)))
        image = service.spec.task.container.image
        versions = {each.version for each in found.specs if each.task.container.image == image}
        states = {each.status.state for each in found.tasks if each.spec_version in versions}
        if states & _FAILED_STATES and not states & _WORKING_STATES:
            return True
        earlier = {each.status.state for each in found.tasks if each.spec_version not in versions}
        is_first_start_due = bool(states and earlier) or TaskState.RUNNING in earlier
        return is_first_start_due and all(each < TaskState.STARTING for each in states)

    async def _find_later_working_image(self, name: str) -> str:
        """Return a service's image in the last release that succeeded, unless the restored release has that image too."""
        releases = [each for each in await self._context.client.releases.list(self._stack) if name in each.images]
        restored = next((each.images[name] for each in releases if each.number == self._number), "")
        later = (each for each in reversed(releases) if each.number > self._number)
        image = next((each.images[name] for each in later if each.state is ReleaseState.SUCCEEDED), "")
        return "" if image == restored else image

    def check(self, steps: Sequence[ServiceStep]) -> None:
        """Raise FailedPrecondition if the steps return to earlier data under another name, or restore nothing else."""
        if self._skipped_changes and all(each.spec is None or each.verb is PlanAction.LEAVE for each in steps):
            raise self._build_error(self._skipped_changes[0])
        running = [each.old for each in steps if each.old is not None and is_long_running(each.old)]
        in_use = {*map_written_data(each) for each in running}
        leaving = [each for each in steps if each.old in running and not (each.spec and is_long_running(each.spec))]
        for step in steps:
            if step.spec is None or not is_long_running(step.spec) or step.old in running:
                continue
            for other in filter(None, (each.old for each in leaving)):
                self._check_replacement(step.spec, other, is_unused=not map_written_data(step.spec).keys() <= in_use)

    def _check_replacement(self, spec: ServiceSpec, other: ServiceSpec, *, is_unused: bool) -> None:
        """Check a service that returns against one that may have replaced it. Replacements aren't recorded."""
        name, note = spec.annotations.name, self._context.output.print_to_stderr
        if list_taken_data((other, None), (None, spec)) and may_have_converted_data(spec, other):
            note(f"warning: {name} returns to an earlier image, but its data is not restored")
        if not is_unused or not _is_alike(spec, other) or keep_current_data(spec, other) == spec:
            return
        change = f"if {other.annotations.name} has replaced {name}, this would {describe_data_change(other, spec)}"
        if not self._has_consent:
            raise self._build_error(f"{change}, which lacks the data written since")
        note(f"warning: {change}; the data that it wrote there is not deleted")

    def _build_error(self, reason: str) -> FailedPrecondition:
        error = FailedPrecondition(f"cannot roll back without consent: {reason}")
        error.add_note(f"to confirm that, {self._remedy}")
        error.add_note("to keep today's data, deploy the earlier images with the current volumes")
        return error


def _is_alike(spec: ServiceSpec, other: ServiceSpec) -> bool:
    files, others = locate_database(spec), locate_database(other)
    if files is not None and others is not None:
        return files.engine == others.engine
    targets = {each.target for each in map_written_data(spec).values()}
    return is_same_program(spec, other) or any(each.target in targets for each in map_written_data(other).values())
