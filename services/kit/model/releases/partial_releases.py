"""Selects the changes to variables, settings, and scale that a rollback undoes before it restores earlier code."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.kit.model.releases.records import Release, ReleaseState, find_current_release


def list_undoable(history: Sequence[Release]) -> list[Release]:
    """Return the partial releases that repeated rollbacks undo, newest first.

    The list ends at the deployment of the current code, or at a failure that no rollback has reacted to.
    """
    found, undone, origin = list[Release](), set[int](), 0
    tried = [x for x in history if not ((x.restores or x.undoes) and x.state is ReleaseState.ROLLED_BACK)]
    for each in reversed(tried):
        if each.number <= origin:
            break
        if not each.is_partial:
            if not origin and each.state is not ReleaseState.SUCCEEDED:
                return [] if each.state.is_active else found
            origin = origin or each.origin or each.restores or each.number
        elif each.state is ReleaseState.ROLLED_BACK:
            if each is tried[-1]:
                break
        elif each.number not in undone:
            undone.update(each.undoes)
            found += [] if each.undoes else [each]
    return found


def list_changes_since(history: Sequence[Release], number: int) -> list[Release]:
    """Return the partial releases after a release, newest first, or none if the code has changed or one has expired."""
    since, current = [each for each in history if each.number >= number], find_current_release(history)
    if current is None or current.number > number or current.state.is_active:
        return []
    if not since or len(since) != since[-1].number - number + 1 or since[0].state is ReleaseState.ROLLED_BACK:
        return []
    return [each for each in since[:0:-1] if each.state is not ReleaseState.ROLLED_BACK]


def list_setting_targets(history: Sequence[Release]) -> set[int]:
    """Return the numbers of the releases that have the current code, and earlier settings."""
    changes = list_undoable(history)
    earlier = (*changes[1:], find_current_release(history)) if changes else ()
    return {x.number for x in earlier if x and x.number < changes[0].number and list_changes_since(history, x.number)}
