"""Tests the oci driver with real containers: the task's environment, limits, persistent volumes, and rejected specs."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from swarmbus.agent.core.task_bundle import NodeFacts, TaskBundle, build_bundle
from swarmbus.agent.drivers.api import Command, DriverContext, Failed, Rejected, SupportsStats, Unsupported
from swarmbus.agent.drivers.oci.driver import OciController, OciDriver
from swarmbus.agent.shell.health import run_command
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import ConfigId, NodeId, SecretId
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    FileTarget,
    Mount,
    Platform,
    Privileges,
    ResourceRequirements,
    Resources,
    SecretReference,
    SecretSpec,
    TaskSpec,
    Ulimit,
)
from swarmbus.kit.model.states import MountType
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.components.taskd_cleanup import stop_all
from tests.support.components.taskd_harness import is_alive
from tests.support.fakes.scripted_dispatcher import CLUSTER, make_spec, make_task
from tests.support.oracles.task_usage import (
    BUSY_SCRIPT,
    GREEDY_SCRIPT,
    check_memory_kills,
    check_metric_commands,
    check_usage,
)
from tests.support.running import run_async
from tests.support.third_party.rootfs import make_rootfs, missing

pytestmark = [pytest.mark.skipif(bool(missing()), reason=missing() or "all is there")]


class OciNode:
    """A node with the oci driver and its tasks."""

    def __init__(self, driver: OciDriver, image: Path) -> None:
        self.driver = driver
        self.image = image
        self._count = 0

    async def task(
        self,
        script: str,
        container: ContainerSpec = ContainerSpec(),
        *,
        limits: Resources = Resources(),
        options: dict[str, str] | None = None,
        secrets: tuple[Secret, ...] = (),
        configs: tuple[Config, ...] = (),
    ) -> OciController:
        """Return the controller of a task that runs a shell script."""
        self._count += 1
        fields = {name: getattr(container, name) for name in ContainerSpec.__struct_fields__}
        filled = ContainerSpec(
            **{**fields, "image": container.image or str(self.image), "command": ("/bin/sh", "-c", script)}
        )
        spec = TaskSpec(
            driver="oci",
            container=filled,
            resources=ResourceRequirements(limits=limits),
            driver_options=options or {},
        )
        bundle: TaskBundle = build_bundle(
            make_task(self._count),
            make_spec(task=spec),
            NodeFacts(id=NodeId("n"), hostname="node", platform=Platform()),
            secrets=secrets,
            configs=configs,
        )
        controller = await self.driver.controller(bundle)
        assert isinstance(controller, OciController)
        return controller

    async def output(self, controller: OciController) -> list[str]:
        """Run a task to completion and return its output."""
        await controller.prepare()
        await controller.start()
        end = await controller.wait()
        lines = [line.data.decode() async for batch in controller.logs(LogOptions()) for line in batch]
        assert end.ok, (end, lines)
        await controller.remove()
        return lines


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_rootfs(tmp_path_factory.mktemp("oci") / "image")


@asynccontextmanager
async def oci_node(state_dir: Path, image: Path) -> AsyncIterator[OciNode]:
    """Load the driver, and check afterward that nothing is left."""
    run_dir = state_dir / "run"
    run_dir.mkdir(exist_ok=True, mode=0o700)
    async with TaskOwner("oci test") as owner:
        driver = OciDriver()
        await driver.load(
            DriverContext(
                node_id=NodeId("n"),
                cluster_id=CLUSTER,
                hostname="node",
                addr="127.0.0.1",
                state_dir=state_dir,
                run_dir=run_dir,
                clock=SystemClock(),
                log=Log("test"),
                tasks=owner,
            )
        )
        try:
            yield OciNode(driver, image)
        finally:
            async for found in driver.recover():
                await driver.discard(found)
            await driver.unload()
            stop_all(state_dir / "worker", run_dir / "taskd.sock")
    assert str(state_dir) not in Path("/proc/self/mounts").read_text()


@pytest.mark.ci
def test_container_configuration_matches_spec(tmp_path: Path, image: Path) -> None:
    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            (tmp_path / "given").write_text("from the node\n")
            secret = Secret(id=SecretId("s"), spec=SecretSpec(annotations=Annotations(name="s"), data=b"hush\n"))
            config = Config(id=ConfigId("c"), spec=ConfigSpec(annotations=Annotations(name="c"), data=b"loud\n"))
            container = ContainerSpec(
                env=("SLOT={{.Task.Slot}}",),
                dir="/tmp",
                user="worker",
                groups=("video",),
                hostname="named-{{.Task.Slot}}",
                privileges=Privileges(no_new_privileges=True),
                ulimits=(Ulimit(name="nofile", soft=77, hard=88),),
                capability_drop=("ALL",),
                devices=("/dev/null:/dev/nothing:r",),
                sysctls={"kernel.shm_rmid_forced": "1"},
                mounts=(
                    Mount(type=MountType.BIND, source=str(tmp_path / "given"), target="/given", read_only=True),
                    Mount(type=MountType.TMPFS, target="/scratch", tmpfs_size_bytes=1 << 20),
                ),
                secrets=(
                    SecretReference(
                        secret_id=secret.id, secret_name="s", target=FileTarget(name="key", uid="1000", mode=0o400)
                    ),
                ),
                configs=(
                    ConfigReference(config_id=config.id, config_name="c", target=FileTarget(name="/etc/app.conf")),
                ),
            )
            script = (
                "echo $SLOT; pwd; id -u; id -G; hostname; cat /given; cat /run/secrets/key; cat /etc/app.conf; ulimit -n; "
                "ls /dev/nothing; cat /proc/sys/kernel/shm_rmid_forced; echo $$; grep CapEff /proc/self/status; cat /proc/mounts"
            )
            controller = await node.task(script, container, secrets=(secret,), configs=(config,))
            (
                slot,
                working_dir,
                uid,
                groups,
                host,
                given,
                hush,
                loud,
                files,
                device,
                sysctl,
                pid,
                caps,
                *mounts,
            ) = await node.output(controller)
            assert (slot, working_dir, uid, groups, host) == ("1", "/tmp", "1000", "1001 44", "named-1")
            assert (given, hush, loud) == ("from the node", "hush", "loud")
            assert (files, device, sysctl, pid) == ("77", "/dev/nothing", "1", "1")
            assert int(caps.split()[1], 16) == 0
            points = {line.split()[1]: line.split() for line in mounts}
            assert {points[path][3][:2] for path in ("/given", "/run/secrets/key", "/proc/sys", "/sys")} == {"ro"}
            assert points.keys() & {"/proc/kcore", "/proc/timer_list", "/sys/firmware"}, "these must be masked"
            assert points["/scratch"][0] == "tmpfs"

    run_async(scenario())


@pytest.mark.ci
def test_container_writes_are_private_and_removed_with_task(tmp_path: Path, image: Path) -> None:
    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            await node.output(await node.task("echo mine > /data/file; rm /bin/tar"))
            assert (image / "bin" / "tar").is_symlink()
            assert await node.output(await node.task("test -e /data/file || echo gone")) == ["gone"]
            read_only = await node.task("echo x > /data/file || echo refused", ContainerSpec(read_only=True))
            assert "refused" in await node.output(read_only)

    run_async(scenario())


def test_new_volume_gets_owner_of_image_path_or_container_user(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    image = make_rootfs(tmp_path_factory.mktemp("owned") / "image")
    (image / "srv").mkdir()
    os.chown(image / "srv", 7, 8)
    (image / "srv").chmod(0o1770)

    def container(volume: str, target: str, user: str = "") -> ContainerSpec:
        return ContainerSpec(user=user, mounts=(Mount(type=MountType.VOLUME, source=volume, target=target),))

    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            seen = "ls -ldn {0} | head -c10; echo; ls -ldn {0} | tr -s ' ' | cut -d' ' -f3,4"
            for name, target, user, owned in (
                ("a", "/srv", "", ["drwxrwx--T", "7 8"]),
                ("b", "/data", "worker", ["drwxr-xr-x", "1000 1001"]),
                ("c", "/new", "worker", ["drwxr-xr-x", "1000 1001"]),
                ("d", "/new", "", ["drwxr-xr-x", "0 0"]),
            ):
                assert await node.output(await node.task(seen.format(target), container(name, target, user))) == owned
            again = await node.task("touch /data/file; stat -c%u /data", container("b", "/data", "worker"))
            await node.output(again)
            await node.output(await node.task("true", container("b", "/srv")))
            assert (tmp_path / "worker/volumes/b").stat().st_uid == 1000, "a volume in use must keep its owner"

    run_async(scenario())


@pytest.mark.ci
def test_named_volume_persists_and_anonymous_volume_is_removed(tmp_path: Path, image: Path) -> None:
    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            named = ContainerSpec(
                mounts=(Mount(type=MountType.VOLUME, source="data-{{.Service.Name}}", target="/data"),)
            )
            await node.output(await node.task("echo kept > /data/file", named))
            assert await node.output(await node.task("cat /data/file", named)) == ["kept"]
            assert (tmp_path / "worker/volumes/data-web/file").read_text() == "kept\n"
            anonymous = ContainerSpec(mounts=(Mount(type=MountType.VOLUME, target="/data"),))
            await node.output(await node.task("echo lost > /data/file", anonymous))
            assert not [path for path in tmp_path.rglob("file") if "volumes/data-web" not in str(path)]

    run_async(scenario())


def test_limits_are_enforced_and_oom_kill_is_reported(tmp_path: Path, image: Path) -> None:
    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            hungry = await node.task(
                "x=xxxxxxxxxxxxxxxx; while :; do x=$x$x; done", limits=Resources(memory_bytes=16 << 20)
            )
            await hungry.prepare()
            await hungry.start()
            end = await hungry.wait()
            assert (end.oom, end.status) == (True, 137)
            few = await node.task("sleep 1000000", ContainerSpec(pids_limit=3), limits=Resources(nano_cpus=500_000_000))
            await few.prepare()
            await few.start()
            crowd = await run_command(few, ("/bin/sh", "-c", "sleep 9 & sleep 9 & sleep 9 & sleep 9 & echo all"), 10)
            assert b"all" not in crowd.output
            assert isinstance(few, SupportsStats)
            measured = await few.stats()
            assert measured.memory_bytes > 0
            assert measured.pids >= 1

    run_async(scenario())


def test_child_killed_for_memory_is_reported(tmp_path: Path, image: Path) -> None:
    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            controller = await node.task(GREEDY_SCRIPT, limits=Resources(memory_bytes=32 << 20))
            await controller.prepare()
            await controller.start()
            await check_memory_kills(controller)

    run_async(scenario())


def test_container_is_measured_and_runs_metric_commands(tmp_path: Path, image: Path) -> None:
    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            controller = await node.task(BUSY_SCRIPT, ContainerSpec(dir="/tmp", user="1000"))
            await controller.prepare()
            await controller.start()
            await check_usage(controller)
            await check_metric_commands(controller)

    run_async(scenario())


def test_invalid_spec_is_rejected_with_reason(tmp_path: Path, image: Path) -> None:
    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            for container, error, pattern in (
                (ContainerSpec(tty=True), Unsupported, "container.tty"),
                (ContainerSpec(devices=("acme.com/gpu=0",)), Unsupported, "container.devices"),
                (ContainerSpec(mounts=(Mount(type=MountType.NPIPE, target="/x"),)), Unsupported, r"mounts\[0\]\.type"),
                (ContainerSpec(image="nginx"), Rejected, "must be a directory on this node"),
                (ContainerSpec(user="nobody-here"), Rejected, "has no user"),
                (ContainerSpec(devices=("/dev/no-such-device",)), Rejected, "no-such-device"),
                (
                    ContainerSpec(mounts=(Mount(type=MountType.VOLUME, source="../x", target="/x"),)),
                    Rejected,
                    "not a valid volume name",
                ),
            ):
                controller = await node.task("true", container)
                with pytest.raises(error, match=pattern):
                    await controller.prepare()
                await controller.remove()
            missing_bind = await node.task("true", ContainerSpec(mounts=(Mount(source="/no/such/place", target="/x"),)))
            await missing_bind.prepare()
            with pytest.raises(Failed, match="no such file"):
                await missing_bind.start()

    run_async(scenario())


def test_container_stops_when_runtime_dies(tmp_path: Path, image: Path) -> None:
    """The task then fails, and a replacement is started."""

    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            task = await node.task("trap '' TERM; while :; do sleep 0.1; done")
            await task.prepare()
            await task.start()
            state = msgspec.json.decode((await task.runtime.run_command("state", task._id)).stdout)
            os.kill((await task.inspect()).pid, signal.SIGKILL)
            assert (await task.wait()).signal == signal.SIGKILL
            assert not is_alive(state["pid"])

    run_async(scenario())


@pytest.mark.ci
def test_network_none_has_only_loopback(tmp_path: Path, image: Path) -> None:
    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            alone = await node.task("tail -n +3 /proc/net/dev | cut -d: -f1", options={"network": "none"})
            assert [name.strip() for name in await node.output(alone)] == ["lo"]

    run_async(scenario())


def test_exec_resolves_user_in_container_and_task_stops_on_real_time_signal(tmp_path: Path, image: Path) -> None:
    async def scenario() -> None:
        async with oci_node(tmp_path, image) as node:
            script = "trap 'exit 5' 37; echo > /tmp/ready; while :; do sleep 0.1; done"
            task = await node.task(script, ContainerSpec(stop_signal="SIGRTMIN+3"))
            await task.prepare()
            await task.start()
            script_to_run = "until [ -e /tmp/ready ]; do sleep 0.1; done; busybox id -u; busybox id -g"
            inside = await task.open_exec(Command(argv=("/bin/sh", "-c", script_to_run), user="worker"))
            assert b"".join([chunk async for _, chunk in inside.output()]) == b"1000\n1001\n"
            await inside.close()
            with pytest.raises(Failed, match="has no user 'nobody-here'"):
                await task.open_exec(Command(argv=("true",), user="nobody-here"))
            await task.shutdown(10.0)
            assert (await task.wait()).code == 5
            await task.remove()

    run_async(scenario())
