"""Selects the rollbacks and the options that the dashboard offers, with dry runs of the rollback itself."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from swarmbus.client.client import Client
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.releases.partial_releases import list_setting_targets
from swarmbus.kit.model.releases.records import Release, ReleaseState, find_last_applied_release
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.deploying.outcome import has_worked
from swarmbus.releases.workflows.planning.plan import ServiceStep
from swarmbus.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions

_OPTIONS: Final = frozenset({"prune", "drop_settings", "restore_volumes"})


async def _predict(client: Client, stack: str, to: str, consents: Collection[str] = _OPTIONS) -> Sequence[ServiceStep]:
    """Return the steps of a rollback, or none if it would be rejected or would change nothing."""
    options = DeployOptions(
        prune="prune" in consents,
        drops_settings="drop_settings" in consents,
        restores_volumes="restore_volumes" in consents,
    )
    deployment = Deployment(Context(client, CallbackReporter(None)), options, DeploymentObserver())
    try:
        plan = await roll_back_stack(deployment, stack, to, is_dry_run=True)
    except FailedPrecondition, InvalidArgument, NotFound, PermissionDenied:
        return ()
    return () if plan.has_no_changes else plan.steps


async def list_rollback_targets(client: Client, history: Sequence[Release]) -> list[int]:
    """Return the releases that didn't fail, that the user may restore, and that would change a service."""
    settings = list_setting_targets(history)
    candidates = (each for each in history if each.number in settings or has_worked(each))
    failed = {each.number for each in history if each.state is ReleaseState.FAILED}
    return [x.number for x in candidates if x.number not in failed and await _predict(client, x.stack, str(x.number))]


async def find_undoable_failure(client: Client, history: Sequence[Release]) -> int:
    """Return the failed release whose changes remain, if a rollback without ``--to`` undoes any of them. Otherwise 0."""
    last = find_last_applied_release(history)
    if last is None or last.state is not ReleaseState.FAILED:
        return 0
    return last.number if await _predict(client, last.stack, "") else 0


async def list_rollback_options(client: Client, stack: str, to: str) -> list[str]:
    """Return the options without which a rollback would do less, or be rejected."""
    complete = await _predict(client, stack, to)
    return [option for option in sorted(_OPTIONS) if await _predict(client, stack, to, _OPTIONS - {option}) != complete]
