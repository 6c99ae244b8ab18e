"""Tests that a node reports what it is waiting for before it is ready."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.states import Role
from swarmbus.supervisor.core import startup_status
from swarmbus.supervisor.core.plan import AGENT_HALF, CHILDREN
from swarmbus.supervisor.core.startup_status import describe_startup_wait

ALL, BUT_AGENT = frozenset(CHILDREN), frozenset(CHILDREN) - {"agent"}


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({"is_locked": True}, startup_status.AN_UNLOCK_KEY),
        ({"is_joining": True, "serving": frozenset()}, startup_status.ADMISSION),
        ({"serving": frozenset({"gateway"})}, "its processes to start: ca, dispatcher, raft"),
        ({"role": Role.MANAGER, "serving": BUT_AGENT}, startup_status.A_LEADER),
        ({"role": Role.MANAGER}, startup_status.A_LEADER),
        ({"role": Role.WORKER, "serving": frozenset({"gateway"}), "is_joining": True}, startup_status.A_MANAGER),
        ({"role": Role.WORKER, "serving": frozenset(AGENT_HALF), "was_ready": True}, ""),
        ({"role": Role.MANAGER, "serving": ALL - {"raft"}, "was_ready": True}, "its processes to start: raft"),
    ],
)
def test_startup_status_reports_what_node_is_waiting_for(state: dict[str, object], expected: str) -> None:
    defaults = {"is_locked": False, "is_joining": False, "was_ready": False, "role": None, "serving": ALL}
    assert describe_startup_wait(**{**defaults, **state}) == expected
