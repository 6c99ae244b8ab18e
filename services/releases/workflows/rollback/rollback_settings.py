"""Undoes changes to an application's variables, domains, and scale, and keeps its code.

Invariants:

- The new specs are built from the current ones, so secrets, attachments, and confinement stay as they are.
- Maintenance mode stays, because users turn it on to roll back, and off after a deployment.
- An operator can put anything into a plan. Its values are restored as unapproved, and never for an admin-only process.
  Its sizes are restored, except for a login service, which not every operator can scale.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.kit.model.attachment_keys import is_variable_key, parse_request_key
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.partial_releases import list_changes_since, list_undoable
from swarmbus.kit.model.releases.records import Release, ReleasePlan, ReleaseState
from swarmbus.kit.model.security.admin_only import AdminOnly
from swarmbus.kit.model.storage.app_directories import PERSISTENT_PATHS, get_entry_path
from swarmbus.kit.model.workloads.app_variables import VariableChanges
from swarmbus.kit.model.workloads.persistent_paths import list_volume_paths
from swarmbus.kit.model.workloads.scaling import get_active_autoscale
from swarmbus.kit.model.workloads.service_size import is_same_size, with_size_of
from swarmbus.kit.model.workloads.setting_entries import MAINTENANCE_KEY, describe_routing_entry, parse_settings
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.app_processes import apply_record_changes, list_lasting_processes
from swarmbus.operations.variables_record import AppVariables, apply_changes, fetch_variables, invert_changes
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.process_changes import (
    plan_process_changes,
    release_process_changes,
)
from swarmbus.releases.workflows.planning.plan import DeploymentPlan


class _EarlierSettings:
    """The record and the processes' sizes before some partial releases, which are undone newest first."""

    def __init__(self, variables: AppVariables, processes: Sequence[Service], admin_only: AdminOnly) -> None:
        self._is_protected = any(admin_only.describe(each.spec) for each in processes)
        self._logins = {each.name for each in processes if ("service", each.name.lower()) in admin_only.trusted}
        self._current = self._variables = variables
        self._processes = processes
        self.specs = {each.name: each.spec for each in processes}

    def undo(self, plan: ReleasePlan, *, is_trusted: bool) -> None:
        previous = plan.previous_variables
        if previous is None or any(map(parse_request_key, previous.values)):
            return
        unapproved = previous.unapproved if is_trusted else tuple(previous.values)
        if is_trusted or not self._is_protected:
            self._variables = apply_changes(self._variables, replace(previous, unapproved=unapproved))
        for step in (each for each in plan.steps if is_trusted or each.name not in self._logins):
            if step.name in self.specs and step.old and step.spec and not is_same_size(step.old, step.spec):
                current, autoscale = self.specs[step.name], step.old.autoscale
                if autoscale and not is_trusted:  # A target can name a service of another stack.
                    autoscale = replace(autoscale, targets=current.autoscale.targets if current.autoscale else ())
                spec = with_size_of(current, replace(step.old, autoscale=autoscale))
                self.specs[step.name] = spec if get_active_autoscale(spec) else replace(spec, autoscale=autoscale)

    def list_entries(self) -> list[str]:
        """Return the keys of the record to restore. Paths whose data is already on a volume stay persistent."""
        keys = {key for key, _ in self._variables.values.items() ^ self._current.values.items()}
        used = {path for each in self._processes for path in list_volume_paths(each.spec)}
        if used - {get_entry_path(x.strip()) for x in self._variables.values.get(PERSISTENT_PATHS, "").split(",")}:
            keys.discard(PERSISTENT_PATHS)
        return sorted(keys - {MAINTENANCE_KEY})

    def build_changes(self, *, is_admin: bool) -> VariableChanges:
        return invert_changes(self._variables, self.list_entries(), is_admin=is_admin)

    def describe(self) -> str:
        """Name the differences without their values. Return an empty string if there are none."""
        entries = (key if is_variable_key(key) else describe_routing_entry(key) for key in self.list_entries())
        scaled = (f"the scale of {x.name}" for x in self._processes if not is_same_size(x.spec, self.specs[x.name]))
        return ", ".join(filter(None, (*entries, *scaled)))


async def roll_back_settings(
    deployment: Deployment, history: Sequence[Release], to: str, *, is_dry_run: bool
) -> DeploymentPlan | None:
    """Undo the last change, or all since the release ``to``. Return None if the rollback must restore code instead."""
    number = next((each.number for each in history if str(each.number) == to), 0)
    if not (candidates := list_changes_since(history, number) if to else list_undoable(history)):
        return None
    context, app = deployment.context, history[0].stack
    processes = await list_lasting_processes(context, app)
    if not processes or any(_has_unrecorded_image(each, history) for each in processes):
        return None
    is_admin, stored = await context.is_admin(), await fetch_variables(context.client, app)
    admin_only = await fetch_admin_only(context, [each.spec for each in processes])
    earlier, undone = _EarlierSettings(stored, processes, admin_only), []
    for each in candidates:
        reply = await context.client.releases.get(app, each.number)
        undone.append(each.number)
        if reply.plan is not None:
            earlier.undo(reply.plan, is_trusted=not reply.untrusted_author)
        if not to and (earlier.describe() or (each is history[-1] and each.state is not ReleaseState.SUCCEEDED)):
            break
    if not earlier.describe():
        if not to and (last := candidates[0]) is history[-1]:
            note = f"warning: release {last.number} ({last.source}) is skipped, so this rollback applies to the code"
            context.output.print_to_stderr(note)
        return None
    changes = earlier.build_changes(is_admin=is_admin)
    specs = await apply_record_changes(context, list(earlier.specs.values()), stored, changes)
    approved = parse_settings(
        {key: "" for key, value in changes.values.items() if value is not None and key not in changes.unapproved}
    )
    plan = await plan_process_changes(context, app, processes, specs, chosen_domains=approved.domains)
    action = f"rolling back to release {to}" if to else f"undoing release {undone[-1]}"
    context.output.print_to_stderr(f"{app}: {action}, which reverts {earlier.describe()}; the code is unchanged")
    if not is_dry_run:
        release = ReleasePlan(
            stack=app,
            source=f"rollback to {to}" if to else f"rollback of {undone[-1]}",
            is_rollback=True,
            undoes=tuple(undone),
            variables=changes if changes.values else None,
            previous_variables=invert_changes(stored, changes.values, is_admin=is_admin),
        )
        await release_process_changes(deployment, plan, release)
    return plan


def _has_unrecorded_image(process: Service, history: Sequence[Release]) -> bool:
    """Return whether a user has replaced a process's image since its releases, which a rollback undoes first."""
    images = {each.images[process.name] for each in history if process.name in each.images}
    return bool(images) and process.spec.task.container.image not in images
