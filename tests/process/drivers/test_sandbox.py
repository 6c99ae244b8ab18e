"""Tests sandboxed process tasks: file visibility, privileges, signals, exec, and exit statuses."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import aclosing
from pathlib import Path

import pytest

from swarmbus.agent.drivers.api import (
    Command,
    Controller,
    Rejected,
    SupportsExec,
    SupportsLogs,
    SupportsSignal,
    Unsupported,
)
from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.agent.shell.health import run_command
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    FileTarget,
    Mount,
    ResourceRequirements,
    Resources,
    SecretReference,
    SecretSpec,
    TaskSpec,
    Ulimit,
)
from swarmbus.kit.model.states import MountType
from tests.support.components.process_tasks import ProcessDriverHarness, bundle_of, run, text_of
from tests.support.running import run_async
from tests.support.waiting import scaled

pytestmark = [pytest.mark.ci, pytest.mark.system]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture(autouse=True)
def _require_sandbox() -> None:
    if reason := run_async(sandbox.unavailable_reason()):
        pytest.skip(f"this host doesn't support sandboxes: {reason}")


def sandboxed(script: str, **fields: object) -> ContainerSpec:
    return ContainerSpec(command=("sh", "-c", script), isolation="sandbox", **fields)  # type: ignore[arg-type]


async def run_task(
    shop: ProcessDriverHarness, name: str, container: ContainerSpec, spec: TaskSpec = TaskSpec()
) -> list[str]:
    """Run a task to completion and return its output."""
    controller = await shop.running(bundle_of(name, container, spec=spec))
    await controller.wait()
    return await text_of(controller)


def test_sandbox_has_its_own_process_namespace_hostname_and_temporary_files(tmp_path: Path) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        script = (
            f"hostname; echo /proc/[0-9]*; ls -A /tmp /run /dev/shm; ls {tmp_path} 2>&1 | tail -1; touch here && ls"
        )
        lines = await run_task(shop, "t1", sandboxed(script, hostname="box-{{.Task.Slot}}"))
        assert lines[0] == "box-1"
        assert len(lines[1].split()) <= 4, "only the sandbox's init, shell, and commands may be visible"
        assert lines[-1] == "here"
        assert "No such file" in lines[-2], "the node's /tmp must not be visible"
        lines = await run_task(shop, "t2", sandboxed("hostname; pwd"))
        assert lines == ["t2", str(shop.state_dir / "worker/process/t2/work")]

    run(work)


def test_sandbox_sees_host_files_read_only_and_not_node_state() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        (shop.state_dir / "key.pem").write_text("the node's key")
        script = (
            "test -r /etc/passwd && echo reads; touch /etc/x /usr/x /x 2>/dev/null || echo unchanged; "
            f"cat {shop.state_dir}/key.pem 2>/dev/null || echo hidden; ls -A {shop.state_dir}/run; "
            f"touch {shop.state_dir}/x 2>/dev/null || echo still"
        )
        assert await run_task(shop, "t1", sandboxed(script)) == ["reads", "unchanged", "hidden", "still"]
        script = "touch here 2>/dev/null || echo unchanged; touch /tmp/x 2>/dev/null || echo unchanged"
        assert await run_task(shop, "t2", sandboxed(script, read_only=True)) == ["unchanged", "unchanged"]

    run(work, parent=Path("/var/tmp"))  # A sandbox would hide a directory in /tmp anyway.


@needs_root
def test_root_in_sandbox_has_only_default_container_capabilities() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        script = (
            "grep CapEff /proc/self/status; mount -o remount,rw / 2>/dev/null || echo no mount; "
            # Write the existing value, in case the write ever succeeds.
            "old=$(cat /proc/sys/kernel/core_pattern); "
            '(echo "$old" >/proc/sys/kernel/core_pattern) 2>/dev/null || echo no kernel; '
            "head -c1 /proc/kcore 2>/dev/null; ls -A /sys/firmware; "
            "mknod /tmp/disk b 8 0 2>/dev/null && head -c1 /tmp/disk 2>/dev/null || echo no disk"
        )
        mask = "CapEff:\t00000000a80425fb"  # the default capability set of containers
        assert await run_task(shop, "t1", sandboxed(script)) == [mask, "no mount", "no kernel", "no disk"]
        container = sandboxed("grep CapEff /proc/self/status", capability_drop=("ALL",), capability_add=("net_raw",))
        assert await run_task(shop, "t2", container) == ["CapEff:\t0000000000002000"]
        container = sandboxed("id -u; grep CapEff /proc/self/status; echo x >/dev/stdout", user="65534")
        assert await run_task(shop, "t3", container) == ["65534", "CapEff:\t0000000000000000", "x"]

        controller = await shop.running(bundle_of("t4", sandboxed("echo up; sleep 1000", capability_drop=("ALL",))))
        result = await run_command(as_exec_controller(controller), ("grep", "CapEff", "/proc/self/status"), 10.0)
        assert result.output == b"CapEff:\t0000000000000000\n", (
            "a command must not have more capabilities than its task"
        )

    run(work)


def as_exec_controller(controller: Controller) -> SupportsExec:
    assert isinstance(controller, SupportsExec)
    return controller


@needs_root
def test_new_volume_belongs_to_task_user() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        mounts = (Mount(type=MountType.VOLUME, source="data", target="/data"),)
        for number in range(2):
            written = sandboxed("echo x >>/data/file; wc -l </data/file", user="65534", mounts=mounts)
            assert await run_task(shop, f"t{number}", written) == [str(number + 1)]

    run(work)


def test_sandbox_mounts_appear_at_their_targets(tmp_path: Path) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        (tmp_path / "data").mkdir()
        (tmp_path / "data" / "file").write_text("from the node")
        mounts = (
            Mount(source=str(tmp_path / "data"), target="/data", read_only=True),
            Mount(source=str(tmp_path / "data"), target="/srv/deeply/nested"),
            Mount(type=MountType.VOLUME, source="kept", target="/opt/kept"),
            Mount(type=MountType.VOLUME, target="/data/own"),
            Mount(type=MountType.TMPFS, target="/scratch", tmpfs_size_bytes=1 << 20, tmpfs_mode=0o700),
            Mount(source=str(tmp_path / "made" / "here"), target="/opt/made", create_mountpoint=True),
        )
        (tmp_path / "data" / "own").mkdir()
        script = (
            "cat /data/file; echo; touch /data/x 2>/dev/null || echo read-only; cat /srv/deeply/nested/file; echo; "
            "echo new >/srv/deeply/nested/file; echo more >>/opt/kept/list; cat /opt/kept/list; "
            "touch /data/own/x; stat -c %a /scratch; df -k /scratch | tail -1 | tr -s ' ' | cut -d' ' -f2; ls -d /srv/deeply /usr/bin"
        )
        expected = ["from the node", "read-only", "from the node", "more", "700", "1024", "/srv/deeply", "/usr/bin"]
        assert await run_task(shop, "t1", sandboxed(script, mounts=mounts)) == expected
        assert (tmp_path / "data" / "file").read_text() == "new\n"
        assert not Path("/srv/deeply").exists(), "mount targets must not be created on the node"
        assert (tmp_path / "made" / "here").is_dir(), "a mount that requests its source directory must create it"
        again = sandboxed("cat /opt/kept/list", mounts=mounts[2:3])
        assert await run_task(shop, "t2", again) == ["more"], "a named volume must keep its data"

    run(work)


def test_sandbox_secrets_are_visible_only_to_their_task() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        secret = Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name="key"), data=b"open sesame"))
        use = SecretReference(secret_id=SecretId("s1"), secret_name="key", target=FileTarget(name="key"))
        container = sandboxed('cat "$SWARMBUS_SECRETS_DIR/key"; echo; echo /dev/shm/*/*', secrets=(use,))
        controller = await shop.running(bundle_of("t1", container, secrets=(secret,)))
        other = await shop.running(bundle_of("t2", sandboxed("ls -A /dev/shm"), secrets=(secret,)))
        assert (await controller.wait()).ok
        await other.wait()
        assert (await text_of(controller))[0] == "open sesame"
        assert (await text_of(controller))[1].endswith("/t1")
        assert await text_of(other) == []

    run(work)


def test_signals_reach_sandboxed_task_and_exit_is_reported() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        script = 'trap "exit 7" TERM; trap "echo usr1" USR1; echo up; while :; do sleep 0.05; done'
        controller = await shop.running(bundle_of("t1", sandboxed(script)))
        await wait_for_lines(controller, ["up"])
        assert isinstance(controller, SupportsSignal)
        await controller.signal(signal.SIGUSR1)
        await wait_for_lines(controller, ["up", "usr1"])
        await controller.shutdown(20.0)
        assert (await controller.wait()).code == 7
        stubborn = await shop.running(bundle_of("t2", sandboxed('trap "" TERM; echo up; sleep 1000')))
        await wait_for_lines(stubborn, ["up"])
        await stubborn.shutdown(0.1)
        assert (await stubborn.wait()).status == 128 + signal.SIGKILL

    run(work)


async def wait_for_lines(controller: Controller, lines: list[str]) -> None:
    """Wait until a task has written these lines."""
    assert isinstance(controller, SupportsLogs)
    seen: list[str] = []
    async with asyncio.timeout(scaled(20.0)), aclosing(controller.logs(LogOptions(follow=True))) as batches:
        async for batch in batches:
            seen += [line.data.decode() for line in batch]
            if seen == lines:
                return
    raise AssertionError(f"it wrote {seen}")


def test_exec_enters_sandbox() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.running(
            bundle_of("t1", sandboxed("echo mine >/tmp/file; echo up; sleep 1000", hostname="box"))
        )
        await wait_for_lines(controller, ["up"])
        result = await run_command(
            as_exec_controller(controller), ("sh", "-c", "hostname; cat /tmp/file; pwd; cat /proc/1/comm"), 10.0
        )
        work_dir = shop.state_dir / "worker/process/t1/work"
        assert result.output.decode().splitlines() == ["box", "mine", str(work_dir), "bwrap"]
        assert (await run_command(as_exec_controller(controller), ("sh", "-c", "exit 9"), 10.0)).code == 9
        session = await as_exec_controller(controller).open_exec(Command(argv=("sleep", "1000"), dir="/tmp"))
        await session.close()
        await controller.terminate()

    run(work)


@pytest.mark.parametrize("slow_step", ["taskd.processes.all_pids", "drivers.process.spec.build_taskd_spec"])
def test_repeated_exec_does_not_inspect_host(slow_step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """These steps block the agent's event loop, which also relays the renewals of a database's lease."""

    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.running(bundle_of("t1", sandboxed("echo up; sleep 1000", hostname="box")))
        await wait_for_lines(controller, ["up"])
        await run_command(as_exec_controller(controller), ("true",), 10.0)
        with monkeypatch.context() as patch:
            patch.delattr(f"swarmbus.agent.{slow_step}")
            assert (await run_command(as_exec_controller(controller), ("hostname",), 10.0)).output == b"box\n"
        await controller.terminate()

    run(work)


@needs_root
def test_oom_kill_is_reported_in_sandbox() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        async for fingerprint in shop.driver.fingerprint():
            if "memory" in fingerprint.unenforced:
                pytest.skip("this host has no memory cgroup controller")
            break
        spec = TaskSpec(resources=ResourceRequirements(limits=Resources(memory_bytes=32 << 20)))
        controller = await shop.running(bundle_of("t1", sandboxed("head -c 200m /dev/zero | tail"), spec=spec))
        assert (await controller.wait()).oom

    run(work)


def test_ulimits_apply_with_and_without_sandbox() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        limits = (Ulimit(name="nofile", soft=100, hard=200), Ulimit(name="core", soft=0, hard=0))
        for name, isolation in (("t1", "none"), ("t2", "sandbox")):
            command = ("sh", "-c", "ulimit -n; ulimit -H -n; ulimit -c")
            container = ContainerSpec(command=command, isolation=isolation, ulimits=limits)
            assert await run_task(shop, name, container) == ["100", "200", "0"]
        controller = await shop.controller(
            bundle_of("t3", ContainerSpec(command=("true",), ulimits=(Ulimit(name="pid", soft=1, hard=1),)))
        )
        with pytest.raises(Rejected, match=r"container\.ulimits\[0\]\.name: 'pid' must be one of"):
            await controller.prepare()

    run(work)


def test_invalid_sandbox_mounts_are_rejected_with_reason() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        for mount, reason in (
            (Mount(source="/nowhere", target="/data"), "there is no /nowhere on this node"),
            (Mount(source="/etc", target="/"), "not a valid mount target"),
            (Mount(type=MountType.VOLUME, source="../x", target="/data"), "not a valid volume name"),
            (Mount(source="/etc", target="/etc/passwd/x"), "is not a directory"),
        ):
            controller = await shop.controller(bundle_of("t1", sandboxed("true", mounts=(mount,))))
            with pytest.raises(Rejected, match=reason):
                await controller.prepare()
        mounts = (
            Mount(type=MountType.CLUSTER, source="v", target="/v"),
            Mount(source="/etc", target="/e", subpath="x"),
        )
        controller = await shop.controller(bundle_of("t1", sandboxed("true", mounts=mounts, init=False)))
        with pytest.raises(Unsupported) as caught:
            await controller.prepare()
        assert caught.value.fields == ("container.init", "container.mounts[0].type", "container.mounts[1].subpath")
        await controller.remove()

    run(work)
