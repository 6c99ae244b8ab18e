"""Tests the process driver with real processes: ports, files, logs, users, limits, and recovery after the agent or
taskd exits.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import signal
import socket
import stat
import sys
from contextlib import aclosing
from pathlib import Path

import msgspec
import pytest

from swarmbus.agent.core.task_bundle import Payload, PayloadKind
from swarmbus.agent.drivers.api import (
    AlreadyPrepared,
    AlreadyStarted,
    Command,
    ExecSession,
    Rejected,
    SupportsExec,
    SupportsSignal,
    SupportsStats,
    TaskGone,
    Unsupported,
)
from swarmbus.agent.drivers.process.task_logs import LogReader
from swarmbus.agent.drivers.task_files import TaskFile, TaskFileStore
from swarmbus.agent.drivers.task_ports import FIRST_PORT, LAST_PORT
from swarmbus.agent.shell.health import run_command
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    FileTarget,
    GenericResource,
    Mount,
    PortConfig,
    Privileges,
    ResourceRequirements,
    Resources,
    SecretReference,
    SecretSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import LogStream, PublishMode
from swarmbus.kit.runtime.dynamic_users import get_tasks_group_id
from tests.support.components.process_tasks import (
    ProcessDriverHarness,
    bundle_of,
    lines_of,
    logged,
    run,
    shell,
    text_of,
)
from tests.support.components.taskd_harness import is_alive
from tests.support.waiting import DEADLINE_S, eventually, scaled

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
FOREVER = "while :; do sleep 1; done"


def test_task_is_prepared_started_and_removed_with_its_directories() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.running(bundle_of("t1", shell("echo hello; pwd; exit 7")))
        end = await controller.wait()
        assert (end.code, end.ok, end.status) == (7, False, 7)
        assert end.finished_at > 0
        assert await text_of(controller) == ["hello", str(shop.state_dir / "worker/process/t1/work")]
        await controller.remove()
        assert not (shop.state_dir / "worker/process/t1").exists()
        assert not (shop.state_dir / "worker/tasks/t1").exists()

    run(work)


def test_missing_command_is_distinguished_from_failed_command() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.running(bundle_of("t1", ContainerSpec(command=("/no/such/program",))))
        end = await controller.wait()
        assert (end.code, "not found" in end.reason) == (127, True)
        await controller.remove()

    run(work)


def test_every_operation_is_idempotent() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        bundle = bundle_of("t1", shell(FOREVER))
        controller = await shop.running(bundle)
        with pytest.raises(AlreadyPrepared):
            await controller.prepare()
        with pytest.raises(AlreadyStarted):
            await controller.start()
        for _ in range(2):
            await controller.shutdown(5.0)
            await controller.terminate()
        assert (await controller.wait()).signal == (await controller.wait()).signal == signal.SIGTERM
        with pytest.raises(AlreadyStarted):
            await controller.start()
        for _ in range(2):
            await controller.remove()
            await controller.shutdown(1.0)
            await controller.terminate()
        with pytest.raises(TaskGone):
            await controller.wait()
        with pytest.raises(TaskGone):
            await controller.inspect()

    run(work)


def test_taskd_is_not_started_for_nonexistent_task() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.controller(bundle_of("t1", shell("exit 0")))
        await controller.remove()
        await controller.shutdown(1.0)
        assert [found async for found in shop.driver.recover()] == []
        assert (await anext(shop.driver.fingerprint())).healthy
        assert not (shop.state_dir / "run/taskd.sock").exists()

    run(work)


def test_ports_are_allocated_passed_to_task_and_reported() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        ports = (
            PortConfig(name="web-ui", target_port=80, published_port=8080),
            PortConfig(target_port=443),
            PortConfig(name="fixed", target_port=9000, published_port=19999, publish_mode=PublishMode.HOST),
        )
        container = ContainerSpec(
            command=("sh", "-c", 'echo "$PORT $PORT_WEB_UI $PORT_FIXED $COPY $*"', "-"),
            args=("{{.Task.Port}}", '{{.Task.Port "fixed"}}'),
            env=('COPY={{.Task.Port "web-ui"}}',),
        )
        controller = await shop.running(bundle_of("t1", container, ports=ports))
        await controller.wait()
        first, second, third = (await controller.inspect()).ports
        assert (first.target_port, second.target_port, third.target_port) == (80, 443, 9000)
        assert third.port == 19999
        assert first.port != second.port
        assert all(FIRST_PORT <= status.port <= LAST_PORT for status in (first, second))
        assert await text_of(controller) == [f"{first.port} {first.port} 19999 {first.port} {first.port} 19999"]

    run(work)


def test_task_can_use_port_template_without_published_port() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        container = ContainerSpec(command=("echo", "{{.Task.Port}}"))
        controller = await shop.running(bundle_of("t1", container))
        await controller.wait()
        (line,) = await text_of(controller)
        assert FIRST_PORT <= int(line) <= LAST_PORT
        assert (await controller.inspect()).ports == ()

    run(work)


def test_port_allocation_skips_used_and_allocated_ports() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        ports = (PortConfig(target_port=80),)
        first = await shop.running(bundle_of("t1", shell(FOREVER), ports=ports))
        taken = (await first.inspect()).ports[0].port
        with socket.socket() as other_socket:
            other_socket.bind(("127.0.0.1", FIRST_PORT + (taken + 1 - FIRST_PORT) % (LAST_PORT - FIRST_PORT + 1)))
            other_socket.listen()
            second = await shop.running(bundle_of("t2", shell(FOREVER), ports=ports))
            assert (await second.inspect()).ports[0].port not in {taken, other_socket.getsockname()[1]}
        await shop.unload(politely=False)
        await shop.load()
        assert (await (await shop.controller(bundle_of("t1", shell("")))).inspect()).ports[0].port == taken
        third = await shop.running(bundle_of("t3", shell(FOREVER), ports=ports))
        assert (await third.inspect()).ports[0].port != taken

    run(work)


@pytest.mark.ci
def test_secret_and_config_files_are_private_and_removed_with_task() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        secret = Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name="key"), data=b"hush"))
        config = Config(id=ConfigId("c1"), spec=ConfigSpec(annotations=Annotations(name="conf"), data=b"a=1"))
        container = ContainerSpec(
            command=(
                "sh",
                "-c",
                'cat "$SWARMBUS_SECRETS_DIR/key" "$SWARMBUS_CONFIGS_DIR/app/conf"; echo; dirname "$SWARMBUS_SECRETS_DIR"; '
                "until [ -e seen ]; do sleep 0.01; done",
            ),
            secrets=(
                SecretReference(secret_id=secret.id, secret_name="key", target=FileTarget(name="key", mode=0o400)),
            ),
            configs=(ConfigReference(config_id=config.id, config_name="conf", target=FileTarget(name="app/conf")),),
        )
        bundle = bundle_of("t1", container, secrets=(secret,), configs=(config,))
        controller = await shop.controller(bundle)
        await controller.prepare()
        # In-memory files are lost in a host reboot, and are recreated.
        TaskFileStore.of(shop.state_dir).remove("t1")
        await controller.start()
        await eventually(lambda: len(lines_until_now(shop, "t1")) == 2)
        text, directory = lines_until_now(shop, "t1")
        assert text == "husha=1"
        top = Path(directory)
        assert permissions(top) == 0o700
        assert permissions(top / "secrets/key") == 0o400
        assert top.name == "t1"
        (shop.state_dir / "worker/process/t1/work/seen").touch()
        await controller.wait()
        assert not top.exists(), "an exited task's secrets must be deleted"
        await controller.remove()
        assert not top.parent.exists()

    run(work)


def lines_until_now(shop: ProcessDriverHarness, task_id: str) -> list[str]:
    return [line.data.decode() for line in LogReader(shop.state_dir / "worker/tasks" / task_id).read()]


def test_config_templates_expand_ports_variables_and_secrets() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        secret = Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name="key"), data=b"hush"))
        text = b'slot {{.Task.Slot}} port {{.Task.Port}} {{env "COLOUR"}} {{secret "key"}}'
        spec = ConfigSpec(annotations=Annotations(name="conf"), data=text, templating="golang")
        config = Config(id=ConfigId("c1"), spec=spec)
        container = ContainerSpec(
            command=("sh", "-c", 'cat "$SWARMBUS_CONFIGS_DIR/conf"; echo; echo $PORT'),
            env=("COLOUR=red",),
            secrets=(SecretReference(secret_id=secret.id, secret_name="key", target=FileTarget(name="key")),),
            configs=(ConfigReference(config_id=config.id, config_name="conf", target=FileTarget(name="conf")),),
        )
        controller = await shop.running(bundle_of("t1", container, secrets=(secret,), configs=(config,)))
        await controller.wait()
        filled, port = await text_of(controller)
        assert filled == f"slot 1 port {port} red hush"

    run(work)


@pytest.mark.ci
def test_secret_is_never_written_to_disk() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        on_disk = TaskFileStore(state_dir=shop.state_dir, in_memory=False)
        key = Payload(kind=PayloadKind.SECRET, target=FileTarget(name="key"), data=b"hush", sensitive=True)
        conf = Payload(kind=PayloadKind.CONFIG, target=FileTarget(name="conf"), data=b"a=1", sensitive=False)
        with pytest.raises(Rejected, match="no in-memory file system"):
            on_disk.write("t1", [TaskFile("secrets/key", key, key.data)], None)
        on_disk.write("t1", [TaskFile("configs/conf", conf, conf.data)], None)
        assert (on_disk.get_task_directory("t1") / "configs/conf").read_bytes() == b"a=1"
        on_disk.remove("t1")

    run(work)


def test_allocated_generic_resources_are_passed_as_variables() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        container = ContainerSpec(command=("sh", "-c", "echo $SWARMBUS_RESOURCE_GPU $DOCKER_RESOURCE_SSD"))
        bundle = bundle_of("t1", container)
        allocated = (GenericResource(kind="gpu", names=("a", "b")), GenericResource(kind="SSD", count=2))
        task = msgspec.structs.replace(bundle.task, generic=allocated)
        controller = await shop.running(dataclasses.replace(bundle, task=task))
        await controller.wait()
        assert await text_of(controller) == ["a,b 2"]

    run(work)


@pytest.mark.ci
def test_secret_file_cannot_escape_its_directory() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        secret = Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name="key"), data=b"hush"))
        for name in ("../../escape", "/etc/escape"):
            use = SecretReference(secret_id=secret.id, secret_name="key", target=FileTarget(name=name))
            controller = await shop.controller(
                bundle_of("t1", ContainerSpec(command=("true",), secrets=(use,)), secrets=(secret,))
            )
            with pytest.raises(Rejected, match="inside their own directory"):
                await controller.prepare()
            await controller.remove()

    run(work)


def test_unsupported_fields_are_rejected_and_named_in_error() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        for container, spec, field in (
            (ContainerSpec(hostname="h"), TaskSpec(), "container.hostname (without isolation sandbox)"),
            (
                ContainerSpec(isolation="none", mounts=(Mount(target="/x", source="/y"),)),
                TaskSpec(),
                "container.mounts[0] (with isolation none)",
            ),
            (
                ContainerSpec(privileges=Privileges(seccomp_mode="unconfined")),
                TaskSpec(),
                "container.privileges.seccomp_mode",
            ),
            (ContainerSpec(isolation="vm"), TaskSpec(), "container.isolation"),
            (ContainerSpec(), TaskSpec(log_driver=DriverConfig(name="syslog")), "log_driver"),
            (ContainerSpec(), TaskSpec(resources=ResourceRequirements(swap_bytes=1)), "resources.swap_bytes"),
            (ContainerSpec(), TaskSpec(driver_options={"colour": "red"}), "driver_options.colour"),
        ):
            controller = await shop.controller(bundle_of("t1", container, spec=spec))
            with pytest.raises(Unsupported) as caught:
                await controller.prepare()
            assert caught.value.fields == (field,)
        assert not (shop.state_dir / "worker/process/t1").exists()

    run(work)


def test_invalid_spec_is_rejected_with_reason() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        for container, options, reason in (
            (ContainerSpec(), {}, "needs a command"),
            (ContainerSpec(command=("true",), dir="/nonexistent"), {}, "no directory /nonexistent"),
            (ContainerSpec(command=("true",), stop_signal="SIGNOPE"), {}, "not a valid signal"),
            (ContainerSpec(command=("true",), user="nobody-here"), {}, "no user 'nobody-here'"),
            (ContainerSpec(command=("true",)), {"log_files_max": "one"}, "log_files_max"),
            (ContainerSpec(command=("true",)), {"log_files_max": "1"}, "at least 2 files"),
        ):
            controller = await shop.controller(bundle_of("t1", container, spec=TaskSpec(driver_options=options)))
            with pytest.raises(Rejected, match=reason):
                await controller.prepare()

    run(work)


@needs_root
@pytest.mark.ci
def test_user_groups_directory_and_privileges_are_applied() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        container = ContainerSpec(
            command=("sh", "-c", 'id -un; id -G; pwd; echo "$USER $HOME"; grep NoNewPrivs /proc/self/status'),
            user="daemon",
            groups=("adm", "4242"),
            dir="/usr",
            privileges=Privileges(no_new_privileges=True),
        )
        controller = await shop.running(bundle_of("t1", container))
        await controller.wait()
        groups = f"1 4 4242 {get_tasks_group_id()}"
        assert await text_of(controller) == ["daemon", groups, "/usr", "daemon /usr/sbin", "NoNewPrivs:\t1"]
        own = await shop.running(bundle_of("t2", ContainerSpec(command=("sh", "-c", "touch mine && ls"), user="65534")))
        assert (await own.wait()).ok
        assert await text_of(own) == ["mine"]

    run(work)


@needs_root
def test_oom_kill_is_distinguished_from_other_kill() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        async for fingerprint in shop.driver.fingerprint():
            if "memory" in fingerprint.unenforced:
                pytest.skip("this host has no memory cgroup controller")
            break
        spec = TaskSpec(resources=ResourceRequirements(limits=Resources(memory_bytes=32 << 20)))
        greedy = ContainerSpec(command=(sys.executable, "-c", "x = b'x' * (256 << 20)"))
        end = await (await shop.running(bundle_of("t1", greedy, spec=spec))).wait()
        assert (end.oom, end.signal) == (True, signal.SIGKILL)
        assert "memory" in end.reason
        killed = await shop.running(bundle_of("t2", shell(FOREVER), spec=spec))
        await killed.terminate()
        end = await killed.wait()
        assert (end.oom, end.signal) == (False, signal.SIGKILL)

    run(work)


def test_custom_stop_signal_is_sent_and_kill_follows_grace_period() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        graceful = ContainerSpec(
            command=("sh", "-c", f"trap 'exit 12' INT; echo armed; {FOREVER.replace('1', '0.02')}"), stop_signal="int"
        )
        controller = await shop.running(bundle_of("t1", graceful))
        await logged(controller, "armed")
        await controller.shutdown(20.0)
        assert (await controller.wait()).code == 12
        stubborn = await shop.running(bundle_of("t2", shell(f"trap '' TERM; echo armed; {FOREVER}")))
        await logged(stubborn, "armed")
        await stubborn.shutdown(0.1)
        assert (await stubborn.wait()).signal == signal.SIGKILL

    run(work)


def test_logs_filter_by_tail_since_and_stream() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        # The streams are separate pipes, so their order is fixed only if each line is logged before the next is written.
        script = (
            "after() { until [ -e $1 ]; do sleep 0.01; done; }; echo a; after a; echo b >&2; after b; echo c; printf d"
        )
        controller = await shop.running(bundle_of("t1", shell(script)))
        for text in "ab":
            await logged(controller, text)
            (shop.state_dir / "worker/process/t1/work" / text).touch()
        await controller.wait()
        lines = await lines_of(controller)
        assert [(line.stream, line.data) for line in lines] == [
            (LogStream.STDOUT, b"a"),
            (LogStream.STDERR, b"b"),
            (LogStream.STDOUT, b"c"),
            (LogStream.STDOUT, b"d"),
        ]
        assert await text_of(controller, LogOptions(tail=2)) == ["c", "d"]
        assert await text_of(controller, LogOptions(tail=0)) == []
        assert await text_of(controller, LogOptions(since=lines[1].timestamp)) == ["b", "c", "d"]
        assert await text_of(controller, LogOptions(streams=(LogStream.STDERR,))) == ["b"]

    run(work)


def test_logs_without_follow_return_when_task_outpaces_reader() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        spec = TaskSpec(driver_options={"log_bytes_max": "65536"})
        controller = await shop.running(bundle_of("t1", shell("exec yes"), spec=spec))
        await logged(controller, "y")
        async with asyncio.timeout(scaled(DEADLINE_S)):
            assert await text_of(controller, LogOptions(tail=2)) == ["y", "y"]
            assert set(await text_of(controller, LogOptions())) == {"y"}

    run(work)


def test_following_logs_misses_no_line_despite_rotation_and_taskd_kill() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        count = 3000
        script = f"n=0; while [ $n -lt {count} ]; do echo line $n; n=$((n+1)); [ $((n % 100)) = 0 ] && sleep 0.02; done; exit 0"
        # Keep enough files for all lines, because a slow reader loses the segments that are rotated away.
        spec = TaskSpec(driver_options={"log_bytes_max": "4096", "log_files_max": "20"})
        controller = await shop.running(bundle_of("t1", shell(script), spec=spec))
        following = asyncio.ensure_future(text_of(controller, LogOptions(follow=True)))
        await eventually(lambda: len(shop.worker_dir.log("t1")) > 1000)
        taskd = shop.worker_dir.taskd()
        os.kill(taskd, signal.SIGKILL)
        assert (await controller.wait()).code == 0
        assert await following == [f"line {n}" for n in range(count)]
        assert len(list((shop.state_dir / "worker/tasks/t1").glob("log.??????"))) > 4

    run(work)


def test_log_follow_ends_when_task_is_removed() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.running(bundle_of("t1", shell(f"echo hi; {FOREVER}")))
        following = asyncio.ensure_future(text_of(controller, LogOptions(follow=True)))
        await logged(controller, "hi")
        await controller.remove()
        assert await following == ["hi"]

    run(work)


@pytest.mark.parametrize("politely", [True, False])
def test_tasks_survive_agent_exit_and_are_recovered(politely: bool) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        gate = shop.state_dir / "gate"
        os.mkfifo(gate)
        await shop.running(bundle_of("t1", shell(f"read word <{gate}; exit 5")))
        lasting = await shop.running(bundle_of("t2", shell(FOREVER)))
        pid = (await lasting.inspect()).pid
        await (await shop.controller(bundle_of("t3", shell("")))).prepare()
        await shop.unload(politely=politely)
        gate.write_text("go\n")
        await eventually((shop.state_dir / "worker/tasks/t1/exit.json").exists)
        await shop.load()
        found = {item.task_id: item for item in [item async for item in shop.driver.recover()]}
        assert {task_id: item.running for task_id, item in found.items()} == {"t1": False, "t2": True, "t3": False}
        controller = await shop.driver.controller(bundle_of("t1", shell("")), found["t1"].handle)  # type: ignore[index]
        with pytest.raises(AlreadyStarted):
            await controller.start()
        assert (await controller.wait()).code == 5
        assert is_alive(pid)
        await shop.driver.discard(found["t2"])  # type: ignore[index]
        assert not is_alive(pid)
        await shop.driver.discard(found["t3"])  # type: ignore[index]
        assert not (shop.state_dir / "worker/process/t3").exists()

    run(work)


def test_last_output_is_kept_when_task_exits_while_taskd_is_down() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        gate = shop.state_dir / "gate"
        os.mkfifo(gate)
        controller = await shop.running(bundle_of("t1", shell(f"echo first; read word <{gate}; echo last; exit 3")))
        await logged(controller, "first")
        waiting = asyncio.ensure_future(controller.wait())
        await asyncio.sleep(0)
        pid = (await controller.inspect()).pid
        taskd = shop.worker_dir.taskd()
        # Block the event loop, so that the task exits before the driver notices that taskd is dead.
        os.kill(taskd, signal.SIGKILL)
        gate.write_text("go\n")
        end_by = asyncio.get_running_loop().time() + scaled(10)
        while is_alive(pid):
            assert asyncio.get_running_loop().time() < end_by
        assert (await waiting).code == 3
        assert await text_of(controller) == ["first", "last"]

    run(work)


def test_exec_runs_inside_task_and_leaves_no_processes() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        container = ContainerSpec(command=("sh", "-c", f"touch here; {FOREVER}"), env=("COLOUR=red",))
        controller = await shop.running(bundle_of("t1", container))
        assert isinstance(controller, SupportsExec)
        await eventually((shop.state_dir / "worker/process/t1/work/here").exists)
        script = "ls; echo $COLOUR $MORE; read line; echo got $line; echo oops >&2; exit 3"
        session = await controller.open_exec(Command(argv=("sh", "-c", script), env=("MORE=blue",), input=True))
        await session.write(b"a word\n")
        await session.close_input()
        output = await read_output(session)
        assert output == {LogStream.STDOUT: b"here\nred blue\ngot a word\n", LogStream.STDERR: b"oops\n"}
        assert await session.wait() == 3
        await session.close()
        with pytest.raises(TimeoutError):
            await run_command(controller, ("sh", "-c", "sleep 100000 & sleep 100000"), 0.2)
        assert isinstance(controller, SupportsStats)
        async with asyncio.timeout(scaled(10.0)):
            while (await controller.stats()).pids > 2:  # noqa: ASYNC110 - killed processes take a moment to exit, and there is no notification
                await asyncio.sleep(0.01)
        missing = await run_command(controller, ("no-such-program",), 10)
        assert missing.code == 127

    run(work)


def test_exec_command_shares_resource_limits_of_task_and_stops_with_it() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.running(bundle_of("t1", shell(FOREVER)))
        assert isinstance(controller, SupportsExec)
        session = await controller.open_exec(Command(argv=("sh", "-c", "cat /proc/self/cgroup; sleep 100000")))
        async with aclosing(session.output()) as chunks:
            _, groups = await anext(chunks)
            if (await shop.driver.fingerprint().__anext__()).attributes["process.kill_by"] != "process-group":
                assert b"/t1" in groups
                await controller.terminate()
                assert await session.wait() == 137
        await session.close()

    run(work)


def test_exec_with_terminal_supports_interrupt_and_resize() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.running(bundle_of("t1", shell(FOREVER)))
        assert isinstance(controller, SupportsExec)
        session = await controller.open_exec(
            Command(
                argv=("sh", "-c", "trap 'stty size; exit 4' INT; echo ready; while :; do sleep 0.05; done"),
                terminal=True,
                input=True,
            )
        )
        await session.resize(33, 101)
        output = b""
        async with aclosing(session.output()) as chunks:
            async for stream, chunk in chunks:
                assert stream is LogStream.STDOUT
                output += chunk
                if b"ready" in output and b"^C" not in output:
                    await session.write(b"\x03")
        assert await session.wait() == 4
        assert b"33 101" in output
        await session.close()

    run(work)


async def read_output(session: ExecSession) -> dict[LogStream, bytes]:
    output: dict[LogStream, bytes] = {}
    async with aclosing(session.output()) as chunks:
        async for stream, chunk in chunks:
            output[stream] = output.get(stream, b"") + chunk
    return output


def test_process_task_supports_signals_and_stats() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.running(
            bundle_of("t1", shell(f"trap 'echo got; exit 0' USR2; echo armed; {FOREVER.replace('1', '0.02')}"))
        )
        await logged(controller, "armed")
        assert isinstance(controller, SupportsStats)
        assert (await controller.stats()).pids >= 1
        assert isinstance(controller, SupportsSignal)
        await controller.signal(signal.SIGUSR2)
        assert (await controller.wait()).code == 0

    run(work)


def test_process_driver_reports_its_health_its_kill_method_and_limits_it_cannot_enforce() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        async for fingerprint in shop.driver.fingerprint():
            assert fingerprint.healthy
            assert fingerprint.attributes["process.kill_by"] in {"cgroup", "freezer", "process-group"}
            assert set(fingerprint.unenforced) <= {"cpu", "memory", "pids"}
            break

    run(work)


def permissions(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)
