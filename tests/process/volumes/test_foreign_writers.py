"""Tests that a pinned volume has one writer, counting real containers that the cluster doesn't own."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.model.specs import ContainerSpec, Mount, TaskSpec, VolumeCopy
from swarmbus.kit.model.states import MountType, TaskState
from tests.support.components.taskd_cleanup import stop_all
from tests.support.fakes.scripted_dispatcher import ScriptedDispatcher, make_spec, make_task, one_agent, task_id
from tests.support.hosts.debian_packages import ensure_installed
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.netns import unavailable_reason
from tests.support.nodes.swarm import run_swarmctl
from tests.support.running import run_async
from tests.support.third_party.database_images import POSTGRES, make_postgres_image
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.waiting import eventually, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.docker]
DRIVERS = ("docker", "process", "fake")
DATA = (Mount(type=MountType.VOLUME, source="data", target="/data"),)
CONTAINER = ContainerSpec(image=IMAGE, stop_signal="SIGKILL", mounts=DATA)
SLEEP = ContainerSpec(command=("sleep", "1000"))
TEMPLATES = (
    TaskSpec(driver="docker", driver_options={"network": "none"}, container=CONTAINER),
    TaskSpec(driver="process", container=SLEEP, copies=VolumeCopy(name="data", engine="docker", stop=True)),
    TaskSpec(driver="process", container=SLEEP, copies=VolumeCopy(name="new", engine="docker", is_new=True)),
    TaskSpec(driver="fake", container=ContainerSpec(mounts=DATA)),
)
"""Tasks 1 to 4: a container, a backup with ``stop``, a restore, and a task with a node-managed volume."""


def assign(dispatcher: ScriptedDispatcher, number: int) -> None:
    dispatcher.assign(make_task(number, version=number), specs=(make_spec(version=number, task=TEMPLATES[number - 1]),))


async def wait_for_error(dispatcher: ScriptedDispatcher, number: int, text: str) -> TaskState:
    await eventually(lambda: task_id(number) in dispatcher.history and text in dispatcher.status(task_id(number)).error)
    return dispatcher.status(task_id(number)).state


def test_tasks_and_copies_yield_to_foreign_containers(tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(f"no Docker engine: {reason}")
    (tmp_path / "run").mkdir(mode=0o700)

    def run(name: str, *mount: str) -> str:
        return engine.cli("run", "--detach", "--network", "none", "--name", name, *mount, IMAGE)[:12]

    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=DRIVERS, docker_socket=engine.socket) as (_, dispatcher):
            dispatcher.pinned_volumes = ("data",)
            first = run("first", "--volume", "data:/data")
            run("second", "--volumes-from", "first")
            run("third", "--volume", f"{engine.directory}/data/volumes/data/_data/sub:/data")
            run("reader", "--volume", "data:/data:ro", "--volume", f"{engine.directory}/data/volumes:/host")
            assign(dispatcher, 1)
            assert await wait_for_error(dispatcher, 1, f"container first ({first})") is TaskState.STARTING
            assign(dispatcher, 2)
            assert "container first" in (await dispatcher.saw(task_id(2), TaskState.REJECTED)).error
            engine.cli("pause", "second")
            engine.cli("rm", "--force", "first", "third")
            await wait_for_error(dispatcher, 1, "container second")
            engine.cli("rm", "--force", "second")
            assert not (await dispatcher.saw(task_id(1), TaskState.RUNNING)).error

            assign(dispatcher, 3)
            await dispatcher.saw(task_id(3), TaskState.RUNNING)
            run("late", "--volume", "new:/data:ro", "--volume", f"{tmp_path}/worker/volumes/data:/native")
            assert "container late" in (await dispatcher.saw(task_id(3), TaskState.FAILED)).error

            assign(dispatcher, 4)
            await wait_for_error(dispatcher, 4, "container late")
            engine.kill()
            try:
                assert await wait_for_error(dispatcher, 4, "is not responding") is TaskState.STARTING
            finally:
                engine.start()
            engine.cli("rm", "--force", "late")
            await dispatcher.saw(task_id(4), TaskState.RUNNING)

    with docker_engine() as engine:
        try:
            run_async(scenario())
        finally:
            stop_all(tmp_path / "worker", tmp_path / "run" / "taskd.sock")


@pytest.mark.netns
@pytest.mark.timeout(600)
def test_import_of_running_database_keeps_all_rows(tmp_path: Path) -> None:
    """Follow the cutover of a single service in docs/guides/migrate-from-docker-swarm.md."""
    if reason := missing() or unavailable_reason() or ensure_installed({"postgresql": "/usr/lib/postgresql"}):
        pytest.skip(reason)
    with EngineHosts(tmp_path, 1, with_docker_swarm=True) as hosts:
        engine, node = hosts.engines[0], hosts.nodes[0]
        make_postgres_image(engine)
        engine.cli("swarm", "init", "--advertise-addr", hosts.cables.address(0))
        settings = ("POSTGRES_USER=postgres", "POSTGRES_DB=shop", "POSTGRES_PASSWORD_FILE=/etc/hostname")
        engine.cli(
            "service", "create", "--name", "shop_db", "--no-resolve-image", *(f"--env={each}" for each in settings),
            "--health-cmd", "pg_isready", "--health-interval", "500ms", "--health-start-period", "5m",
            "--stop-signal", "INT", "--mount", "source=pgdata,target=/var/lib/postgresql/data", "--detach", POSTGRES,
        )  # fmt: skip  # related arguments share a line
        wait_until(lambda: engine.cli("ps", "--quiet", "--filter", "health=healthy"), "PostgreSQL runs", 60)
        old = engine.cli("ps", "--quiet")
        wait_until(lambda: "pgdata" in node.swarmctl("volume", "ls"), "the node reports the volume", 40)

        done = run_swarmctl("-s", node.control_socket, "import", "docker", "-H", f"unix://{engine.socket}", "--apply")
        assert done.returncode == 1, done
        assert "warning: Docker Swarm is using volume pgdata" in done.stdout
        wait_until(lambda: old in node.swarmctl("service", "ps", "--no-trunc", "shop_db"), "the task waits", 30)
        for arguments in ("why", "shop_db"), ("why",):
            report = " ".join(run_swarmctl("-s", node.control_socket, *arguments).stdout.split())
            assert f"({old}) of Docker Swarm service shop_db" in report
            assert "`docker service scale shop_db=0`" in report
        engine.cli("exec", old, "psql", "-U", "postgres", "-c", "create table orders as select generate_series(1, 50)")
        assert engine.cli("ps", "--quiet") == old

        engine.cli("service", "scale", "--detach", "shop_db=0")
        wait_until(lambda: "1/1" in node.swarmctl("service", "ls"), "the task starts", 60)
        count = node.swarmctl("exec", "shop_db", "psql", "-U", "postgres", "-Atc", "select count(*) from orders")
        assert count.strip() == "50"
