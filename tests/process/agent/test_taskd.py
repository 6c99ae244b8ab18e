"""Tests taskd with real processes: how tasks start, their environment, how they exit, and how taskd itself exits."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import stat
import sys

import pytest

from swarmbus.agent.drivers.process.taskd_client import MAIN_FILE
from swarmbus.agent.taskd.daemon import READERS_MAX
from swarmbus.agent.taskd.records import TaskSpec, User
from swarmbus.agent.taskd.wire import FrameDecoder
from swarmbus.kit.errors import InvalidArgument, NotFound, ResourceExhausted, Unavailable
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.components.taskd_cleanup import stop_all
from tests.support.components.taskd_harness import TaskdHarness, ended, is_alive, run
from tests.support.hosts.small_disk import SmallDisk
from tests.support.waiting import eventually, scaled

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
FOREVER = "while :; do sleep 1; done"


def test_exit_codes_are_distinguished_from_signals() -> None:
    async def work(harness: TaskdHarness) -> None:
        for code in (0, 1, 9, 137, 255):
            info = await ended(harness, harness.shell(f"code-{code}", f"exit {code}"))
            assert info.exit is not None
            assert (info.exit.code, info.exit.signal, info.exit.oom) == (code, None, False)
        for number in (signal.SIGSEGV, signal.SIGKILL, signal.SIGUSR1):
            info = await ended(harness, harness.shell(f"signal-{number}", f"kill -{int(number)} $$"))
            assert info.exit is not None
            assert (info.exit.code, info.exit.signal) == (None, number)

    run(work)


def test_missing_executable_exits_with_127_and_logs_error() -> None:
    async def work(harness: TaskdHarness) -> None:
        info = await ended(harness, harness.spec("missing", "/nonexistent/program"))
        assert info.exit is not None
        assert info.exit.code == 127
        assert "/nonexistent/program: not found" in harness.log("missing")

    run(work)


@pytest.mark.ci
def test_task_does_not_inherit_taskd_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SWARMBUS_TOKEN", "not for tasks")

    async def work(harness: TaskdHarness) -> None:
        spec = harness.spec("env", "env")
        await ended(harness, spec._replace(env=(*spec.env, 'GREETING=it\'s $HOME; "quoted"')))
        assert set(harness.log("env").splitlines()) == {
            *spec.env,
            'GREETING=it\'s $HOME; "quoted"',
            "SWARMBUS_TASK_ID=env",
            "PWD=/",
        }

    run(work)


def test_task_starts_in_new_session_with_only_standard_descriptors_and_default_signals() -> None:
    async def work(harness: TaskdHarness) -> None:
        script = (
            "import os, signal; print(sorted(map(int, os.listdir('/proc/self/fd'))), os.getsid(0) == os.getpid(), os.getcwd(),"
            "hex(int(open('/proc/self/status').read().split('SigIgn:')[1].split()[0], 16) & 0x7fffffff), sorted(signal.pthread_sigmask(0, ())))"
        )
        await ended(harness, harness.spec("fresh", sys.executable, "-c", script)._replace(directory="/usr"))
        # The fourth descriptor is the directory being listed. Python ignores SIGPIPE and SIGXFSZ, and libc owns signals
        # above 31.
        assert harness.log("fresh") == "[0, 1, 2, 3] True /usr 0x1001000 []"

    run(work)


def test_missing_working_directory_exits_with_125() -> None:
    async def work(harness: TaskdHarness) -> None:
        info = await ended(harness, harness.shell("nowhere", "echo never")._replace(directory="/nonexistent"))
        assert info.exit is not None
        assert info.exit.code == 125
        assert "never" not in harness.log("nowhere")

    run(work)


@pytest.mark.parametrize("wrapper", ["{}", 'sh -c "{}"; echo never'], ids=["main", "child"])
def test_task_is_killed_after_grace_period_when_stop_signal_is_ignored(wrapper: str) -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("stubborn", wrapper.format(f"trap '' TERM; echo armed; {FOREVER}")))
        await eventually(lambda: "armed" in harness.log("stubborn"))
        loop = asyncio.get_running_loop()
        started = loop.time()
        info = await harness.client.stop("stubborn", 0.3)
        assert info.exit is not None
        assert info.exit.signal == signal.SIGKILL
        assert loop.time() - started >= 0.3

    run(work)


def test_second_stop_shortens_grace_period_without_resending_signal() -> None:
    async def work(harness: TaskdHarness) -> None:
        script = f"n=0; trap 'n=$((n+1)); echo got $n' USR1; echo armed; {FOREVER.replace('sleep 1', 'sleep 0.01')}"
        await harness.client.start(harness.shell("polite", script)._replace(stop_signal=signal.SIGUSR1))
        await eventually(lambda: "armed" in harness.log("polite"))
        first = asyncio.ensure_future(harness.client.stop("polite", 60.0))
        await eventually(lambda: "got 1" in harness.log("polite"))
        info = await harness.client.stop("polite", 0.05)
        assert await first == info
        assert harness.log("polite") == "armed\ngot 1"

    run(work)


def test_stop_signal_reaches_child_processes() -> None:
    """A startup script exits immediately, and its server gets the rest of the grace period."""
    server = f"trap 'sleep 0.3; echo closed; exit' TERM; echo armed; {FOREVER.replace('sleep 1', 'sleep 0.01')}"

    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("script", f'sh -c "{server}"; echo never'))
        await eventually(lambda: "armed" in harness.log("script"))
        info = await harness.client.stop("script", 60.0)
        assert info.exit is not None
        assert info.exit.signal == signal.SIGTERM
        assert harness.log("script").replace("Terminated\n", "") == "armed\nclosed", (
            "unexpected output, ignoring the shell's Terminated notice"
        )
        await harness.client.start(harness.shell("deaf", f"sh -c \"trap '' TERM; echo armed; {FOREVER}\"; echo never"))
        await eventually(lambda: "armed" in harness.log("deaf"))
        await harness.client.stop("deaf", 0.3)
        assert harness.log("deaf") == "armed"

    run(work)


def test_stop_signal_reaches_process_that_has_not_called_exec_yet() -> None:
    """A shell's child may get the signal before exec, so only the shell's handler receives it."""
    late = "import os, signal; signal.signal(15, lambda *_: os.execvp('sleep', ['sleep', '1000000']))"
    script = f"{sys.executable} -c \"{late}; print('armed', flush=True); signal.pause()\" & trap exit TERM; wait"

    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("script", script))
        await eventually(lambda: "armed" in harness.log("script"))
        async with asyncio.timeout(scaled(20.0)):
            await harness.client.stop("script", 600.0)

    run(work)


def test_failed_start_leaks_no_descriptor() -> None:
    """If the host can't create another process, the agent retries repeatedly."""

    async def work(harness: TaskdHarness) -> None:
        harness.client._log_file.mkdir(parents=True)  # prevents any process from starting
        before = os.listdir("/proc/self/fd")
        for _ in range(3):
            with pytest.raises(Unavailable, match=r"cannot start the task process monitor \(taskd\)"):
                await harness.client.start(harness.shell("one", "true"))
        assert len(os.listdir("/proc/self/fd")) == len(before)
        harness.client._log_file.rmdir()

    run(work)


