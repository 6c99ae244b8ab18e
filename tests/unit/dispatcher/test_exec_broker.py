"""Tests for the exec broker: opening exec sessions, access control, and closing."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.brokers.exec import (
    CAUSE_LENGTH_MAX,
    EXEC_SESSIONS_MAX,
    ExecBroker,
    User,
    describe_exec_action,
    is_audited_action,
)
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted
from swarmbus.kit.messages.exec import (
    CHUNK_BYTES_MAX,
    Act,
    Attach,
    ExecInput,
    ExecOutput,
    ExecSource,
    ForwardPort,
    Measure,
    OpenExec,
    ReadFiles,
    RunCommand,
    WriteFiles,
)
from swarmbus.kit.model.ids import ExecId, NodeId, TaskId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from tests.support.simulated.convergence import MemorySwarm

EXEC_ID = ExecId("x")
ALICE: User = ("n1", "", "uid:1", b"")
BOB: User = ("n1", "", "uid:2", b"")
RUN = RunCommand(argv=("sh",), input=True)


def running_task() -> tuple[MemorySwarm, Task]:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=1)
    swarm.settle()
    (task,) = swarm.state.tasks.values()
    return swarm, task


def started_session(act: Act = RUN) -> tuple[ExecBroker, Task]:
    swarm, task = running_task()
    broker = ExecBroker()
    assert task.node_id is not None
    found = broker.check(swarm.state, {task.node_id}, OpenExec(task_id=task.id, act=act))
    request = broker.start(EXEC_ID, found, act, ALICE)
    assert (request.conversation_id, request.task_id, request.act, request.closed) == (EXEC_ID, task.id, act, False)
    return broker, task


def exec_input(sequence: int, data: bytes = b"a") -> ExecInput:
    return ExecInput(conversation_id=EXEC_ID, sequence=sequence, data=data)


def test_exec_requires_running_task_on_connected_node() -> None:
    swarm, task = running_task()
    assert task.status.state is TaskState.RUNNING
    with pytest.raises(NotFound):
        ExecBroker().check(swarm.state, {NodeId("n1")}, OpenExec(task_id=TaskId("none"), act=RUN))
    with pytest.raises(FailedPrecondition, match="not connected"):
        ExecBroker().check(swarm.state, set(), OpenExec(task_id=task.id, act=RUN))


def test_exec_pipes_only_commands_on_same_node() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=2)
    swarm.settle()
    own, other = (OpenExec(task_id=task_id, act=RUN) for task_id in swarm.state.tasks)
    ExecBroker().check(swarm.state, set(swarm.state.nodes), replace(own, source=ExecSource.of(own)))
    for source in (other, replace(own, act=Attach(input=True))):
        with pytest.raises(InvalidArgument, match="source"):
            ExecBroker().check(swarm.state, set(swarm.state.nodes), replace(own, source=ExecSource.of(source)))


@pytest.mark.parametrize("act", [RunCommand(argv=()), ReadFiles(path=""), WriteFiles(path="")])
def test_exec_rejects_empty_command_or_path(act: Act) -> None:
    swarm, task = running_task()
    with pytest.raises(InvalidArgument):
        ExecBroker().check(swarm.state, set(swarm.state.nodes), OpenExec(task_id=task.id, act=act))


def test_exec_session_count_is_limited() -> None:
    swarm, task = running_task()
    broker = ExecBroker()
    for number in range(EXEC_SESSIONS_MAX):
        broker.start(ExecId(str(number)), task, RUN, ALICE)
    with pytest.raises(ResourceExhausted):
        broker.check(swarm.state, set(swarm.state.nodes), OpenExec(task_id=task.id, act=RUN))


def test_exec_input_is_accepted_once_in_order_and_only_from_user_who_opened_session() -> None:
    broker, _ = started_session()
    assert broker.is_new_input(ALICE, exec_input(1))
    broker.apply_input(exec_input(1))
    assert not broker.is_new_input(ALICE, exec_input(1)), "repeated input must be ignored"
    assert broker.is_new_input(ALICE, exec_input(2))
    with pytest.raises(InvalidArgument, match="must be at most 2"):
        broker.is_new_input(ALICE, exec_input(3))
    with pytest.raises(InvalidArgument, match="longer"):
        broker.is_new_input(ALICE, exec_input(2, b"a" * (CHUNK_BYTES_MAX + 1)))
    with pytest.raises(NotFound):
        broker.is_new_input(BOB, exec_input(2))


def test_other_node_cannot_read_or_write_exec_session() -> None:
    broker, task = started_session()
    assert task.node_id is not None
    broker.serve(task.node_id, EXEC_ID)
    other_node = NodeId("stranger")
    with pytest.raises(NotFound):
        broker.serve(other_node, EXEC_ID)
    with pytest.raises(NotFound):
        broker.apply_output(other_node, ExecOutput(conversation_id=EXEC_ID))


def test_finished_session_rejects_data_and_sends_no_close_request() -> None:
    broker, task = started_session()
    assert task.node_id is not None
    broker.apply_output(task.node_id, ExecOutput(conversation_id=EXEC_ID, done=True, exit_code=0))
    with pytest.raises(NotFound):
        broker.apply_output(task.node_id, ExecOutput(conversation_id=EXEC_ID))
    with pytest.raises(NotFound):
        broker.is_new_input(ALICE, exec_input(1))
    assert broker.end(EXEC_ID) is None
    assert len(broker) == 0


def test_user_disconnect_sends_close_request_to_node() -> None:
    broker, task = started_session()
    closing = broker.end(EXEC_ID)
    assert closing is not None
    node, request = closing
    assert (node, request.conversation_id, request.closed) == (task.node_id, EXEC_ID, True)
    assert broker.end(EXEC_ID) is None


def test_node_disconnect_closes_its_sessions_once() -> None:
    broker, task = started_session()
    assert task.node_id is not None
    assert broker.close_node_sessions(NodeId("stranger")) == []
    assert broker.close_node_sessions(task.node_id) == [EXEC_ID]
    assert broker.close_node_sessions(task.node_id) == []
    assert broker.end(EXEC_ID) is None


def test_exec_event_omits_environment_and_is_truncated() -> None:
    act = RunCommand(argv=("sh", "-c", "echo hi"), env=("TOKEN=secret",), user="root", terminal=True)
    assert describe_exec_action(act) == "exec: runs sh -c 'echo hi' as root in a terminal"
    assert len(describe_exec_action(RunCommand(argv=("x" * 1000,)))) == CAUSE_LENGTH_MAX
    acts: tuple[Act, ...] = (Attach(input=True), ReadFiles(path="/a"), WriteFiles(path="/a"), ForwardPort(port="web"))
    assert [describe_exec_action(act) for act in acts] == [
        "exec: attaches with input",
        "exec: copies files from /a",
        "exec: copies files to /a",
        "exec: connects to port web",
    ]
    assert all(map(is_audited_action, acts))
    assert not is_audited_action(Measure())
