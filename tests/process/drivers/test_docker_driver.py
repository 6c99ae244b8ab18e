"""Tests the docker driver against a real engine that the test starts: container setup, engine errors, and engine
crashes.
"""

from __future__ import annotations

import asyncio
import hashlib
import signal
import socket
import urllib.request
from collections.abc import Iterator
from contextlib import aclosing, nullcontext
from ipaddress import IPv4Address
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from swarmbus.agent.config import AgentSettings
from swarmbus.agent.core.ports import PortNeed
from swarmbus.agent.core.probes import InvalidHealthCheck
from swarmbus.agent.drivers.api import Command, Failed, Rejected, Temporary, Unsupported
from swarmbus.agent.drivers.docker.spec import IMAGE_LABEL
from swarmbus.agent.drivers.task_ports import PortRange
from swarmbus.agent.shell.app import AgentApp
from swarmbus.agent.shell.health import HealthCheckRunner, run_command
from swarmbus.agent.shell.log_archive import LogArchive
from swarmbus.agent.shell.port_locator import PortLocator
from swarmbus.agent.shell.volume_copy_pauses import WriterPauses
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import NetworkId, NodeId
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    HealthCheck,
    IpamConfig,
    Mount,
    NetworkSpec,
    PortConfig,
    Resources,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.states import LogStream, MountType, PublishMode, TaskState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.components.docker_node import Node, lines_of, node_on, prepare_and_start
from tests.support.fakes.registry import credentials, one_registry
from tests.support.fakes.scripted_dispatcher import (
    ScriptedDispatcher,
    describe_tasks,
    last_description,
    make_spec,
    make_task,
    one_agent,
    task_id,
)
from tests.support.oracles.task_usage import (
    BUSY_SCRIPT,
    GREEDY_SCRIPT,
    check_memory_kills,
    check_metric_commands,
    check_usage,
)
from tests.support.running import run_async
from tests.support.third_party.docker_engine import (
    IMAGE,
    CurrentEngine,
    DockerEngine,
    docker_engine,
    missing,
    missing_current,
)
from tests.support.waiting import eventually, scaled

pytestmark = pytest.mark.docker


@pytest.fixture(scope="module", params=[DockerEngine, CurrentEngine], ids=["installed", "current"])
def engine(request: pytest.FixtureRequest) -> Iterator[DockerEngine]:
    reason = missing_current() if request.param is CurrentEngine else missing()
    if reason:
        pytest.skip(f"no Docker engine: {reason}")
    with docker_engine(request.param) as running:
        yield running