def test_background_processes_are_killed_when_task_exits() -> None:
    async def work(harness: TaskdHarness) -> None:
        info = await ended(
            harness, harness.shell("daemon", "setsid sh -c 'sleep 1000 & sleep 1000' & sleep 1000 & exit 4")
        )
        assert info.exit is not None
        assert info.exit.code == 4
        assert [pid for pid in harness.processes() if b"sleep" in command(pid)] == []

    run(work)


def test_kill_stops_task_and_all_children() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(
            harness.shell("tree", f"for i in 1 2 3 4 5 6 7 8; do setsid sleep 1000 & done; echo grown; {FOREVER}")
        )
        await eventually(lambda: "grown" in harness.log("tree"))
        info = await harness.client.kill("tree")
        assert info.exit is not None
        assert info.exit.signal == signal.SIGKILL
        assert [pid for pid in harness.processes() if b"sleep" in command(pid)] == []

    run(work)


def test_repeated_start_is_idempotent() -> None:
    async def work(harness: TaskdHarness) -> None:
        first = await harness.client.start(harness.shell("once", FOREVER))
        again = await harness.client.start(harness.shell("once", "echo other"))
        assert again.pid == first.pid
        await harness.client.kill("once")
        assert (await harness.client.start(harness.shell("once", FOREVER))).exit is not None

    run(work)


