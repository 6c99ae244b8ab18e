"""Keeps a deployment from silently reverting a port's protection, or removing a persistent path or a target's base.

Invariant: without an explicit option, a stack file can't revert a known manual change.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.networking.port_coverage import list_written_ports
from swarmbus.kit.model.port_protections import format_protections, list_changed_protections
from swarmbus.kit.model.scaling_specs import ScaleTarget
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.scaling_syntax import format_target_value
from swarmbus.kit.model.workloads.persistent_paths import list_volume_paths
from swarmbus.kit.model.workloads.scaling import get_percentage_base
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.planning.drift import fetch_deployed_spec
from swarmbus.releases.workflows.planning.plan import ServiceStep
from swarmbus.releases.workflows.planning.recovered_settings import list_lost_settings


async def check_dropped_settings(context: Context, steps: Sequence[ServiceStep], *, is_allowed: bool) -> list[str]:
    """Return a warning for each such setting that changes. Raises FailedPrecondition if that needs ``is_allowed``."""
    warnings = []

    async def confirm(change: str, *, needs_option: bool, cause: str = "", remedy: str = "") -> None:
        # A viewer can only plan, and can't see which spec was deployed.
        if needs_option and not is_allowed and await context.get_role() is not UserRole.VIEWER:
            raise FailedPrecondition(
                f"the deployment {change}{cause}",
                hint=f"{remedy or 'put this value in the stack file'}, or confirm the change with --drop-settings",
            )
        warnings.append(f"the deployment {change}")

    if lost := await list_lost_settings(context, steps):
        await confirm("; it ".join(lost), needs_option=True, remedy="change that in the stack file, add suitable nodes")
    for step in steps:
        if step.old and step.spec:
            if paths := sorted({*list_volume_paths(step.old)} - {*list_volume_paths(step.spec)}):
                change = f"keeps {step.name} from seeing its data in {', '.join(paths)}, which stays on its volume"
                remedy = "run `swarmctl deploy` in the application's directory, which applies PERSISTENT_PATHS"
                await confirm(change, needs_option=True, remedy=remedy)
            for target in find_orphaned_targets(step.old, step.spec):
                change = f"removes the {target.metric} reservation or limit of {step.name}"
                await confirm(
                    f"{change}, to which its target of {format_target_value(target)} refers", needs_option=True
                )
        changes = list_changed_protections(step.old, step.spec) if step.old and step.spec else []
        deployed = await fetch_deployed_spec(context, step) if any(each.new_value for each in changes) else None
        in_file = {*format_protections(port).items() for port in (list_written_ports(deployed) if deployed else ())}
        for each in changes:  # The leader rejects a removal.
            is_manual = (each.option, each.new_value) in in_file and (each.option, each.value) not in in_file
            cause = ", which may have been set outside the stack file" if is_manual else ""
            setting = f"{each.describe()} of {step.name}"
            change = f"changes {setting} to {each.new_value}" if each.new_value else f"removes {setting}"
            await confirm(change, needs_option=is_manual, cause=cause)
    return warnings


def find_orphaned_targets(old: ServiceSpec, new: ServiceSpec) -> Iterator[ScaleTarget]:
    """Yield each percentage target that a new spec keeps without the reservation or limit that it refers to."""
    if old.autoscale is not None and new.autoscale is not None:
        for target in (each for each in new.autoscale.targets if each.is_percent and each in old.autoscale.targets):
            if get_percentage_base(old, target.metric) and not get_percentage_base(new, target.metric):
                yield target
