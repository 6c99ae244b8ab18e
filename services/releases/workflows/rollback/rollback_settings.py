"""Undoes changes to an application's variables, domains, and scale, and keeps its code.

Invariants:

- The new specs are built from the current ones, so secrets, attachments, and confinement stay as they are.
- Maintenance mode stays, because users turn it on to roll back, and off after a deployment.
- An operator can put any spec into a plan. Its sizes are restored, except for a login service, which not every operator
  can scale. An operator's change is never undone for an admin-only process.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.kit.model.apps.app import App, AppChange, AttachmentRequest, Domain, Maintenance, Variable
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.partial_releases import list_changes_since, list_undoable
from swarmbus.kit.model.releases.records import Release, ReleasePlan, ReleaseState
from swarmbus.kit.model.security.admin_only import AdminOnly
from swarmbus.kit.model.storage.app_directories import PERSISTENT_PATHS, get_entry_path
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.kit.model.workloads.persistent_paths import list_volume_paths
from swarmbus.kit.model.workloads.scaling import get_active_autoscale
from swarmbus.kit.model.workloads.service_size import is_same_size, with_size_of
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.app_processes import list_lasting_processes, render_change
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.process_changes import (
    plan_process_changes,
    release_process_changes,
)
from swarmbus.releases.workflows.planning.plan import DeploymentPlan


class _EarlierSettings:
    """The record and the processes' sizes before some partial releases, which are undone newest first."""

    def __init__(self, variables: App, processes: Sequence[Service], admin_only: AdminOnly) -> None:
        self._is_protected = any(admin_only.describe(each.spec) for each in processes)
        self._logins = {each.name for each in processes if ("service", each.name.lower()) in admin_only.trusted}
        self._current = self._variables = variables
        self._processes = processes
        self.specs = {each.name: each.spec for each in processes}

    def undo(self, plan: ReleasePlan, *, is_trusted: bool) -> None:
        undo = plan.undo or AppChange()
        if not plan.is_partial or any(isinstance(entry, AttachmentRequest) for entry in undo.entries):
            return
        if is_trusted or not self._is_protected:
            self._variables = self._variables.apply(undo)
        for step in (each for each in plan.steps if is_trusted or each.name not in self._logins):
            if step.name in self.specs and step.old and step.spec and not is_same_size(step.old, step.spec):
                current, autoscale = self.specs[step.name], step.old.autoscale
                if autoscale and not is_trusted:  # A target can name a service of another stack.
                    autoscale = replace(autoscale, targets=current.autoscale.targets if current.autoscale else ())
                spec = with_size_of(current, replace(step.old, autoscale=autoscale))
                self.specs[step.name] = spec if get_active_autoscale(spec) else replace(spec, autoscale=autoscale)

    def build_change(self) -> AppChange:
        """Return the change that restores the record. Paths whose data is already on a volume stay persistent."""
        kept = {Maintenance().key}
        used = {*list_volume_paths(each.spec) for each in self._processes}
        declared = self._variables.environment.get(PERSISTENT_PATHS, "").split(",")
        if used - {get_entry_path(entry.strip()) for entry in declared}:
            kept.add(Variable(name=PERSISTENT_PATHS).key)
        differences = self._variables.list_differences(self._current)
        return self._variables.select(entry for entry in differences if entry.key not in kept)

    def describe(self) -> str:
        """Name the differences without their values. Return an empty string if there are none."""
        entries = (entry.describe() for entry in sorted(self.build_change().entries, key=lambda entry: entry.key))
        scaled = (f"the scale of {x.name}" for x in self._processes if not is_same_size(x.spec, self.specs[x.name]))
        return ", ".join((*entries, *scaled))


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
    is_admin, stored = await context.is_admin(), await fetch_app(context.client, app)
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
    change = earlier.build_change().made_by(is_admin=is_admin)
    specs = await render_change(context, list(earlier.specs.values()), stored, change)
    approved = [entry.host for entry in change.put if isinstance(entry, Domain) and entry.is_approved]
    plan = await plan_process_changes(context, app, processes, specs, chosen_domains=approved)
    action = f"rolling back to release {to}" if to else f"undoing release {undone[-1]}"
    context.output.print_to_stderr(f"{app}: {action}, which reverts {earlier.describe()}; the code is unchanged")
    if not is_dry_run:
        release = ReleasePlan(
            stack=app,
            source=f"rollback to {to}" if to else f"rollback of {undone[-1]}",
            is_rollback=True,
            undoes=tuple(undone),
            change=change if change.entries else None,
        )
        await release_process_changes(deployment, plan, release)
    return plan


async def restore_build_inputs(context: Context, history: Sequence[Release], number: int) -> AppChange | None:
    """Return the change that undoes the build inputs for which an application was rebuilt after a release, if any."""
    app = history[0].stack
    current = earlier = await fetch_app(context.client, app)
    images = [*release.images.values() for release in history if release.number == number]
    for release in reversed(history):
        if release.number <= number or release.is_partial or release.state is not ReleaseState.SUCCEEDED:
            continue
        plan = (await context.client.releases.get(app, release.number)).plan
        if plan is not None and plan.change is not None:
            changed_since = {entry.key for entry in earlier.list_differences(earlier.apply(plan.change))}
            undone = (entry for entry in plan.change.entries if entry.key not in changed_since)
            earlier = earlier.apply(plan.previous_app.select(undone))
            images += release.images.values()
    differences = earlier.list_differences(current)
    digests = {split_image(image)[2] for image in images} - {""}
    builds = await context.client.releases.list_builds(app, digests) if differences else ()
    inputs = [build.variables for build in builds if build.variables]
    differences = [
        entry
        for entry in differences
        if isinstance(entry, Variable)
        and any(entry.name in built.digests or entry.name.startswith(built.prefixes) for built in inputs)
    ]
    return earlier.select(differences).made_by(is_admin=await context.is_admin()) if differences else None


def _has_unrecorded_image(process: Service, history: Sequence[Release]) -> bool:
    """Return whether a user has replaced a process's image since its releases, which a rollback undoes first."""
    images = {each.images[process.name] for each in history if process.name in each.images}
    return bool(images) and process.spec.task.container.image not in images
