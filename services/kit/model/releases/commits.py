"""Determines the Git commit whose code a release runs. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.releases.records import Release, ReleasePlan, ReleaseState
from swarmbus.kit.model.security.control_chars import replace_control_chars
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job

MESSAGE_LENGTH_MAX: Final = 200
_COMMIT: Final = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")


def with_commit(release: Release, plan: ReleasePlan, history: Sequence[Release]) -> Release:
    """Return a new release with its plan's commit or, if it builds nothing, that of the release whose code it runs."""
    source: Release | ReleasePlan | None = plan
    if plan.restores:
        source = next((each for each in history if each.number == plan.restores), None)
    elif not plan.commit and (plan.is_partial or plan.is_rollback):
        source = find_code_release(plan.specs.values(), history)
    if source is None or not _COMMIT.fullmatch(source.commit):
        return release
    message = replace_control_chars(source.commit_message[:MESSAGE_LENGTH_MAX]).strip()
    return replace(release, commit=source.commit, commit_message=message, is_dirty=source.is_dirty)


def find_code_release(specs: Iterable[ServiceSpec], history: Sequence[Release]) -> Release | None:
    """Return the newest release with the images of these processes. A one-time job can retain a failed version."""
    processes = (each for each in specs if is_app_process(each) and not is_unscheduled_job(each))
    images = {each.annotations.name: each.task.container.image for each in processes}
    applied = (each for each in reversed(history) if each.state is not ReleaseState.ROLLED_BACK)
    return next((each for each in applied if images.items() <= each.images.items()), None)


def format_commit(commit: str, message: str, *, is_dirty: bool) -> str:
    return f"{commit} {message}".strip() + (" (with uncommitted changes)" if is_dirty else "")
