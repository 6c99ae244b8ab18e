"""Plans the steps in which one service takes over another's volume, as in a rename.

The previous writer stops first. If it would keep running, the deployment is rejected.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.client.client import Client
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage.local_volumes import NO_PIN_OPTION
from swarmbus.kit.model.workloads.writers import (
    find_database_conflict,
    is_long_running,
    is_same_program,
    list_taken_data,
    map_written_data,
)
from swarmbus.releases.workflows.planning.plan import ServiceStep
from swarmbus.spec.stack.file import StackFile


async def check_unlisted_writers(
    client: Client, file: StackFile, steps: Sequence[ServiceStep], unlisted: Sequence[ServiceSpec]
) -> None:
    """Raise FailedPrecondition if a service that the file lacks would keep writing next to its replacement.

    A stack can be deployed from several files, one at a time, so a service that isn't in this file may be in another.
    That counts only for data that several services already share.
    """
    running = list(filter(is_long_running, unlisted))
    for old in running:
        name = old.annotations.name
        for step in steps:
            taken = list_taken_data((old, None), (step.old, step.spec))
            if step.spec is None or not taken or not is_long_running(step.spec):
                continue
            staying = (each.old for each in steps if each.old is not None and each.spec and is_long_running(each.spec))
            is_shared = any(taken[0] in map_written_data(each) for each in staying)
            is_database = find_database_conflict(old, step.spec) is not None
            is_only_writer = sum(taken[0] in map_written_data(each) for each in running) == 1
            if is_database or (
                not is_shared
                and (is_only_writer or is_same_program(old, step.spec) or await _was_in_file(client, file, name))
            ):
                error = FailedPrecondition(
                    f"{name} is not in the file, and would keep writing to {taken[0]} next to {step.name}"
                )
                error.add_note(
                    f"if {step.name} replaces it, deploy with --prune, which stops {name} first and keeps the data"
                )
                if not is_database:
                    error.add_note(f"if both must run, keep {name} in the file, or add its file with another -c")
                raise error


async def _was_in_file(client: Client, file: StackFile, service: str) -> bool:
    """Return whether a release deployed a service from files with the same names."""
    source = ", ".join(name for name, _ in file.sources)
    releases = await client.releases.list(file.name)
    return any(parse_release_files(each.source) == source and service in each.images for each in releases)


async def fetch_volume_notices(client: Client, steps: Sequence[ServiceStep]) -> list[str]:
    """Return the leader's notices about the data of the services that the steps change, in a stack file's terms."""
    changed = (step.spec for step in steps if step.spec is not None and step.verb is not PlanAction.LEAVE)
    removed = tuple(step.name for step in steps if step.spec is None and step.old and map_written_data(step.old))
    found = await client.volumes.notices(*changed, removed=removed)
    return [each.replace(NO_PIN_OPTION, "x-pin: false") for each in found]


def parse_release_files(source: str) -> str:
    return source.partition(" at ")[0]
