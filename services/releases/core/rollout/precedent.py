"""Derives the standard for a new release from a stack's earlier ones."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseRecord, ReleaseState, is_same_deployment
from swarmbus.kit.model.releases.steps import is_unverified_change


class Precedent(Struct, frozen=True):
    accepted: frozenset[str] = frozenset()
    """The services whose planned version is the one that their last successful release had.

    A service that a plan leaves unchanged may have the version of a failed release. Its problems are not existing ones,
    or a CI job that is simply run again would succeed.
    """
    replaced: frozenset[str] = frozenset()
    """The services that no longer ran the version of their last successful release when the plan was computed."""
    responded: tuple[tuple[str, int, int], ...] = ()
    """How the ports responded in the last version that worked, in the form of ``ReleaseStatus.responded``."""
    always_failed: frozenset[str] = frozenset()
    """The services of an application that failed in an earlier release, and that no other release got to work."""
    unverified: dict[str, int] = {}
    """The services that a rollback would return to the version of a release that didn't succeed, with its number."""


def find_precedent(plan: ReleasePlan, earlier: Sequence[ReleaseRecord]) -> Precedent:
    """Return the precedent of a plan. ``earlier`` has the stack's earlier releases, oldest first."""
    steps, accepted, replaced = {step.name: step for step in plan.steps}, set[str](), set[str]()
    for record in (each for each in reversed(earlier) if each.release.state is ReleaseState.SUCCEEDED):
        if not steps:
            break
        old = record.unpack_plan()
        for name, spec in ((x.name, x.spec) for x in old.steps if x.spec and not is_unverified_change(old, x)):
            if (step := steps.pop(name, None)) is None:
                continue
            if step.spec is not None and is_same_deployment(spec, step.spec):
                accepted.add(name)
            if step.old is not None and not is_same_deployment(spec, step.old):
                replaced.add(name)
    responded = next((each.status.responded for each in reversed(earlier) if each.status.responded), ())
    always_failed, unverified = _find_always_failed(plan, earlier), _find_unverified(plan, earlier)
    return Precedent(frozenset(accepted), frozenset(replaced), responded, always_failed, unverified)


def _find_unverified(plan: ReleasePlan, earlier: Sequence[ReleaseRecord]) -> dict[str, int]:
    if plan.is_partial:
        return {}
    targets = {step.name: step.old for step in plan.steps if step.old} | plan.rollback_targets
    verified, unverified = set[str](), dict[str, int]()
    for record in earlier:
        old = record.unpack_plan()
        for step in (each for each in old.steps if each.name in targets and not is_unverified_change(old, each)):
            if step.spec is not None and is_same_deployment(step.spec, targets[step.name]):
                if record.release.state is ReleaseState.SUCCEEDED:
                    verified.add(step.name)
                elif step.verb is not PlanAction.LEAVE:
                    unverified.setdefault(step.name, record.release.number)
    return {name: number for name, number in unverified.items() if name not in verified}


def _find_always_failed(plan: ReleasePlan, earlier: Sequence[ReleaseRecord]) -> frozenset[str]:
    failed, others = set[str](), set[str]()
    for record in earlier if plan.is_app else ():
        broken = {each.service for each in record.status.errors if each.has_output}
        failed |= broken
        # A failed release may have stopped before it reached a service. Any other one may have left it working.
        reached = record.unpack_plan().steps[: record.status.applied] if broken else None
        others |= (record.release.images.keys() if reached is None else {step.name for step in reached}) - broken
    return frozenset(failed - others)