def test_tasks_are_listed_in_id_order() -> None:
    async def work(harness: TaskdHarness) -> None:
        names = [f"t{number:04}" for number in range(40)]
        for name in reversed(names):
            await harness.client.start(harness.spec(name, "true"))
        assert [info.id for info in await harness.client.list_tasks()] == names

    run(work)


def test_remove_stops_running_task_and_deletes_its_files() -> None:
    async def work(harness: TaskdHarness) -> None:
        scratch = harness.root / "scratch"
        (scratch / "deep").mkdir(parents=True)
        spec = harness.shell("gone", f"trap '' TERM; {FOREVER}")._replace(scratch=(str(scratch),))
        info = await harness.client.start(spec)
        await harness.client.remove("gone")
        assert not is_alive(info.pid)
        assert not scratch.exists()
        assert not (harness.root / "tasks" / "gone").exists()
        for request in (harness.client.inspect, harness.client.wait, harness.client.remove, harness.client.kill):
            with pytest.raises(NotFound):
                await request("gone")

    run(work)


def test_invalid_spec_is_rejected_with_reason() -> None:
    async def work(harness: TaskdHarness) -> None:
        for spec, reason in (
            (TaskSpec("../escape", ("true",)), "not a task id"),
            (TaskSpec("empty", ()), "command is empty"),
            (TaskSpec("relative", ("true",), directory="here"), "not an absolute path"),
            (TaskSpec("nul", ("a\0b",)), "NUL"),
            (TaskSpec("nameless", ("true",), env=("=value",)), "environment"),
        ):
            with pytest.raises(InvalidArgument, match=reason):
                await harness.client.start(spec)
        assert await harness.client.list_tasks() == []

    run(work)


@needs_root
def test_oom_kill_is_distinguished_from_other_kills() -> None:
    async def work(harness: TaskdHarness) -> None:
        if "memory" in (await harness.client.connect()).unenforced:
            pytest.skip("this host has no memory cgroup controller")
        spec = harness.spec("greedy", sys.executable, "-c", "x = b'x' * (256 << 20)")._replace(memory_bytes=32 << 20)
        info = await ended(harness, spec)
        assert info.exit is not None
        assert (info.exit.signal, info.exit.oom) == (signal.SIGKILL, True)

    run(work)


@needs_root
def test_pids_limit_is_enforced() -> None:
    async def work(harness: TaskdHarness) -> None:
        if "pids" in (await harness.client.connect()).unenforced:
            pytest.skip("this host has no pids cgroup controller")
        await ended(
            harness, harness.shell("forks", "for i in 1 2 3 4 5 6; do sleep 100 & done; echo all")._replace(pids=4)
        )
        assert "Cannot fork" in harness.log("forks")

    run(work)


@needs_root
def test_cpu_limit_is_enforced() -> None:
    async def work(harness: TaskdHarness) -> None:
        if "cpu" in (await harness.client.connect()).unenforced:
            pytest.skip("this host has no cpu cgroup controller")
        script = (
            "import time; end = time.monotonic() + 1.0\nwhile time.monotonic() < end: pass\nprint(time.process_time())"
        )
        await ended(harness, harness.spec("busy", sys.executable, "-S", "-c", script)._replace(nano_cpus=200_000_000))
        assert float(harness.log("busy")) < 0.6

    run(work)


