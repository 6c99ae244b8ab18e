"""Describes what a starting node is waiting for."""

from __future__ import annotations

from swarmbus.kit.model.states import Role
from swarmbus.supervisor.core.plan import list_processes_for_role

AN_UNLOCK_KEY = "its unlock key: run `supervisor unlock`"
ITS_ADDRESS = "its address {}: this host does not have it yet"
ADMISSION = "a manager to admit it"
A_LEADER = "a leader: a quorum of managers must be running and able to reach each other"
A_MANAGER = "a manager: none of the known managers has responded yet"


def describe_startup_wait(
    *, is_locked: bool, is_joining: bool, was_ready: bool, role: Role | None, serving: frozenset[str]
) -> str:
    """Describe what a node is waiting for, or return an empty string if it isn't waiting.

    ``role`` is None until the node has a certificate, and ``serving`` names the processes that are ready.
    """
    if is_locked:
        return AN_UNLOCK_KEY
    if is_joining and role is None:
        return ADMISSION
    # Don't list the agent as starting, because it becomes ready only after a leader has registered it.
    starting = sorted({*list_processes_for_role(role or Role.MANAGER)} - serving - {"agent"})
    if starting:
        return f"its processes to start: {', '.join(starting)}"
    if was_ready:
        return ""
    return A_MANAGER if role is Role.WORKER else A_LEADER
