"""Defines a node's child processes, their startup dependencies, and their shutdown order.

All children are spawned together, so that their imports run concurrently. Each child then waits until the supervisor
sends it the node's ``Facts``, such as its ID and its managers. The supervisor sends them once the child's dependencies
are ready.
"""

from __future__ import annotations

from swarmbus.kit.features import FEATURES
from swarmbus.kit.model.states import Role

AGENT_HALF = ("gateway", "agent")
"""The processes that run on every node."""
MANAGER_HALF = ("raft", "ca", "dispatcher")
"""The processes that run only while the node is a manager."""
CHILDREN = (*MANAGER_HALF, *AGENT_HALF)
_OPTIONAL = ("web", "overlay")
"""``web`` runs if the node's settings enable it, and ``overlay`` once a task needs it."""
FEATURE_PROCESSES = ("runner", *{"alerts"}.intersection(FEATURES))
"""The processes that run on a manager while its dispatcher needs them. They never receive the node's key."""

DEPENDENCIES: dict[str, frozenset[str]] = {
    "raft": frozenset(),
    "ca": frozenset({"raft"}),
    "dispatcher": frozenset(),
    "gateway": frozenset(),
    # The agent starts immediately, because its slowest step is checking its drivers, which it does before it contacts
    # the managers.
    "agent": frozenset(),
    "web": frozenset({"gateway"}),
    "overlay": frozenset({"gateway"}),
    **dict.fromkeys(FEATURE_PROCESSES, frozenset({"gateway", "dispatcher"})),
}
MANAGER_STOP_STAGES = (("dispatcher",), ("ca",), ("raft",))


def list_on_demand_processes() -> tuple[str, ...]:
    """Return the processes that run on demand. The node is ready without them, and keeps running if they fail."""
    return (*_OPTIONAL, *FEATURE_PROCESSES)


def list_stop_stages() -> tuple[tuple[str, ...], ...]:
    """Return the order in which processes stop. Each process stops before the processes that it is a client of."""
    return (("agent", "web", *FEATURE_PROCESSES), ("overlay",), ("gateway", "dispatcher"), ("ca",), ("raft",))


def get_process_package(name: str) -> str:
    """Return the package that has a child's ``__main__.py`` and ``config.py``."""
    return f"swarmbus.features.{name}" if name in FEATURES else f"swarmbus.{name}"


def list_processes_for_role(role: Role | None) -> tuple[str, ...]:
    """Return the children of a node with this role. ``role`` is None while it is unknown."""
    return CHILDREN if role is Role.MANAGER else AGENT_HALF


def list_optional_processes(*, listen_http: tuple[str, ...]) -> tuple[str, ...]:
    return ("web",) if listen_http else ()


def can_start_process(child: str, *, has_identity: bool, bootstrapping: bool, ready: frozenset[str]) -> bool:
    """Return whether a child can be sent the node's ``Facts``, which lets it start working.

    Until the node has an identity, only the ca process of a node that bootstraps a cluster can start.
    """
    if not has_identity:
        return bootstrapping and child == "ca"
    return ready >= DEPENDENCIES[child]