def test_container_configuration_matches_spec(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            (tmp_path / "given").write_text("from the node")
            container = ContainerSpec(
                env=("SLOT={{.Task.Slot}}",),
                dir="/tmp",
                user="worker",
                hostname="named-{{.Task.Slot}}",
                shm_size_bytes=1 << 30,
                mounts=(
                    Mount(type=MountType.BIND, source=str(tmp_path / "given"), target="/given", read_only=True),
                    Mount(type=MountType.VOLUME, source="vol-{{.Task.ID}}", target="/data"),
                    Mount(type=MountType.TMPFS, target="/scratch", tmpfs_size_bytes=1 << 20),
                ),
            )
            script = "echo $SLOT; pwd; id -u; hostname; cat /given; echo; cat /proc/mounts"
            controller = await node.task(script, container)
            slot, directory, user, hostname, given, *mounts = await node.output(controller)
            assert (slot, directory, user, hostname, given) == ("1", "/tmp", "1000", "named-1", "from the node")
            points = {line.split()[1]: line.split() for line in mounts}
            assert points["/scratch"][0] == "tmpfs"
            assert "size=1048576k" in points["/dev/shm"][3].split(",")
            assert "/data" in points
            assert points["/given"][3].startswith("ro")
            await controller.remove()
            engine.cli("volume", "rm", "--force", f"vol-{task_id(1)}")

    run_async(scenario())


def test_container_from_image_of_finished_task_is_not_killed(engine: DockerEngine, tmp_path: Path) -> None:
    def get_state(name: str) -> str:
        return engine.cli("inspect", "-f", "{{.State.Status}}", name)

    async def scenario() -> None:
        finished: set[str] = set()
        async with node_on(engine, tmp_path, finished=finished) as node:
            controller = await node.task("sleep 1000")
            await prepare_and_start(controller)
            (original,) = [each.handle.decode() async for each in node.driver.recover()]
            await controller.terminate()
            finished.add(task_id(1))
            engine.cli("commit", original, "committed:latest")
            copy = engine.cli("run", "-d", "--network", "none", "committed:latest")
            # The driver handles events in order, so it has seen the copy when it kills the original.
            engine.cli("start", original)
            await eventually(lambda: get_state(original) == "exited")
            assert get_state(copy) == "running"

    run_async(scenario())


def test_published_port_is_reachable_at_reported_address(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task(
                'echo hello > /tmp/index.html; exec httpd -f -h /tmp -p "$PORT"',
                ContainerSpec(env=("PORT={{.Task.Port}}",)),
                options={},
                ports=(PortConfig(name="web", target_port=8000, published_port=80),),
            )
            await prepare_and_start(controller)
            (port,) = (await controller.inspect()).ports
            assert (port.name, port.target_port) == ("web", 8000)

            def fetch() -> bytes:
                with urllib.request.urlopen(f"http://127.0.0.1:{port.port}/", timeout=2) as response:
                    return bytes(response.read())

            async with asyncio.timeout(scaled(10)):
                while True:
                    try:
                        assert await asyncio.to_thread(fetch) == b"hello\n"
                        break
                    except OSError:
                        await asyncio.sleep(0.02)  # the server in the container is still starting

    run_async(scenario())


def make_network(name: str, subnet: str, gateway: str, driver: str = "") -> Network:
    ipam = (IpamConfig(subnet=subnet, gateway=gateway),)
    spec = NetworkSpec(annotations=Annotations(name=name), driver=DriverConfig(name=driver), ipam=ipam)
    return Network(id=NetworkId(SystemIds().new("network")), spec=spec, ipam=ipam)


def test_tasks_get_network_addresses_and_last_task_removes_networks(engine: DockerEngine, tmp_path: Path) -> None:
    back = make_network("back", "10.213.7.0/24", "10.213.7.9")
    front = make_network("front", "10.213.8.0/24", "10.213.8.1")

    async def names(node: Node) -> list[str]:
        found = await node.driver._require_engine()._call_in_thread_pool(lambda client: client.networks())
        return [each["Name"] for each in found if each["Name"].startswith("swarmbus-")]

    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            both = {"networks": (back, front), "addresses": ("10.213.7.20", "10.213.8.20")}
            first = await node.task("exec sleep 1000", **both)  # type: ignore[arg-type]
            await first.prepare()
            await first.start()
            assert (await first.inspect()).address in {"10.213.7.20", "10.213.8.20"}
            second = await node.task(
                "ip addr | grep -o 'inet 10[^ ]*'; ping -c 1 -W 5 10.213.7.20 >/dev/null && echo reached",
                networks=(back,),
                addresses=("10.213.7.21",),
            )
            assert await node.output(second) == ["inet 10.213.7.21/24", "reached"]
            await second.remove()
            assert len(await names(node)) == 2, "the network must remain while another task uses it"
            again = make_network("back", "10.213.7.0/24", "10.213.7.9")  # as when a stack is removed and deployed again
            next_one = await node.task("exec sleep 1000", networks=(again,), addresses=("10.213.7.20",))
            with pytest.raises(Temporary, match="still stopping on an earlier network"):
                await next_one.prepare()
            await first.terminate()  # the container and its logs are kept for a while
            await next_one.prepare()
            await next_one.remove()
            await first.remove()
            assert await names(node) == []
            third = await node.task("exec sleep 1000", **both)  # type: ignore[arg-type]
            await third.prepare()
            await third.start()
            async for orphan in node.driver.recover():
                await node.driver.discard(orphan)
            assert await names(node) == [], "a node that leaves its cluster must remove its networks"

    run_async(scenario(), timeout_s=60)


def test_overlay_network_is_rejected_and_named_in_error(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            wide = make_network("wide", "10.213.9.0/24", "10.213.9.1", "overlay")
            task = await node.task("true", networks=(wide,), addresses=("10.213.9.2",))
            with pytest.raises(Unsupported, match="wide"):
                await task.prepare()

    run_async(scenario(), timeout_s=60)


def test_logs_separate_stdout_and_stderr(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task("echo out; echo err >&2")
            await node.output(controller)
            both = [line async for batch in controller.logs(LogOptions()) for line in batch]
            assert sorted((line.stream, line.data) for line in both) == [
                (LogStream.STDERR, b"err"),
                (LogStream.STDOUT, b"out"),
            ]
            only = LogOptions(streams=(LogStream.STDERR,))
            assert [line.data async for batch in controller.logs(only) for line in batch] == [b"err"]

    run_async(scenario())


def test_container_log_is_rotated_and_outlives_container(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task("echo goodbye")
            await node.output(controller)
            container = (await controller.inspect()).container_id
            assert "max-size:10m" in engine.cli("inspect", "--format", "{{.HostConfig.LogConfig}}", container)
            archive = LogArchive(AgentSettings(state_dir=tmp_path), SystemClock())
            await archive.save(make_task(), make_spec("docker"), controller)
            await controller.remove()
            batches = archive.read(make_task().id, LogOptions())
            assert [line.data async for batch in batches for line in batch] == [b"goodbye"]

    run_async(scenario())


def test_oom_killed_task_reports_memory_limit(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task(
                "x=xxxxxxxxxxxxxxxx; while :; do x=$x$x; done", limits=Resources(memory_bytes=8 << 20)
            )
            await prepare_and_start(controller)
            end = await controller.wait()
            assert (end.oom, end.status) == (True, 137)

    run_async(scenario())


def test_start_failure_reports_engine_error(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task("", ContainerSpec(command=("/no/such/command",)))
            await controller.prepare()
            with pytest.raises(Failed, match="no such file"):
                await controller.start()
            missing_image = await node.task("", ContainerSpec(image="127.0.0.1:1/nothing:here"))
            with pytest.raises(Rejected, match="cannot pull image"):
                await missing_image.prepare()
            odd = await node.task("", ContainerSpec(devices=("acme.com/gpu=0",), isolation="hyperv"))
            with pytest.raises(Unsupported) as rejected:
                await odd.prepare()
            assert "container.isolation" in rejected.value.fields
            bad_mount = await node.task(
                "", ContainerSpec(mounts=(Mount(source=str(tmp_path / "missing"), target="/x"),))
            )
            with pytest.raises(Rejected, match="does not exist"):
                await bad_mount.prepare()

    run_async(scenario())


def test_image_health_check_delays_ready_and_stops_unhealthy_task(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        image = f"{IMAGE}-checked"
        check = "HEALTHCHECK --interval=200ms --retries=2 --start-period=10s CMD test -e /tmp/well"
        engine.derive_image(image, check)
        async with node_on(engine, tmp_path) as node:
            container = ContainerSpec(image=image, stop_grace_period_s=0.2)
            # Engine 28 and later run the first probe after five seconds, so the task stays healthy for that long.
            script = "echo > /tmp/well; while [ ! -e /tmp/ill ]; do sleep 0.05; done; rm /tmp/well; sleep 100000"
            controller = await node.task(script, container)
            await prepare_and_start(controller)
            await controller.ready()
            assert (await run_command(controller, ("touch", "/tmp/ill"), 10)).code == 0
            end = await controller.wait()
            assert (end.ok, end.message) == (False, "unhealthy: exit code 1")

    run_async(scenario())


@pytest.mark.parametrize("source", ["", "image", "spec"])
def test_started_task_is_gated_only_when_it_has_health_check(engine: DockerEngine, tmp_path: Path, source: str) -> None:
    async def scenario() -> None:
        container = ContainerSpec(health_check=HealthCheck(test=("CMD", "false")) if source == "spec" else None)
        if source == "image":
            container = ContainerSpec(image=f"{IMAGE}-failing")
            engine.derive_image(container.image, "HEALTHCHECK CMD false")
        async with node_on(engine, tmp_path) as node:
            controller = await node.task("sleep 100000", container)
            await prepare_and_start(controller)
            health, observed = HealthCheckRunner(SystemClock(), "127.0.0.1"), await controller.inspect()
            assert health.requires_readiness_check(controller, container, observed) is bool(source)

    run_async(scenario())


def test_agent_runs_health_check_until_task_is_healthy_and_docker_engine_runs_it_afterward(
    engine: DockerEngine, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            check = HealthCheck(test=("CMD", "test", "-e", "/tmp/well"), interval_s=0.2, timeout_s=5, retries=2)
            container = ContainerSpec(
                health_check=msgspec.structs.replace(check, start_period_s=10), stop_grace_period_s=0.2
            )
            health = HealthCheckRunner(SystemClock(), "127.0.0.1")
            script = (
                "sleep 0.6; echo > /tmp/well; while [ ! -e /tmp/ill ]; do sleep 0.05; done; rm /tmp/well; sleep 100000"
            )
            controller = await node.task(script, container)
            await prepare_and_start(controller)
            await health.wait_until_healthy(controller, container)
            await eventually(lambda: engine.cli("ps", "-q", "--filter=health=healthy"))
            assert (await run_command(controller, ("touch", "/tmp/ill"), 10)).code == 0
            end = await health.wait_for_exit(controller, container)
            assert (end.ok, end.message) == (False, "unhealthy: exit code 1")
            never = await node.task("sleep 100000", msgspec.structs.replace(container, health_check=check))
            await prepare_and_start(never)
            with pytest.raises(Failed, match="never healthy"):
                await health.wait_until_healthy(never, msgspec.structs.replace(container, health_check=check))

    run_async(scenario())


def test_container_survives_engine_health_checks_that_fail_during_pause(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        tasks = Mock(hold_volume_writers=lambda _: nullcontext([Mock(**{"spec.task": TaskSpec()})]))
        pauses = WriterPauses(tmp_path, SystemClock(), lambda: tasks)
        async with (
            node_on(engine, tmp_path, was_paused_since=pauses.was_paused_since) as node,
            TaskOwner("test") as owner,
        ):
            check = HealthCheck(test=("CMD", "test", "!", "-e", "/tmp/ill"), interval_s=0.2, timeout_s=1, retries=1)
            controller = await node.task("sleep 100000", ContainerSpec(health_check=check, stop_grace_period_s=0.2))
            tasks.get_controller = AsyncMock(return_value=controller)
            await prepare_and_start(controller)
            assert await controller.watch_health()
            exiting = owner.spawn("wait", controller.wait())
            (tmp_path / "copies").mkdir()
            (tmp_path / "request").touch()
            await pauses.serve(VolumeCopy(name="data"), tmp_path / "request")
            assert not exiting.done()
            await run_command(controller, ("touch", "/tmp/ill"), 10)
            assert (await exiting).message == "unhealthy: exit code 1"

    run_async(scenario())


def test_http_health_check_reaches_container_port(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            check = HealthCheck(test=("HTTP", ":8000/index.html"), interval_s=0.2, start_period_s=20)
            container = ContainerSpec(health_check=check)
            script = "echo hello > /tmp/index.html; exec httpd -f -h /tmp -p 8000"
            controller = await node.task(script, container, options={})
            await prepare_and_start(controller)
            await HealthCheckRunner(SystemClock(), "127.0.0.1").wait_until_healthy(controller, container)

    run_async(scenario())


@pytest.mark.system
def test_container_reaches_host_ports_only_on_host_network(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            offline, on_host = [await node.task("sleep 999", options={"network": name}) for name in ("none", "host")]
            for controller in (offline, on_host):
                await prepare_and_start(controller)
            ports, dial = PortLocator("127.0.0.1"), AsyncMock(side_effect=lambda *address: address)
            with pytest.raises(InvalidHealthCheck, match="it has no network"):
                await ports.connect("8000", await offline.inspect(), dial)
            assert await ports.connect("8000", await on_host.inspect(), dial) == ("127.0.0.1", 8000)

    run_async(scenario())


@pytest.mark.system
def test_container_cannot_publish_port_assigned_to_another_task(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        assigned = PortRange(NodeId("n1"), "127.0.0.1")
        number = assigned.choose(PortNeed(target_port=80))
        async with node_on(engine, tmp_path, assigned) as node:
            port = PortConfig(target_port=80, published_port=number, publish_mode=PublishMode.HOST)
            controller = await node.task("sleep 999", options={}, ports=(port,))
            with socket.create_server(("127.0.0.1", number)), pytest.raises(Failed, match="assigned to another task"):
                await prepare_and_start(controller)
            await controller.start()  # the other task has exited

    run_async(scenario())


@pytest.mark.system
def test_firewall_endpoints_are_known_before_container_starts(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path, PortRange(NodeId("n1"), "127.0.0.1")) as node:
            controller = await node.task("sleep 999", options={}, ports=(PortConfig(target_port=80),))
            await controller.prepare()
            on_host, *free = await controller.list_endpoints()
            await controller.start()
            observed = await controller.inspect()
            assert on_host.port == observed.ports[0].port
            ranges = [map(IPv4Address, each.address.split("-")) for each in free]
            assert any(first <= IPv4Address(observed.address) <= last for first, last in ranges)
            assert [each.address for each in await controller.list_endpoints()] == ["", observed.address]

    run_async(scenario())


@pytest.mark.system
def test_finished_container_does_not_hold_host_port(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        assigned = PortRange(NodeId("n1"), "127.0.0.1")
        async with node_on(engine, tmp_path, assigned) as node:
            controller = await node.task("sleep 999", options={}, ports=(PortConfig(target_port=80),))
            await prepare_and_start(controller)
            number = (await controller.inspect()).ports[0].port
            await controller.terminate()
            with socket.create_server(("127.0.0.1", number)):
                assert not assigned.is_in_use(number, PortNeed(target_port=80).protocol)

    run_async(scenario())


def test_exec_forwards_input_and_output(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task("sleep 100000", ContainerSpec(env=("COLOUR=red",)))
            await prepare_and_start(controller)
            script = "echo $COLOUR $MORE; read line; echo got $line; echo oops >&2; exit 3"
            session = await controller.open_exec(Command(argv=("sh", "-c", script), env=("MORE=blue",), input=True))
            await session.write(b"a word\n")
            await session.close_input()
            output: dict[LogStream, bytes] = {}
            async with aclosing(session.output()) as chunks:
                async for stream, chunk in chunks:
                    output[stream] = output.get(stream, b"") + chunk
            assert output == {LogStream.STDOUT: b"red blue\ngot a word\n", LogStream.STDERR: b"oops\n"}
            assert await session.wait() == 3
            await session.close()
            with pytest.raises(TimeoutError):
                await run_command(controller, ("sh", "-c", "exec sleep 7654321"), 0.3)
            await eventually(lambda: "7654321" not in engine.cli("top", container_name(node)))

    run_async(scenario())


def test_exec_command_is_killed_when_session_closes_before_it_starts(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task("sleep 100000")
            await prepare_and_start(controller)
            session = await controller.open_exec(Command(argv=("sleep", "7654321")))
            await session.close()
            async with asyncio.timeout(scaled(10)):
                assert await session.wait() == 128 + signal.SIGKILL

    run_async(scenario())


def test_child_killed_for_memory_is_reported(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task(GREEDY_SCRIPT, limits=Resources(memory_bytes=32 << 20))
            await prepare_and_start(controller)
            await check_memory_kills(SimpleNamespace(locate_usage=controller.locate_usage))
            await check_memory_kills(SimpleNamespace(stats=controller.stats))

    run_async(scenario())


def test_container_is_measured_and_runs_metric_commands(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task(BUSY_SCRIPT, ContainerSpec(dir="/tmp", user="worker"))
            await prepare_and_start(controller)
            await check_usage(SimpleNamespace(locate_usage=controller.locate_usage))
            await check_usage(SimpleNamespace(stats=controller.stats))
            await check_metric_commands(controller)
            await controller.remove()

    run_async(scenario())


def container_name(node: Node) -> str:
    return f"s{node.node_id[:6]}.1.{task_id(1)}"


def test_attach_connects_to_main_process(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task("read line; echo got $line; exit 5", ContainerSpec(open_stdin=True))
            await prepare_and_start(controller)
            session = await controller.attach()
            await session.write(b"this\n")
            async with aclosing(session.output()) as chunks:
                assert await anext(chunks) == (LogStream.STDOUT, b"got this\n")
            assert await session.wait() == 5
            await session.close()

    run_async(scenario())


def test_image_pull_uses_service_credentials_and_reports_progress(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            with one_registry() as registry:
                image = registry.image
                for auth in ("", credentials("wrong")):
                    rejected = await node.task("", ContainerSpec(image=image, registry_auth=auth))
                    with pytest.raises(Rejected, match="cannot pull image"):
                        await rejected.prepare()
                assert registry.rejected > 0
                registry.gate.clear()
                controller = await node.task("", ContainerSpec(image=image, registry_auth=credentials()))
                reported: list[str] = []
                controller.on_progress(reported.append)
                canceled = asyncio.ensure_future(controller.prepare())
                await eventually(lambda: reported)
                canceled.cancel()
                async with asyncio.timeout(scaled(5)):
                    await asyncio.wait({canceled})
                registry.gate.set()
                await controller.prepare()
                assert all(line.startswith(f"pulling {image}: ") for line in reported)
                await controller.remove()
            engine.cli("image", "rm", image)

    run_async(scenario())


def test_image_is_pulled_once_for_concurrent_tasks(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            with one_registry() as registry:
                # The engine doesn't request a manifest that it has kept from another test's canceled pull.
                image = registry.push_server("team/shared:1", "shared")
                container = ContainerSpec(image=image, registry_auth=credentials())
                tasks = [await node.task("", container) for _ in range(8)]
                registry.gate.clear()
                preparing = asyncio.gather(*(task.prepare() for task in tasks))
                await eventually(lambda: registry.manifests)
                registry.gate.set()
                await preparing
                assert registry.manifests == 1
            await asyncio.gather(*(task.remove() for task in tasks))
            engine.cli("image", "rm", image)

    run_async(scenario())


def test_image_tag_is_pulled_for_each_task_and_cached_image_is_used_when_pull_fails(
    engine: DockerEngine, tmp_path: Path
) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:

            async def status_note() -> str:
                task = await node.task("", ContainerSpec(image=registry.image, registry_auth=credentials()))
                await task.prepare()
                template = f'{{{{.Label "{IMAGE_LABEL}"}}}}'
                reported = engine.cli("ps", "--all", "--filter", f"label={IMAGE_LABEL}", "--format", template)
                await task.remove()
                return reported

            with one_registry() as registry:
                first = await status_note()
                registry.push_new_version()
                reported = await status_note()
                assert first != reported == f"image {hashlib.sha256(registry.manifest).hexdigest()[:12]}"
            assert (await status_note()).startswith(f"{reported} from this node's cache, because the pull failed: ")
            engine.cli("image", "rm", registry.image)

    run_async(scenario())


def test_container_supports_signals_stats_and_devices(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            container = ContainerSpec(devices=("/dev/null:/dev/nothing",))
            script = "trap 'exit 9' USR1; ls /dev/nothing; while :; do sleep 0.05; done"
            controller = await node.task(script, container)
            await prepare_and_start(controller)
            async with aclosing(controller.logs(LogOptions(follow=True))) as batches:
                await anext(batches)
            measured = await controller.stats()
            assert measured.memory_bytes > 0
            assert measured.cpu_s > 0
            await controller.signal(10)
            assert (await controller.wait()).code == 9
            assert await lines_of(controller) == ["/dev/nothing"]

    run_async(scenario())


def test_tasks_survive_engine_crash(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            running_tasks = [await node.task("sleep 100000") for _ in range(4)]
            container_spec = _with_directory(tmp_path)
            dying = [
                await node.task(f"while [ ! -e /gone/now ]; do sleep 0.05; done; exit {code}", container_spec)
                for code in range(1, 9)
            ]
            await asyncio.gather(*map(prepare_and_start, (*running_tasks, *dying)))
            before = [await each.inspect() for each in running_tasks]
            waits = [asyncio.ensure_future(each.wait()) for each in (*running_tasks, *dying)]
            await asyncio.sleep(0)
            await asyncio.to_thread(engine.kill)
            (tmp_path / "gone" / "now").touch()
            await asyncio.to_thread(engine.start)
            ends = await asyncio.gather(*waits[len(running_tasks) :])
            assert [end.code for end in ends] == list(range(1, 9))
            assert not any(wait.done() for wait in waits[: len(running_tasks)])
            assert [await each.inspect() for each in running_tasks] == before, "the same tasks must still be running"
            await asyncio.gather(*(each.terminate() for each in running_tasks))
            assert {end.status for end in await asyncio.gather(*waits[: len(running_tasks)])} == {137}

    run_async(scenario(), timeout_s=55.0)


def _with_directory(directory: Path) -> ContainerSpec:
    (directory / "gone").mkdir()
    return ContainerSpec(mounts=(Mount(source=str(directory / "gone"), target="/gone"),))


def test_node_description_reflects_engine_availability(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=("docker", "fake"), docker_socket=engine.socket) as (_, dispatcher):
            await eventually(lambda: dispatcher.registrations)
            assert last_description(dispatcher).drivers == ("docker", "fake")
            assert last_description(dispatcher).engine.name == "docker"
            await asyncio.to_thread(engine.kill)
            await eventually(lambda: last_description(dispatcher).drivers == ("fake",))
            await asyncio.to_thread(engine.start)
            await eventually(lambda: last_description(dispatcher).drivers == ("docker", "fake"), 20.0)

    run_async(scenario(), timeout_s=55.0)


def test_agent_runs_without_docker_driver_when_engine_is_missing(tmp_path: Path) -> None:
    async def scenario() -> None:
        socket = str(tmp_path / "nothing.sock")
        async with one_agent(tmp_path, drivers=("docker", "fake"), docker_socket=socket) as (app, dispatcher):
            await eventually(lambda: dispatcher.registrations)
            assert last_description(dispatcher).drivers == ("fake",)
            await check_docker_task_waits_for_engine(app, dispatcher)

    run_async(scenario())


async def check_docker_task_waits_for_engine(app: AgentApp, dispatcher: ScriptedDispatcher) -> None:
    task = TaskSpec(driver="docker", container=ContainerSpec(image=IMAGE))
    dispatcher.assign(make_task(), specs=(make_spec(task=task),))
    await dispatcher.saw(task_id(1), TaskState.PREPARING)
    await eventually(lambda: "no Docker engine" in dispatcher.status(task_id(1)).error)
    assert describe_tasks(app)[0]["state"] == "PREPARING"


def test_gpu_request_is_rejected_when_engine_has_no_gpu_driver(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node_on(engine, tmp_path) as node:
            controller = await node.task("true", ContainerSpec(devices=("gpus=all",)))
            await controller.prepare()
            pattern = r"container\.devices.*could not select device driver"
            with pytest.raises(Failed, match=pattern):
                await controller.start()
            with pytest.raises(Rejected, match=pattern):  # the task isn't retried
                await (await node.task("true", ContainerSpec(devices=("gpus=1",)))).prepare()

    run_async(scenario())