@needs_root
def test_task_runs_as_configured_user_and_groups_and_can_open_dev_stdout() -> None:
    async def work(harness: TaskdHarness) -> None:
        spec = harness.shell(
            "user", "id -u; id -g; id -G; echo reopened >/dev/stdout; grep NoNewPrivs /proc/self/status"
        )
        await ended(harness, spec._replace(user=User(65534, 65533, (12, 13)), no_new_privileges=True))
        assert harness.log("user").split("\n") == ["65534", "65533", "65533 12 13", "reopened", "NoNewPrivs:\t1"]

    run(work)


@needs_root
def test_oom_killer_prefers_task_over_taskd() -> None:
    async def work(harness: TaskdHarness) -> None:
        version = await harness.client.connect()
        await ended(harness, harness.shell("score", "cat /proc/self/oom_score_adj")._replace(oom_score_adj=500))
        await ended(harness, harness.shell("default", "cat /proc/self/oom_score_adj"))
        assert harness.log("score") == "500"
        assert 0 < int(harness.log("default")) < 500, "the task must have a raised OOM score"
        assert oom_score(version.pid) < 0 or not may_lower_oom_score()

    run(work)


def test_task_resource_usage_is_measured() -> None:
    async def work(harness: TaskdHarness) -> None:
        script = "x = b'x' * (20 << 20)\nwhile sum(range(200_000)): print('.', flush=True)"
        await harness.client.start(harness.spec("busy", sys.executable, "-c", script))
        await eventually(lambda: harness.log("busy").count(".") > 20)
        usage = await harness.client.stats("busy")
        assert usage.cpu_s > 0.01
        assert usage.memory_bytes > 10 << 20
        assert usage.pids == 1

    run(work)


@needs_root
def test_task_output_is_dropped_but_exit_code_is_kept_when_disk_is_full() -> None:
    async def work(harness: TaskdHarness) -> None:
        with SmallDisk(harness.root / "tasks", 512 << 10):
            await harness.client.start(harness.shell("full", "head -c 4000000 /dev/zero; echo more >&2; exit 11"))
            info = await harness.client.wait("full")
            assert info.exit is not None
            assert info.exit.code == 11
            assert info.dropped_bytes > 3_000_000
            prepared = harness.root / "prepared"
            prepared.mkdir()
            with pytest.raises(ResourceExhausted, match="No space left"):
                await harness.client.start(harness.spec("another", "true")._replace(scratch=(str(prepared),)))
            assert prepared.exists(), "the task must remain startable once disk space is available"
            assert [found.id for found in await harness.client.list_tasks()] == ["full"]
            await harness.client._request("reexec", executable=sys.executable, main=str(MAIN_FILE))
            retained = (await harness.client.inspect("full")).exit
            assert retained is not None
            assert retained.code == 11, "the next taskd must receive the exit status that wasn't written"
            await harness.client.remove("full")
            assert (await ended(harness, harness.shell("later", "exit 12"))).exit is not None
            await harness.client._request("stop_all", grace_s=0.0)
            await harness.client.close()
            await eventually(lambda: not harness.processes())
        harness.client = harness.new_client()

    run(work)


@needs_root
def test_task_does_not_start_when_full_disk_prevents_saving_its_state() -> None:
    """Otherwise the task would be killed immediately, and restart every second until space is available."""

    async def work(harness: TaskdHarness) -> None:
        with SmallDisk(harness.root / "tasks", 512 << 10) as disk:
            await harness.client.connect()
            disk.fill()
            ballast = disk.directory / "ballast"
            os.truncate(ballast, ballast.stat().st_size - 4096)  # just enough space to record the spec
            for _ in range(100):
                with pytest.raises(ResourceExhausted, match="No space left"):
                    await harness.client.start(harness.shell("eager", f"echo begun >>{harness.root}/said"))
            assert not (harness.root / "said").exists()
            disk.spare()
            await harness.client._request("stop_all", grace_s=0.0)
            await harness.client.close()
            await eventually(lambda: not harness.processes())
        harness.client = harness.new_client()

    run(work)


