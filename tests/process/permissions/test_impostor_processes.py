"""Code that scans /proc isn't misled or crashed by the name, arguments, environment, or directory of a process."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from swarmbus.agent.drivers.api import Command
from swarmbus.agent.drivers.process.exec import exec_in_running_task
from swarmbus.agent.taskd import processes
from swarmbus.agent.taskd.stale_daemons import TASKS_DIR, kill_stale_daemons
from swarmbus.cli.framework.local_nodes import find_control_sockets, find_starting_or_locked_nodes
from swarmbus.gateway.shell.shared_ports import find_shared_ports
from swarmbus.kit.runtime.host.port_owners import describe_port_owner
from swarmbus.kit.runtime.host.processes import find_pids_with_open_files
from swarmbus.overlay.shell.wireguard import enlarge_udp_buffers
from tests.support.components.taskd_harness import TaskdHarness, run
from tests.support.nodes.data_plane import CLUSTER, make_run_dir
from tests.support.waiting import eventually

pytestmark = pytest.mark.ci
UNPRIVILEGED_UID = 65534
CONTAINER = ("unshare", "--pid", "--fork", "--kill-child")
WAIT = "echo ready; read line"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to create namespaces and change users")


@contextmanager
def impostor(command: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command that prints a line when it is ready and exits when its input is closed."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as process:
        assert process.stdout.readline() == b"ready\n"
        yield process


def test_proc_scan_handles_process_name_with_invalid_bytes() -> None:
    rename = r"printf 'a\377\033[2J' > /proc/$$/comm"
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with impostor(["sh", "-c", f"{rename}; {WAIT}"], pass_fds=[server.fileno()]) as process:
            server.close()
            assert process.pid in processes.find_descendant_pids(os.getpid())
            assert processes.sandbox_main_pid([process.pid]) == 0
            assert processes.read_cpu_seconds(process.pid) >= 0
            assert describe_port_owner(port) == f"a\ufffd?[2J, process {process.pid}"


def test_process_is_not_matched_to_task_when_task_id_is_inside_another_env_variable(tmp_path: Path) -> None:
    task = f"task-{os.getpid()}-{tmp_path.name}"
    with impostor(["/bin/sh", "-c", WAIT], env={"HTTP_REFERER": f"{processes.TASK_ID_VARIABLE}={task}"}):
        assert processes.find_task_pids(task, 0) == []


@pytest.mark.system
@needs_root
@pytest.mark.skipif(not shutil.which("bwrap"), reason="bubblewrap is not installed")
def test_signal_and_exec_do_not_target_unrelated_container_with_same_task_id_variable() -> None:
    sandbox = ("bwrap", "--unshare-pid", "--ro-bind", "/", "/", "--proc", "/proc", "--dev", "/dev", "--")
    task = f"boxed-{os.getpid()}"

    async def work(harness: TaskdHarness) -> None:
        spec = harness.shell(task, "trap 'exit 7' USR1; echo armed; sleep 1000 & wait")._replace(sandbox=sandbox)
        environment = {"PATH": os.defpath, processes.TASK_ID_VARIABLE: task}
        with impostor([*sandbox, "sh", "-c", WAIT], env=environment, user=UNPRIVILEGED_UID):
            await harness.client.start(spec)
            await eventually(lambda: "armed" in harness.log(task))
            command = Command(argv=("grep", "-q", "armed", "/proc/2/cmdline"))
            session = await exec_in_running_task(spec, harness.root / "tasks" / task, command)
            assert await session.wait() == 0
            await session.close()
            await harness.client.signal(task, signal.SIGUSR1)
            assert (await harness.client.wait(task)).exit.code == 7

    run(work, user=UNPRIVILEGED_UID)


@pytest.mark.system
@needs_root
def test_taskd_cleanup_does_not_kill_process_of_another_user_that_poses_as_taskd(tmp_path: Path) -> None:
    for name in ("ours", "theirs"):
        (tmp_path / name).mkdir()
        (tmp_path / name / ".lock").touch()
    with (tmp_path / "theirs" / ".lock").open() as lock:
        command = ["sh", "-c", WAIT, f"{TASKS_DIR}{tmp_path / 'ours'}"]
        with impostor(command, pass_fds=[lock.fileno()], user=UNPRIVILEGED_UID) as process:
            kill_stale_daemons(str(tmp_path / "ours" / ".lock"))
    assert process.returncode != -signal.SIGKILL


@pytest.mark.system
@needs_root
def test_lock_holder_scan_ignores_same_path_in_other_mount_namespace(tmp_path: Path) -> None:
    lock = tmp_path / ".children"
    script = f'mount -t tmpfs none "$0" && exec 3> "$0/.children" && {WAIT}'
    with lock.open("w"), impostor(["unshare", "--mount", "sh", "-c", script, str(tmp_path)]):
        assert list(find_pids_with_open_files({str(lock)})) == [os.getpid()]


@pytest.mark.system
@needs_root
@pytest.mark.parametrize("is_container", [False, True])
def test_udp_buffer_tuning_skips_container_process_that_poses_as_wireguard(is_container: bool) -> None:
    tunnel = f"test{os.getpid()}"
    command = ["bash", "-c", f'exec -a wireguard-go sh -c "{WAIT}" {tunnel}']
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        before = udp.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
        with impostor([*(CONTAINER if is_container else ()), *command], pass_fds=[udp.fileno()]):
            enlarge_udp_buffers(tunnel)
        assert (udp.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == before) is is_container


@pytest.fixture
def public_dir() -> Iterator[Path]:
    """A directory that other users can reach, unlike ``tmp_path``."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        os.chmod(name, 0o755)
        yield Path(name)


def test_search_for_ports_shared_by_nodes_ignores_world_writable_node_directory(public_dir: Path) -> None:
    run_dir = make_run_dir(public_dir, CLUSTER)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = f"{server.getsockname()[1]}/tcp"
        with impostor(["sh", "-c", WAIT], cwd=run_dir, pass_fds=[server.fileno()]):
            assert port in find_shared_ports(CLUSTER)
            public_dir.chmod(0o1777)
            assert port not in find_shared_ports(CLUSTER)


@contextmanager
def listening(path: str) -> Iterator[None]:
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(path)
        server.listen()
        yield


def test_socket_name_with_line_breaks_does_not_break_swarmctl() -> None:
    with listening(f"\0{os.getpid()}\n\nx/control.sock"):
        assert all(path.startswith("/") for path in find_control_sockets())


def test_swarmctl_socket_discovery_ignores_world_writable_directories(public_dir: Path) -> None:
    (public_dir / "run").mkdir()
    control = str(public_dir / "control.sock")
    with listening(str(public_dir / "run" / "supervisor.sock")):
        assert str(public_dir) in find_starting_or_locked_nodes()
        public_dir.chmod(0o777)
        assert str(public_dir) not in find_starting_or_locked_nodes()
        with listening(control):
            assert control not in find_control_sockets()
            public_dir.chmod(0o755)
            assert control in find_control_sockets()
