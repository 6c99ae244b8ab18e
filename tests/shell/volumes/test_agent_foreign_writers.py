"""Tests that a task waits for a process on its pinned volume, and for a migrated stack's Docker Swarm containers."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.agent.core.volume_locks import ContainerMount, EngineMounts, ForeignContainer, WritableLocation
from swarmbus.agent.drivers.docker.foreign_containers import list_foreign_mounts
from swarmbus.agent.drivers.docker.state import ContainerState, ContainerSummary, MountPoint
from swarmbus.agent.shell.foreign_writers import ForeignWriterDetector
from swarmbus.kit.messages.session import SessionMessage
from swarmbus.kit.model.ids import SessionId
from swarmbus.kit.model.objects import Node, TaskStatus
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Mount, NodeSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.status.status_text import format_reason
from tests.support.fakes.scripted_dispatcher import NODE, make_spec, make_task, one_agent, one_world, task_id
from tests.support.running import run_async
from tests.support.waiting import eventually

SPEC = make_spec(container=ContainerSpec(mounts=(Mount(type=MountType.VOLUME, source="data", target="/data"),)))


@pytest.mark.parametrize(("mode", "pinned", "waits"), [("a", "data", True), ("r", "data", False), ("a", "logs", False)])
def test_task_waits_for_host_process_when_it_writes_to_pinned_volume(
    tmp_path: Path, mode: str, pinned: str, *, waits: bool
) -> None:
    path = tmp_path / "worker" / "volumes" / "data" / "wal" / "1"
    path.parent.mkdir(parents=True)
    path.touch()

    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            dispatcher = world.dispatcher
            dispatcher.pinned_volumes = (pinned,)
            dispatcher.assign(make_task(), specs=(SPEC,))

            def is_waiting() -> bool:
                return any(f"process {other.pid} " in each.error for each in dispatcher.history.get(task_id(1), ()))

            for _ in range(2 if waits else 0):  # The second agent resumes the task before it has the assignment.
                dispatcher.history.clear()
                async with world.agent():
                    await eventually(is_waiting)
            async with world.agent():
                if waits:
                    other.kill()
                await dispatcher.saw(task_id(1), TaskState.RUNNING)

    with path.open(mode) as file:
        other = subprocess.Popen(["sleep", "1000"], stdin=file)
    try:
        run_async(scenario())
    finally:
        other.kill()
        other.wait()


VOLUME, PATH = WritableLocation("docker", "data"), WritableLocation("", "/srv/files")
MOUNTS = (ContainerMount(path="/docker/data/_data"), ContainerMount(path=PATH.name))
OLD = ForeignContainer(id="c" * 64, name="shop_db.1", state="running", mounts=MOUNTS, service="shop_db", stack="shop")
LABELED = Node(id=NODE, spec=NodeSpec(annotations=Annotations(labels={"swarmbus.migrated.shop": ""})))


class Engine:
    def __init__(self, container: ForeignContainer) -> None:
        self.container = container
        self.listings = 0

    def has_responded(self) -> bool:
        return True

    async def list_foreign_mounts(self) -> EngineMounts:
        self.listings += 1
        return EngineMounts(volumes={"data": MOUNTS[0].path}, containers=(self.container,))


def find_migrated(container: ForeignContainer, target: WritableLocation, stack: str = "shop") -> str:
    """Return the error of a task of ``stack`` on a node that took part in the migration of ``shop``."""
    detector = ForeignWriterDetector(lambda: {"docker": Engine(container)}, list, Mock(hostname="h1"))
    detector.update_node(LABELED)
    entry = Mock(spec_set=["spec", "write_targets", "machine"], write_targets={target})
    entry.spec, entry.machine.status = make_spec(labels={STACK_LABEL: stack}), TaskStatus()
    wait = run_async(detector.find_before_start(entry, ()))
    return "" if wait is None else format_reason(wait.reason)


@pytest.mark.parametrize(
    ("target", "stack", "changes", "waits"),
    [
        (VOLUME, "shop", {}, True),
        (VOLUME, "", {}, True),
        (VOLUME, "blog", {"stack": "blog"}, False),
        (VOLUME, "shop", {"mounts": (ContainerMount(path="/"),)}, False),
        (WritableLocation("", "data"), "shop", {}, False),
        (PATH, "shop", {}, True),
        (PATH, "blog", {}, False),
        (PATH, "shop", {"stack": "blog"}, False),
        (PATH, "shop", {"mounts": (ContainerMount(path=PATH.name, is_writable=False),)}, False),
        (WritableLocation("", "/srv/files/uploads"), "shop", {}, True),
        (WritableLocation("", "/srv"), "shop", {}, True),
        (WritableLocation("", "/srv/files2"), "shop", {}, False),
        (WritableLocation("", "//srv//files"), "shop", {}, True),
        (PATH, "shop", {"mounts": (ContainerMount(path="/srv/./x/../files"),)}, True),
        (WritableLocation("docker", "plugin"), "shop", {"mounts": (ContainerMount(path="", volume="plugin"),)}, True),
        (WritableLocation("docker", "plugin"), "shop", {"mounts": (ContainerMount(path="", volume="other"),)}, False),
    ],
)
def test_task_waits_for_migrated_stack_in_docker_swarm(
    target: WritableLocation, stack: str, changes: dict[str, Any], *, waits: bool
) -> None:
    assert ("import docker --stack shop" in find_migrated(replace(OLD, **changes), target, stack)) is waits


def test_task_waits_for_migrated_stack_when_path_is_symbolic_link(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(PATH.name)
    assert find_migrated(OLD, WritableLocation("", str(tmp_path / "link")))


@pytest.mark.parametrize("error", ["", "no such file or directory"])
def test_created_container_counts_unless_its_start_failed(error: str) -> None:
    labels = {"com.docker.swarm.service.name": "shop_db", STACK_LABEL: "shop"}
    found = ContainerSummary(id="c", state="created", labels=labels, mounts=[MountPoint(name="data")])
    engine = AsyncMock()
    engine.list_local_volumes.return_value, engine.list_containers.return_value = (), [found]
    engine.inspect.return_value = Mock(state=ContainerState(error=error))
    (container,) = run_async(list_foreign_mounts(engine, Mock())).containers
    assert ("as shut down, run `docker rm c`" in find_migrated(container, VOLUME)) is not bool(error)


def test_exited_container_of_migrated_stack_counts_only_when_task_was_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = replace(OLD, mounts=(ContainerMount(path=str(tmp_path)),))
    exited, engine = replace(old, state="exited", exited_s_ago=1.0), Engine(old)
    assert not find_migrated(exited, WritableLocation("", str(tmp_path)))
    mounts = (Mount(type=MountType.BIND, source=str(tmp_path), target="/files"),)
    spec = make_spec(container=ContainerSpec(mounts=mounts), labels={STACK_LABEL: "shop"})
    monkeypatch.setattr("swarmbus.agent.shell.volume_gate.POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(
        "swarmbus.agent.shell.app.ForeignWriterDetector",
        lambda _, *rest: ForeignWriterDetector(lambda: {"docker": engine}, *rest),
    )

    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            await eventually(lambda: dispatcher.assignment_streams)
            dispatcher.send_session_message(SessionMessage(session_id=SessionId("session-1"), node=LABELED))
            dispatcher.assign(make_task(), specs=(spec,))
            await eventually(
                lambda: any("shop_db uses it" in each.error for each in dispatcher.history.get(task_id(1), ()))
            )
            engine.container, engine.listings = exited, 0
            await eventually(lambda: engine.listings > 2)
            engine.container = replace(exited, exited_s_ago=11.0)
            await dispatcher.saw(task_id(1), TaskState.RUNNING)

    run_async(scenario())


@pytest.mark.parametrize("target", [VOLUME, PATH])
@pytest.mark.parametrize(
    ("changes", "waits"), [({}, True), ({"service": "other"}, False), ({"swarmbus_node": "n9"}, False)]
)
def test_container_waits_for_docker_swarm_service_with_its_name_without_migration(
    target: WritableLocation, changes: dict[str, Any], *, waits: bool
) -> None:
    engine = Engine(replace(OLD, stack="", **changes))
    detector = ForeignWriterDetector(lambda: {"docker": engine}, list, Mock(hostname="h1"))
    entry = Mock(spec_set=["spec", "write_targets", "machine"], write_targets={target})
    entry.spec, entry.machine.status = make_spec("docker", name="shop_db"), TaskStatus()
    wait = run_async(detector.find_before_start(entry, ()))
    assert (wait and wait.remedy) == (
        "run `docker service scale shop_db=0` on a Docker Swarm manager" if waits else None
    )


def test_engine_lists_containers_once_before_task_with_pinned_volume_starts() -> None:
    engine = Engine(replace(OLD, mounts=()))
    detector = ForeignWriterDetector(lambda: {"docker": engine}, list, Mock(hostname="h1"))
    entry = Mock(write_targets={VOLUME})
    entry.spec, entry.machine.status = make_spec("docker"), TaskStatus()
    for expected in (1, 2):
        assert run_async(detector.find_before_start(entry, (VOLUME.name,))) is None
        assert engine.listings == expected