@needs_root
def test_taskd_retries_saving_task_exit_code_until_disk_has_space() -> None:
    """Otherwise, a job would run again if its node restarted in the meantime."""

    async def work(harness: TaskdHarness) -> None:
        with SmallDisk(harness.root / "tasks", 512 << 10) as disk:
            gate = harness.root / "gate"
            os.mkfifo(gate)
            await harness.client.start(harness.shell("job", f"read word <{gate}; exit 0"))
            taskd = (await harness.client.connect()).pid
            disk.fill()
            await harness.client.quit_when_empty()
            await harness.client.close()
            gate.write_text("go\n")
            await eventually(lambda: "failed to write exit record" in (harness.root / "taskd.log").read_text())
            disk.spare()
            await eventually(lambda: not is_alive(taskd))
            harness.client = harness.new_client()
            end = (await harness.client.wait("job")).exit
            assert end is not None
            assert end.code == 0
            await harness.client._request("stop_all", grace_s=0.0)
            await harness.client.close()
            await eventually(lambda: not harness.processes())
        harness.client = harness.new_client()

    run(work)


@needs_root
def test_log_marks_output_lost_to_full_disk() -> None:
    part = 60_000  # more than a pipe can buffer

    async def work(harness: TaskdHarness) -> None:
        with SmallDisk(harness.root / "tasks", 2 << 20) as disk:
            gates = {harness.root / "full": disk.fill, harness.root / "spare": disk.spare}
            for gate in gates:
                os.mkfifo(gate)
            count = [f"seq -f %07.0f {first + 1} {first + part}" for first in range(0, 3 * part, part)]
            waits = [f"read word <{gate}" for gate in gates]
            await harness.client.start(
                harness.shell("count", "; ".join((count[0], waits[0], count[1], waits[1], count[2])))
            )
            for gate, change in gates.items():
                with await asyncio.to_thread(gate.open, "w"):
                    change()
            info = await harness.client.wait("count")
            assert info.exit is not None
            assert info.exit.code == 0
            lines = harness.log("count").split("\n")
            await harness.client._request("stop_all", grace_s=0.0)
            await harness.client.close()
            await eventually(lambda: not harness.processes())
        harness.client = harness.new_client()

        reported_missing = [int(line.split()[0][1:]) for line in lines if "missing here" in line]
        retained = [line for line in lines if "missing here" not in line]
        assert sum(reported_missing) == info.dropped_bytes > 0
        cuts = sum(map(len, retained)) + len(retained) + info.dropped_bytes - 3 * part * 8
        assert 0 <= cuts <= len(reported_missing), "every gap must be reported, and every truncated line terminated"
        before = "0000000"
        for line in lines:
            if "missing here" in line:
                before = ""
            elif len(line) == 7:
                assert not before or int(line) == int(before) + 1, f"lines are missing between {before} and {line}"
                before = line

    run(work)


def test_disconnected_readers_of_idle_log_are_released() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("silent", FOREVER))
        async with TaskOwner("readers") as owner:
            first = owner.spawn("first", harness.client.wait_for_output_or_exit("silent", 1, 0))
            for _ in range(READERS_MAX):
                await asyncio.sleep(0)
                gone = owner.spawn("gone", harness.client.wait_for_output_or_exit("silent", 1, 0))
                await asyncio.sleep(0)
                gone.cancel()
            assert not await first, "a released reader must get an empty response, so that it retries"

    run(work)


@pytest.mark.ci
def test_socket_and_task_files_are_accessible_only_to_owner() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("private", FOREVER))
        assert stat.S_IMODE(harness.socket.stat().st_mode) == 0o600
        assert stat.S_IMODE((harness.root / "tasks").stat().st_mode) == 0o700
        for path in (harness.root / "tasks" / "private").iterdir():
            assert stat.S_IMODE(path.stat().st_mode) == 0o600, path

    run(work)


