"""Tests for the messages that users get when managers are unavailable."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.local_nodes import find_starting_or_locked_nodes
from swarmbus.cli.framework.runner import unavailable_socket_hint
from swarmbus.client.quorum import missing_managers
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerStatus, Node, NodeDescription
from swarmbus.kit.model.states import Reachability


def nodes(*reachable: bool) -> list[Node]:
    """Return managers with the given reachability, and a worker."""
    managers = [
        Node(
            id=NodeId(f"m{number}"),
            description=NodeDescription(hostname=f"m{number}"),
            manager_status=ManagerStatus(
                reachability=Reachability.REACHABLE if is_reachable else Reachability.UNREACHABLE
            ),
        )
        for number, is_reachable in enumerate(reachable, 1)
    ]
    return [*managers, Node(id=NodeId("w"), description=NodeDescription(hostname="w"))]


@pytest.mark.parametrize(
    ("reachable", "expected"),
    [
        ((True, False, False), "1 of 3 managers are reachable, but changes require a quorum: start m2, m3;"),
        ((True, False), "1 of 2 managers are reachable, but changes require a quorum: start m2;"),
        ((True, True, False), ""),
        ((True,), ""),
        ((), "this manager's store is not responding: run `supervisor doctor`"),
    ],
)
def test_unreachable_managers_are_listed_when_quorum_is_lost(reachable: tuple[bool, ...], expected: str) -> None:
    message = missing_managers(nodes(*reachable))
    assert message.startswith(expected)
    assert bool(message) is bool(expected)


def test_manager_with_stale_state_is_listed_when_quorum_needs_it() -> None:
    one, two, off, worker = nodes(True, True, False)
    assert two.manager_status is not None
    older = replace(two, manager_status=replace(two.manager_status, is_older=True))
    message = missing_managers((one, older, off, worker))
    assert message.startswith("m2 has stale state")
    assert "without it 1 of 3 managers are reachable, but changes require a quorum: start m3;" in message
    assert not missing_managers((one, older, replace(off, manager_status=one.manager_status), worker))


def test_hint_distinguishes_node_that_is_starting_from_node_that_is_not_running(tmp_path: Path) -> None:
    control = str(tmp_path / "control.sock")
    assert unavailable_socket_hint(control, waiting=()).startswith("to set up a server, run `swarmctl init")
    (tmp_path / "run").mkdir()
    with socket.socket(socket.AF_UNIX) as supervisor:
        supervisor.bind(str(tmp_path / "run" / "supervisor.sock"))
        supervisor.listen()
        assert f"`supervisor status --state-dir {tmp_path}`" in unavailable_socket_hint(control, waiting=())
        assert str(tmp_path) in find_starting_or_locked_nodes(), (
            "the node must also be found through the default socket"
        )
        assert f"--state-dir {tmp_path}`" in unavailable_socket_hint("/run/swarmbus/control.sock", [str(tmp_path)])
        with socket.socket(socket.AF_UNIX) as gateway:
            gateway.bind(control)
            gateway.listen()
            assert str(tmp_path) not in find_starting_or_locked_nodes()
    assert unavailable_socket_hint(control, waiting=()).startswith("to set up a server, run `swarmctl init"), (
        "a stale socket must be treated as an absent node"
    )


def test_error_exit_codes_never_collide_with_stack_plan_exit_codes() -> None:
    """Scripts interpret exit codes 0 and 8 of ``stack plan --exit-code`` as the plan's result."""

    def kinds(kind: type[SwarmError]) -> set[type[SwarmError]]:
        return {kind}.union(*map(kinds, kind.__subclasses__()))

    # subclasses in other modules use the code of their base class
    every = {kind for kind in kinds(SwarmError) if kind.__module__ == SwarmError.__module__}
    assert len(every) > 10
    for kind in every:
        assert exit_code_for_error(kind("no")) not in {CommandExitCode.OK, CommandExitCode.CHANGES}, kind
