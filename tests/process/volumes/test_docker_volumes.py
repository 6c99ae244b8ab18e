"""Tests which volumes, containers, and files of a real Docker engine a node reports, retains, and removes."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.agent.core.app_files import PathRules
from swarmbus.agent.drivers.api import Failed, Rejected
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.agent.shell.app_directories.retained import RetainedFileStore
from swarmbus.kit.messages.session import SessionMessage
from swarmbus.kit.model.ids import SessionId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    FileTarget,
    Mount,
    SecretReference,
    SecretSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.kit.model.workloads.leases import LEASE_LABEL
from tests.support.components.docker_node import lines_of, node_on
from tests.support.fakes.scripted_dispatcher import ScriptedDispatcher, make_spec, make_task, one_agent, task_id
from tests.support.running import run_async
from tests.support.third_party.docker_engine import IMAGE, DockerEngine, docker_engine, missing
from tests.support.waiting import eventually

pytestmark = [pytest.mark.ci, pytest.mark.docker]


@pytest.fixture(scope="module")
def engine() -> Iterator[DockerEngine]:
    if reason := missing():
        pytest.skip(f"no Docker engine: {reason}")
    with docker_engine() as running:
        yield running


def engine_volume_names(volumes: tuple[HeldVolume, ...]) -> list[str]:
    return [held.name for held in volumes if held.engine == "docker"]


def test_agent_reports_named_docker_volumes_and_can_remove_one_used_by_exited_container(
    engine: DockerEngine, tmp_path: Path
) -> None:
    engine.cli("volume", "create", "--opt", "type=tmpfs", "--opt", "device=tmpfs", "in-memory")
    engine.cli("volume", "create", "by-hand")
    mounts = (
        Mount(type=MountType.VOLUME, source="data", target="/data"),
        Mount(type=MountType.VOLUME, target="/unnamed"),
    )
    container = ContainerSpec(image=IMAGE, command=("sleep", "1000000"), stop_signal="SIGKILL", mounts=mounts)
    spec = make_spec(task=TaskSpec(driver="docker", driver_options={"network": "none"}, container=container))

    async def wait_for_report(dispatcher: ScriptedDispatcher, *names: str) -> HeldVolume:
        await eventually(lambda: dispatcher.held and engine_volume_names(dispatcher.held[-1].volumes) == [*names])
        return next(held for held in dispatcher.held[-1].volumes if held.engine == "docker" and held.name == names[-1])

    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=("docker",), docker_socket=engine.socket) as (_, dispatcher):
            await wait_for_report(dispatcher, "by-hand")
            assert dispatcher.held[-1].engines == ("", "docker")
            dispatcher.assign(make_task(), specs=(spec,))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            data = await wait_for_report(dispatcher, "by-hand", "data")
            assert data.made_at > 1e9
            assert len(engine.cli("volume", "ls", "--quiet").split()) == 4
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            await dispatcher.saw(task_id(1), TaskState.SHUTDOWN)
            dispatcher.send_session_message(SessionMessage(session_id=SessionId(""), doomed_volumes=(data,)))
            await eventually(lambda: any(engine_volume_names(report.removed) == ["data"] for report in dispatcher.held))
            assert "data" not in engine.cli("volume", "ls", "--quiet").split()
            dispatcher.assign(removed=(task_id(1),))
            engine.cli("volume", "rm", "by-hand", "in-memory")
            await eventually(
                lambda: any(engine_volume_names(report.removed) == ["by-hand"] for report in dispatcher.held)
            )

    run_async(scenario())


def test_driver_removes_only_containers_of_its_own_tasks(engine: DockerEngine, tmp_path: Path) -> None:
    mounts = (Mount(type=MountType.VOLUME, source="shared", target="/data"),)
    container = ContainerSpec(mounts=mounts, labels={"swarmbus.guest.id": task_id(7)})

    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node, node_on(engine, tmp_path) as other:
            await other.output(await other.task("true", container))
            assert [each.task_id async for each in other.driver.recover()] == [task_id(1)]
            assert [each async for each in node.driver.recover()] == []
            with pytest.raises(Failed, match="in use"):
                await node.driver.remove_volume("shared")
            await other.driver.remove_volume("shared")

            engine.cli("create", "--network=none", "--name", name := f"s{node.node_id[:6]}.1.{task_id(1)}", IMAGE)
            controller = await node.task("true")
            with pytest.raises(Rejected, match="is in use"):
                await controller.prepare()
            await controller.remove()
            engine.cli("container", "rm", name)

    run_async(scenario())


def test_next_container_gets_files_of_exited_one_but_not_its_secrets(engine: DockerEngine, tmp_path: Path) -> None:
    secret = Secret(id="s", spec=SecretSpec(annotations=Annotations(name="s"), data=b"hush\n"))
    use = SecretReference(secret_id="s", secret_name="s", target=FileTarget(name="/srv/key"))
    mounts = (Mount(type=MountType.VOLUME, target="/data"),)
    container = ContainerSpec(secrets=(use,), mounts=mounts, labels={LEASE_LABEL: "10s"})
    store, files = RetainedFileStore(tmp_path), TaskFileStore.of(tmp_path)
    secrets = files.get_task_directory(task_id(1))

    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            old = await node.task("echo a >/srv/a; echo b >/data/b; cat /srv/key", container, secrets=(secret,))
            files.listen_on_socket(task_id(1)).close()
            await old.update(dataclasses.replace(old._bundle, task_socket=str(files.get_socket_path(task_id(1)))))
            assert (await node.output(old), secrets.exists()) == (["hush"], False)
            files.remove_socket(task_id(1))
            await old.update(dataclasses.replace(old._bundle, task_socket=""))  # as when the node leaves
            await store.collect(make_task(), make_spec(), old, PathRules().is_data, 1.0)
            assert not files.base_directory.exists()
            new = await node.task("cat /srv/* /data/*")
            await new.prepare()
            assert await new.import_own_files(store.locate(task_id(1)))
            await new.start()
            await new.wait()
            assert await lines_of(new) == ["a", "b"]

    run_async(scenario())


@pytest.mark.parametrize("has_anonymous_volume", [False, True])
def test_missing_mount_source_loses_no_files_silently(engine: DockerEngine, tmp_path: Path, has_anonymous_volume):
    (source := tmp_path / "published").mkdir()
    mounts = [Mount(type=MountType.BIND, source=str(source), target="/shared")]
    mounts += [Mount(type=MountType.VOLUME, target="/data")] * has_anonymous_volume
    store = RetainedFileStore(tmp_path)

    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            old = await node.task("mkdir -p /srv/uploads; echo a >/srv/uploads/a", ContainerSpec(mounts=tuple(mounts)))
            await node.output(old)
            source.rmdir()
            if has_anonymous_volume:
                with pytest.raises(Failed, match="cannot read the volume at /data"):
                    await store.collect(make_task(), make_spec(), old, PathRules().is_data, 1.0)
            else:
                await store.collect(make_task(), make_spec(), old, PathRules().is_data, 1.0)
                files = [each for each in store.locate(task_id(1)).rglob("*") if not each.is_dir()]
                assert [(each.name, each.read_text()) for each in files] == [("a", "a\n")]
            assert not source.exists()

    run_async(scenario())
