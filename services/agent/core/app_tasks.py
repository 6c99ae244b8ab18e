"""Decides when a task may start in an application's directory that has data, and which tasks must make way for it.

Invariant: the directory has one version, and no service or release job of another version runs in it. Scheduled jobs
and one-off tasks wait for their version, but keep running when it changes, so that they never hold up a release.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.storage.app_directories import AppRole

HANDOVER_S: Final = 10.0
"""How long a completed job's version keeps the directory. Its release needs a moment to update the services."""


class DirectoryUser(Struct, frozen=True, kw_only=True):
    """One of the node's tasks with the directory, including finished ones."""

    id: TaskId
    service_id: ServiceId
    slot: int
    role: AppRole
    version: str
    """Empty for a task from before the upgrade, which has a private directory."""
    created_at: float
    has_ports: bool = False
    is_wanted: bool = False
    """Whether the task hasn't finished, and isn't being stopped."""
    is_running: bool = False
    is_waiting: bool = False
    """Whether the task would start, but for the other tasks."""
    is_outside: bool = False
    """Whether the task runs in another copy of the files."""
    completed_at: float = 0.0


def choose_version(users: Sequence[DirectoryUser], now: float) -> str:
    """Return the version of a job, or else that of the service which changed its version last. It can be empty."""

    def get_rank(user: DirectoryUser) -> tuple[bool, float]:
        if user.role is AppRole.JOB:
            return user.is_wanted, user.created_at
        own = [each for each in users if each.service_id == user.service_id and each.created_at <= user.created_at]
        changed_at = max(
            (each.created_at for each in own if each.version != user.version and not each.is_wanted), default=0
        )
        return False, min(x.created_at for x in own if x.version == user.version and x.created_at >= changed_at)

    claims = [
        each
        for each in users
        if each.version and each.role is not AppRole.TRANSIENT
        if each.is_wanted or (each.role is AppRole.JOB and now < each.completed_at + HANDOVER_S)
    ]
    return max(claims, key=get_rank).version if claims else ""


def list_blockers(new: DirectoryUser, users: Sequence[DirectoryUser]) -> list[DirectoryUser]:
    """Return the tasks that must exit first. A slot has one writer, even if the leader doesn't know the data yet."""
    return [
        each
        for each in users
        if each.is_running and each.role is not AppRole.TRANSIENT and each.id != new.id
        if each.is_outside or each.version != new.version or (each.service_id, each.slot) == (new.service_id, new.slot)
    ]


def describe_wait(new: DirectoryUser, users: Sequence[DirectoryUser], now: float) -> str:
    """Return the reason that a task waits, or an empty string if it can start."""
    if choose_version(users, now) not in {"", new.version}:
        return "blocked because the application's other processes have another version, and they share their files"
    if list_blockers(new, users):
        return "waiting for the application's other processes to stop, because they share its files"
    return ""


def list_misplaced_tasks(users: Sequence[DirectoryUser], now: float) -> list[TaskId]:
    """Return the services' tasks to replace. Servers come last, so that their clients don't wait for slow workers."""
    version = choose_version(users, now)
    found = [each for each in users if each.is_running and each.is_outside and each.version in {"", version}]
    for waiting in users:
        if waiting.is_waiting and version in {"", waiting.version}:
            found += list_blockers(waiting, users)
    first = [each for each in found if not each.has_ports] or found
    return sorted({each.id for each in first if each.role is AppRole.SERVICE and each.is_wanted})
