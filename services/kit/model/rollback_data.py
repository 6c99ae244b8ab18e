"""Keeps a rollback from changing which data a service sees. Every kind of rollback uses these rules.

An earlier spec can name an earlier volume, as before a dump and reload. A database that returns to that volume starts
normally and accepts writes, without the rows that were written since. So a rollback restores the code, and keeps the
current data, unless the user passes ``RESTORE_FLAG``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service, SpecVersion, Task
from swarmbus.kit.model.security.host_access import task_host_access
from swarmbus.kit.model.specs import Mount, ServiceSpec
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.workloads.writers import DataSource, Template, identify_data, locate_database, map_written_data

RESTORE_FLAG: Final = "--restore-volumes"
STARTUP_S: Final = 3.0
"""A task without a health check that fails sooner than this has failed to start, and hasn't moved to its data."""


class CurrentMounts(NamedTuple):
    spec: ServiceSpec
    """The spec that mounts the data that a service uses now."""
    is_fixed: bool = False
    """Whether the data can't be combined with earlier code: replicas use different data, or it is restricted."""


def find_current_data(
    service: Service, tasks: Iterable[Task], get_template: Callable[[int], SpecVersion | None]
) -> CurrentMounts:
    """Return the service's spec, or its previous spec if its tasks show that an update hasn't moved it to the new data."""
    status, previous = service.update_status, service.previous_spec
    if previous is None or status is None or status.state not in {UpdateState.UPDATING, UpdateState.PAUSED}:
        return CurrentMounts(service.spec)
    new, moved, staying, has_evidence = _identify_view(service.spec), set(), set(), False
    for task in tasks:
        if (template := get_template(task.spec_version)) is None:
            continue
        is_new, is_running = _identify_view(template) == new, task.status.state is TaskState.RUNNING
        has_evidence = has_evidence or not is_new or task.status.state in {TaskState.FAILED, TaskState.REJECTED}
        if is_new and (is_running or _has_started(task, template)):
            moved.add(task.slot or task.node_id)
        elif not is_new and is_running and task.desired_state is TaskState.RUNNING:
            staying.add(task.slot or task.node_id)
    if staying and moved - staying and status.canary is None:
        return CurrentMounts(service.spec, is_fixed=True)
    return CurrentMounts(previous if staying or (has_evidence and not moved) else service.spec)


def _has_started(task: Task, template: SpecVersion) -> bool:
    check = template.task.container.health_check
    is_unproven = task.status.state is TaskState.FAILED and (check is None or check.test[:1] == ("NONE",))
    return task.status.ran_s > (STARTUP_S if is_unproven else 0)


def list_gained_mounts(restored: ServiceSpec, current: ServiceSpec) -> list[Mount]:
    """Return the mounts that earlier code would have for the first time if it kept the current data."""
    before = map_written_data(restored)
    return [mount for data, mount in map_written_data(current).items() if data not in before]


def _identify_view(template: Template) -> object:
    files = locate_database(template)
    return map_written_data(template).keys(), files and files.directory


def keep_current_data(restored: ServiceSpec, current: ServiceSpec, is_fixed: bool = False) -> ServiceSpec:
    """Return the spec that a rollback restores, with the data of the current spec.

    If the earlier code can't run on that data safely, the result has the current code too.
    """
    written = map_written_data(current)
    before = {mount.target: identify_data(restored, mount) for mount in restored.task.container.mounts}
    by_data = {identify_data(current, mount): mount for mount in written.values()}
    replaced = {mount.target: mount for data, mount in by_data.items() if before.get(mount.target, data) != data}
    added = [mount for data, mount in by_data.items() if mount.target not in before and data not in before.values()]
    old, new = locate_database(restored), locate_database(current)
    is_moved = old is not None and new is not None and old.data == new.data and old.directory != new.directory
    if not (replaced or added or is_moved):
        return restored
    task, container = restored.task, restored.task.container
    # An operator may have written the earlier code, which must not gain a directory of the host.
    would_gain_access = bool(task_host_access(current.task)) and not task_host_access(task)
    is_elsewhere = any(
        data not in written and mount.target not in replaced for data, mount in map_written_data(restored).items()
    )
    if (
        is_moved
        or (is_fixed and not would_gain_access)
        or task.driver != current.task.driver
        or (added and is_elsewhere)  # The earlier code reads another path, where it would find the earlier data.
        or (new is not None and container.image != current.task.container.image)  # The files can have a newer format.
        or (would_gain_access and (replaced or new is not None))
    ):
        return replace(restored, task=replace(current.task, networks=task.networks))
    if would_gain_access:
        return restored
    mounts = (*(replaced.get(mount.target, mount) for mount in container.mounts), *added)
    placement = current.task.placement if replaced else task.placement  # The current data can be on another node.
    return replace(restored, task=replace(task, container=replace(container, mounts=mounts), placement=placement))


def describe_data_change(current: ServiceSpec, restored: ServiceSpec) -> str:
    """Describe what an exact rollback would do to a service's data, such as "switch from volume b to volume a"."""
    now, then = _list_data(current), _list_data(restored)
    lost, gained = ([each for each in one if each not in other] for one, other in ((now, then), (then, now)))
    if lost and gained:
        return f"switch from {', '.join(lost)} to {', '.join(gained)}"
    return f"stop using {', '.join(lost)}" if lost else f"use {', '.join(now)} differently"


def _list_data(spec: ServiceSpec) -> list[str]:
    files = locate_database(spec)

    def describe(data: DataSource) -> str:
        return f"{data}{files.directory}" if files is not None and files.data == data and files.directory else str(data)

    return [describe(each) for each in map_written_data(spec)]


def describe_rollback_data(current: ServiceSpec, wanted: ServiceSpec, restored: ServiceSpec, remedy: str) -> str:
    """Return the warning for a rollback to ``wanted`` that results in ``restored``, or an empty string.

    ``remedy`` is the way to get the earlier data too.
    """
    name, change = wanted.annotations.name, describe_data_change(current, wanted)
    now, then = locate_database(current), locate_database(restored)
    if map_written_data(current).keys() - map_written_data(restored).keys() or (
        now and then and not now.overlaps(then)
    ):
        return f"{name} will {change}; the data that it wrote there is not deleted"
    if keep_current_data(wanted, current) == wanted:
        return ""
    has_current_code = restored.task.container == current.task.container != wanted.task.container
    has_other_code = replace(wanted.task.container, mounts=()) != replace(current.task.container, mounts=())
    retained = "version and data" if has_current_code and has_other_code else "data"
    return f"{name} keeps its current {retained}, because a full rollback would {change}; to do that, {remedy}"