def test_malformed_request_closes_only_its_connection() -> None:
    async def work(harness: TaskdHarness) -> None:
        await harness.client.start(harness.shell("calm", FOREVER))
        for nonsense in (b"\xff\xff\xff\xff", b"\0\0\0\x02[]", b"\0\0\0\x03{no"):
            with socket.socket(socket.AF_UNIX) as line:
                line.connect(str(harness.socket))
                line.sendall(nonsense)
                line.settimeout(scaled(10))
                received = b""
                while data := line.recv(4096):
                    received += data
                (response,) = FrameDecoder().feed(received)
                assert "error" in response
        with pytest.raises(InvalidArgument):
            await harness.client._request("no-such-operation")
        assert (await harness.client.inspect("calm")).exit is None

    run(work)


def test_only_one_taskd_runs_per_directory() -> None:
    async def work(harness: TaskdHarness) -> None:
        clients = [harness.new_client() for _ in range(4)]
        versions = await asyncio.gather(*(client.connect() for client in clients))
        assert len({version.pid for version in versions}) == 1

    run(work)


def test_taskd_does_not_quit_while_task_is_running() -> None:
    async def work(harness: TaskdHarness) -> None:
        version = await harness.client.connect()
        await harness.client.start(harness.shell("alive", FOREVER))
        os.kill(version.pid, signal.SIGTERM)
        await harness.client.quit_when_empty()
        assert (await harness.client.inspect("alive")).exit is None
        await harness.client.kill("alive")
        await eventually(lambda: not is_alive(version.pid))

    run(work)


def test_taskd_cancels_its_planned_exit_when_agent_reconnects() -> None:
    async def work(harness: TaskdHarness) -> None:
        version = await harness.client.connect()
        await harness.client.start(harness.shell("last", FOREVER))
        await harness.client.quit_when_empty()
        await harness.client.close()
        successor = harness.new_client()
        await successor.connect()
        await successor.kill("last")
        assert (await successor.connect()).pid == version.pid
        assert is_alive(version.pid)

    run(work)


def test_taskd_exits_when_idle() -> None:
    async def work(harness: TaskdHarness) -> None:
        client = harness.new_client(idle_exit_s=0.5)
        await client.start(harness.shell("short", "exit 5"))
        await client.wait("short")
        version = client.version
        assert version is not None
        await eventually(lambda: not is_alive(version.pid))
        info = await harness.client.inspect("short")
        assert info.exit is not None
        assert info.exit.code == 5, "the exit record must outlive taskd"

    run(work)


def test_host_isolation_features_can_be_queried_without_starting_taskd() -> None:
    async def work(harness: TaskdHarness) -> None:
        expected = await harness.client.get_version_and_capabilities()
        assert harness.processes() == []
        assert (
            expected._replace(pid=(await harness.client.connect()).pid)
            == await harness.client.get_version_and_capabilities()
        )

    run(work)


def test_stop_all_function_kills_every_task_whether_taskd_is_running_or_was_killed() -> None:
    async def work(harness: TaskdHarness) -> None:
        for killed in (False, True):
            for number in range(5):
                await harness.client.start(harness.shell(f"t{number}", f"trap '' TERM; {FOREVER}"))
            if killed:
                await harness.client.close()
                taskd = harness.taskd()
                os.kill(taskd, signal.SIGKILL)
                await eventually(lambda pid=taskd: not is_alive(pid))  # type: ignore[misc]
            await asyncio.to_thread(stop_all, harness.root, harness.socket, 0.1)
            await eventually(lambda: not harness.processes())

    run(work)


def oom_score(pid: int) -> int:
    with open(f"/proc/{pid}/oom_score_adj") as file:
        return int(file.read())


def may_lower_oom_score() -> bool:
    """Return whether root has CAP_SYS_RESOURCE here."""
    try:
        with open("/proc/self/oom_score_adj", "r+") as file:
            before = file.read()
            file.write("-1")
            file.flush()
            file.write(before)
    except OSError:
        return False
    return True


def command(pid: int) -> bytes:
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        return file.read()


def test_concurrent_drivers_start_only_one_taskd() -> None:
    async def work(harness: TaskdHarness) -> None:
        await asyncio.gather(harness.client.connect(), harness.new_client().connect())
        log = (harness.root / "taskd.log").read_text()
        assert log.count(" ready ") == 1
        assert "taskd is already running" not in log

    run(work)
