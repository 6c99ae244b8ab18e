"""Tests for the content and timing of a node's assignment messages."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.agent.core.task_bundle import NodeFacts
from swarmbus.agent.core.worker import AssignmentTracker, ChangeDesiredState, MissingDependency, RemoveAssignedTask
from swarmbus.dispatcher.core.sessions.assignments import TASKS_MAX, AssignmentsBuilder
from swarmbus.kit.bus.api import Limits
from swarmbus.kit.messages.session import Assignments
from swarmbus.kit.model.ids import ConfigId, NetworkId, NodeId, SecretId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import Config, Secret, Service, SpecVersion, Task, TaskStatus
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    FileTarget,
    Mount,
    NetworkAttachmentConfig,
    Platform,
    Replicated,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.transaction import Op, Transaction, build_remove_op, build_update_op, create
from swarmbus.kit.wire.codec import encode
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace
FRAME_BYTES = Limits().frame_bytes_max
N = NodeId("n")
S = ServiceId("s")


class Scene:
    """A store with an assignments builder that receives its changes."""

    def __init__(self) -> None:
        self.state = StoreState()
        self._sequence = 0
        self.builder: AssignmentsBuilder | None = None
        secrets = [
            Secret(id=SecretId(each), spec=SecretSpec(annotations=Annotations(name=each))) for each in ("s1", "s2")
        ]
        config = Config(id=ConfigId("c1"), spec=ConfigSpec(annotations=Annotations(name="c1")))
        self.write(*(create(each) for each in secrets), create(config))
        self.write(create(self.template(1, "s1")), create(self.template(2, "s1", "s2")))

    def template(self, version: int, *secrets: str) -> SpecVersion:
        target = FileTarget(name="f")
        used = tuple(SecretReference(secret_id=SecretId(s), secret_name=s, target=target) for s in secrets)
        configs = (ConfigReference(config_id=ConfigId("c1"), config_name="c1", target=target),)
        task = TaskSpec(driver="fake", container=ContainerSpec(secrets=used, configs=configs))
        annotations = Annotations(name="web")
        return SpecVersion(
            id=build_spec_version_id(S, version), service_id=S, version=version, annotations=annotations, task=task
        )

    def write(self, *ops: Op) -> bool:
        """Apply the operations, notify the builder, and return whether the node must be notified."""
        self._sequence += 1
        before = {(op.table, op.id): self.state.get(op.table, op.id) for op in ops}
        result, changes = self.state.apply(Transaction(client="t", sequence=self._sequence, at=1.0, ops=ops))
        assert result.conflict is None, result
        must_notify = False
        for change in changes:
            new = self.state.get(change.table, change.id)
            event = ObjectChangeEvent(
                action=change.action, table=change.table, old=before[change.table, change.id], new=new
            )
            must_notify = (self.builder is not None and self.builder.on_task_change(event)) or must_notify
        return must_notify

    def add(self, name: str, state: TaskState = TaskState.ASSIGNED, *, version: int = 1, node: NodeId = N) -> Task:
        task = Task(id=TaskId(name), service_id=S, spec_version=version, node_id=node, status=TaskStatus(state=state))
        self.write(create(task))
        return self.state.tasks[task.id]

    def change(self, name: str, **fields: object) -> bool:
        return self.write(build_update_op(_replace(self.state.tasks[TaskId(name)], **fields)))

    def take(self) -> Assignments:
        assert self.builder is not None
        message = self.builder.next_message(self.state)
        assert message is not None
        return message

    def open(self) -> Assignments:
        self.builder = AssignmentsBuilder(N, self.state)
        return self.take()


def names(message: Assignments) -> list[str]:
    return [each.task.id for each in message.tasks]


def test_first_message_is_full_assignment_set() -> None:
    scene = Scene()
    scene.add("a")
    scene.add("running", TaskState.RUNNING)
    scene.add("pending", TaskState.PENDING)
    scene.add("elsewhere", node=NodeId("other"))
    message = scene.open()
    assert message.full
    assert names(message) == ["a", "running"]
    assert [spec.version for spec in message.specs] == [1]
    assert [secret.id for secret in message.secrets] == ["s1"]
    assert [config.id for config in message.configs] == ["c1"]


def test_node_without_tasks_gets_empty_full_set() -> None:
    message = Scene().open()
    assert (message.full, message.tasks, message.applies_to, message.results_in) == (True, (), 0, 1)


def test_secrets_are_sent_only_for_active_tasks() -> None:
    scene = Scene()
    scene.add("ended", TaskState.FAILED, version=2)
    scene.add("stopping", TaskState.RUNNING, version=2)
    scene.change("stopping", desired_state=TaskState.SHUTDOWN)
    message = scene.open()
    assert names(message) == ["ended", "stopping"]
    assert (message.secrets, message.configs) == ((), ())


def test_new_task_is_sent_with_only_secrets_and_configs_that_node_lacks() -> None:
    scene = Scene()
    scene.add("a")
    scene.open()
    scene.add("b", version=2)
    message = scene.take()
    assert (message.full, names(message), [s.id for s in message.secrets]) == (False, ["b"], ["s2"])
    assert [spec.version for spec in message.specs] == [2]
    assert message.configs == ()


def test_desired_state_change_is_sent_but_status_change_is_not() -> None:
    scene = Scene()
    scene.add("a")
    scene.open()
    assert not scene.change("a", status=TaskStatus(state=TaskState.RUNNING))
    assert scene.change("a", desired_state=TaskState.SHUTDOWN)
    (assigned,) = scene.take().tasks
    assert assigned.task.desired_state is TaskState.SHUTDOWN


def test_secrets_are_removed_with_last_task_that_uses_them() -> None:
    scene = Scene()
    scene.add("a", TaskState.RUNNING)
    scene.add("b", TaskState.RUNNING, version=2)
    scene.open()
    assert scene.change("b", status=TaskStatus(state=TaskState.FAILED))
    message = scene.take()
    assert (message.removed_secrets, message.removed_configs) == (("s2",), ())
    scene.write(build_remove_op(scene.state.tasks[TaskId("a")]))
    message = scene.take()
    assert (message.removed_tasks, message.removed_secrets, message.removed_configs) == (("a",), ("s1",), ("c1",))


def test_changes_between_messages_are_coalesced() -> None:
    scene = Scene()
    scene.open()
    scene.add("a")
    scene.change("a", desired_state=TaskState.SHUTDOWN)
    task = scene.add("b")
    scene.write(build_remove_op(task))
    (assigned,) = scene.take().tasks
    assert (assigned.task.id, assigned.task.desired_state) == ("a", TaskState.SHUTDOWN)
    assert scene.builder is not None
    assert scene.builder.next_message(scene.state) is None


def test_secret_update_or_removal_sends_no_assignment_message() -> None:
    scene = Scene()
    scene.add("a")
    scene.open()
    secret = scene.state.secrets[SecretId("s1")]
    assert not scene.write(
        build_update_op(_replace(secret, spec=_replace(secret.spec, annotations=Annotations(name="x"))))
    )
    assert not scene.write(build_remove_op(scene.state.secrets[SecretId("s1")]))


def test_missing_secret_is_omitted() -> None:
    scene = Scene()
    scene.write(build_remove_op(scene.state.secrets[SecretId("s1")]))
    scene.add("a")
    message = scene.open()
    assert (names(message), message.secrets) == (["a"], ())


def test_messages_are_sequential_and_limited_in_size() -> None:
    scene = Scene()
    count = TASKS_MAX + 10
    for number in range(count):
        scene.add(f"t{number:05}")
    first = scene.open()
    second = scene.take()
    assert (len(first.tasks), len(second.tasks)) == (TASKS_MAX, count - TASKS_MAX)
    assert (first.applies_to, first.results_in, second.applies_to, second.results_in) == (0, 1, 1, 2)
    assert (first.full, second.full) == (True, False)


def test_reconnecting_agent_keeps_tasks_when_full_assignment_set_spans_several_messages() -> None:
    scene = Scene()
    count = 2 * TASKS_MAX + 10
    for number in range(count):
        scene.add(f"t{number}", TaskState.RUNNING)
    spec = scene.state.spec(S, 1)
    assert spec is not None
    held = list(scene.state.tasks.values())
    scene.change("t5", desired_state=TaskState.SHUTDOWN)
    gone = msgspec.structs.replace(held[0], id=TaskId("gone"))
    agent = AssignmentTracker((task, spec) for task in (gone, *held))
    parts = [scene.open(), scene.take(), scene.take()]
    assert [part.more_follows for part in parts] == [True, True, False]
    complete = []
    actions = []
    for part in parts:
        actions += agent.apply(part)
        complete.append(agent.complete)
    assert actions == [ChangeDesiredState(scene.state.tasks[TaskId("t5")]), RemoveAssignedTask(TaskId("gone"))]
    assert complete == [False, False, True], "only the last message may mark the set as complete"


def test_large_configs_are_sent_in_separate_messages_before_their_task() -> None:
    scene = Scene()
    configs = [
        Config(
            id=ConfigId(f"long{n}"), spec=ConfigSpec(annotations=Annotations(name=f"long{n}"), data=b"x" * 1_000_000)
        )
        for n in range(9)
    ]
    for config in configs:
        scene.write(create(config))
    target = FileTarget(name="f")
    used = tuple(ConfigReference(config_id=each.id, config_name=each.name, target=target) for each in configs)
    template = _replace(scene.template(3), task=TaskSpec(driver="fake", container=ContainerSpec(configs=used)))
    scene.write(create(template))
    scene.add("t1", TaskState.RUNNING)
    agent = AssignmentTracker()

    def deliver(message: Assignments | None) -> list[Assignments]:
        messages = []
        while message is not None:
            assert len(encode(message)) < FRAME_BYTES / 2
            agent.apply(message)
            messages.append(message)
            message = scene.builder.next_message(scene.state) if scene.builder is not None else None
        return messages

    scene.add("t2", version=3)
    parts = deliver(scene.open())
    assert [part.more_follows for part in parts] == [*(True for _ in configs), False]
    node = NodeFacts(id=N, hostname="n", platform=Platform())
    payloads = agent.build_task_bundle(scene.state.tasks[TaskId("t2")], template, node).payloads
    assert len(payloads) == len(configs)
    scene.change("t2", desired_state=TaskState.REMOVE)
    deliver(scene.take())
    scene.add("t3", version=3)
    parts = deliver(scene.take())
    assert not any(part.full or part.more_follows for part in parts)
    assert agent.build_task_bundle(scene.state.tasks[TaskId("t3")], template, node).payloads == payloads


def test_large_templates_are_split_across_messages() -> None:
    scene = Scene()
    for number in range(10, 30):
        container = ContainerSpec(env=tuple(f"A{n}={'x' * 1000}" for n in range(500)))
        scene.write(create(_replace(scene.template(number), task=TaskSpec(driver="fake", container=container))))
        scene.add(f"t{number}", version=number)
    named: set[str] = set()
    message: Assignments | None = scene.open()
    while message is not None:
        assert len(encode(message)) < FRAME_BYTES / 2
        named |= set(names(message))
        assert message.more_follows is (len(named) < 20)
        message = scene.builder.next_message(scene.state) if scene.builder is not None else None
    assert len(named) == 20


def test_network_is_sent_with_first_task_and_removed_with_last() -> None:
    swarm = MemorySwarm(1)
    swarm.create_network("back")
    builder = AssignmentsBuilder(NodeId("n1"), swarm.state)
    worker = AssignmentTracker()
    worker.apply(builder.next_message(swarm.state))  # type: ignore[arg-type]

    def on_events(events: list[ObjectChangeEvent]) -> None:
        for event in events:
            builder.on_task_change(event)

    swarm.on_events.append(on_events)
    attachment = NetworkAttachmentConfig(target=NetworkId("back"), aliases=("db",))
    swarm.create_service(a_service_spec(task=TaskSpec(driver="fake", networks=(attachment,)), replicas=2))
    swarm.settle(agents=False)
    message = builder.next_message(swarm.state)
    assert message is not None
    assert [network.id for network in message.networks] == ["id-back"]
    worker.apply(message)
    task = swarm.tasks()[0]
    spec = swarm.state.spec(task.service_id, task.spec_version)
    assert spec is not None
    bundle = worker.build_task_bundle(task, spec, NodeFacts(id=NodeId("n1"), hostname="n1", platform=Platform()))
    (attached,) = bundle.attachments
    assert attached.addresses == task.networks[0].addresses
    assert attached.aliases == ("web", "tasks.web", "db", "web.1", "db.1")
    swarm.remove_service("web")
    swarm.settle(agents=False)
    message = builder.next_message(swarm.state)
    assert message is not None
    assert message.removed_networks == ("id-back",)
    worker.apply(message)
    with pytest.raises(MissingDependency, match="network id-back"):
        worker.build_task_bundle(task, spec, NodeFacts(id=NodeId("n1"), hostname="n1", platform=Platform()))


def test_stopping_task_uses_current_stop_grace_period() -> None:
    scene = Scene()
    container = ContainerSpec(stop_grace_period_s=15.0)
    spec = a_service_spec(task=TaskSpec(driver="fake", container=container))
    scene.write(create(Service(id=S, spec=spec, spec_version=2)))
    scene.add("t")
    (running,) = scene.open().tasks
    assert running.stop_grace_period_s == 0.0
    scene.change("t", desired_state=TaskState.SHUTDOWN)
    (stopping,) = scene.take().tasks
    assert stopping.stop_grace_period_s == 15.0


@pytest.mark.parametrize("replicas", [1, 2])
def test_assignment_lists_pinned_volumes_before_pin_is_stored(replicas: int) -> None:
    scene = Scene()
    sources: dict[str, dict[str, str]] = {"data": {}, "own-{{.Task.Slot}}": {}, "cache": {"swarmbus.keep": "no"}}
    mounts = tuple(Mount(type=MountType.VOLUME, source=name, target="/x", labels=sources[name]) for name in sources)
    template = _replace(scene.template(3), task=TaskSpec(container=ContainerSpec(mounts=mounts)))
    spec = ServiceSpec(annotations=template.annotations, task=template.task, mode=Replicated(replicas=replicas))
    scene.write(create(Service(id=S, spec=spec)), create(template))
    scene.add("a", version=3)
    scene.change("a", slot=2)
    assert scene.open().tasks[0].pinned_volumes == ("data", "own-2")
