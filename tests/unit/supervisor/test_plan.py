"""Tests which children run, and when each can start."""

from __future__ import annotations

from swarmbus.kit.model.states import Role
from swarmbus.supervisor.core.plan import (
    CHILDREN,
    DEPENDENCIES,
    can_start_process,
    list_on_demand_processes,
    list_optional_processes,
    list_processes_for_role,
    list_stop_stages,
)


def can_start(child: str, *ready: str, has_identity: bool = True, bootstrapping: bool = False) -> bool:
    return can_start_process(child, has_identity=has_identity, bootstrapping=bootstrapping, ready=frozenset(ready))


def test_worker_runs_gateway_and_agent_while_manager_runs_all_child_processes() -> None:
    assert list_processes_for_role(Role.WORKER) == list_processes_for_role(None) == ("gateway", "agent")
    assert set(list_processes_for_role(Role.MANAGER)) == set(CHILDREN)


def test_web_process_runs_only_with_listen_http() -> None:
    assert list_optional_processes(listen_http=()) == ()
    assert list_optional_processes(listen_http=("unix:///run/docker.sock",)) == ("web",)


def test_during_bootstrap_only_ca_process_can_start_before_node_has_identity() -> None:
    assert [child for child in CHILDREN if can_start(child, has_identity=False, bootstrapping=True)] == ["ca"]
    assert not any(can_start(child, has_identity=False) for child in CHILDREN)


def test_children_start_when_dependencies_are_ready() -> None:
    assert can_start("raft")
    assert can_start("gateway")
    assert can_start("dispatcher")
    assert can_start("agent")
    assert not can_start("ca")
    assert can_start("ca", "raft")
    assert not can_start("web", "raft")
    assert can_start("web", "gateway")


def test_child_dependencies_have_no_cycle() -> None:
    ready: set[str] = set()
    for _ in CHILDREN:
        ready |= {child for child in CHILDREN if can_start(child, *ready)}
    assert ready == set(CHILDREN)


def test_children_stop_before_their_dependencies() -> None:
    stage_of = {child: number for number, stage in enumerate(list_stop_stages()) for child in stage}
    assert set(stage_of) == {*CHILDREN, *list_on_demand_processes()}
    for child, stage in stage_of.items():
        assert all(stage < stage_of[needed] for needed in DEPENDENCIES[child])
