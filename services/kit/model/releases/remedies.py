"""Chooses the commands for an application or for a stack, so that each user reads the words that they type.

The commands work in any directory.
"""

from __future__ import annotations

from collections.abc import Iterable

from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.status.remedy import Remedy, swarmctl


def suggest_rollback(stack: str, *, is_app: bool, to: int | None = None) -> Remedy:
    """Return the command that restores the previous release, or release ``to``."""
    target = () if to is None else ("--to", str(to))
    if is_app:
        return swarmctl("deploy", *(target or ("--rollback",)), "--name", stack)
    return swarmctl("stack rollback", *target, stack)


def suggest_history(stack: str, *, is_app: bool, number: int | None = None) -> Remedy:
    """Return the command that lists the releases, or shows one."""
    if is_app:
        return swarmctl("history --app", stack, *(("--release", str(number)) if number else ()))
    return swarmctl("stack history", stack, *((str(number),) if number else ()))


def suggest_other_check(plan: ReleasePlan) -> str:
    key = ", or set `x-verify` for the service" if plan.has_stack_file else ""
    return f"if this result is expected, use --check-path PATH or --check-path none{key}"


def suggest_removal(stack: str, *, is_app: bool) -> str:
    if is_app:
        return f"delete {stack} and its data with {swarmctl('app rm', stack)}"
    return f"remove {stack} with {swarmctl('stack rm', stack)}"


def suggest_scaling(stack: str, services: Iterable[str], size: str, *, is_app: bool, backticks: bool = True) -> Remedy:
    start, prefix = (("app", "scale", "-a", stack), f"{stack}_") if is_app else (("service", "scale"), "")
    return swarmctl(*start, *(f"{each.removeprefix(prefix)}={size}" for each in services), backticks=backticks)
