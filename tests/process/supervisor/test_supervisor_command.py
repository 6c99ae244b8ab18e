"""Tests the supervisor command with invalid input.

It must print one clear message, exit with a nonzero code, and change nothing.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.bus.identity import save_key_and_certificate, save_root_certificates
from swarmbus.kit.bus.join_endpoint import open_join_endpoint
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.messages.identity import JoinInfo
from swarmbus.kit.model.security.tokens import build_join_token, compute_root_ca_digest
from swarmbus.kit.model.security.unlock_key import format_unlock_key
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.fakes.pki import Authority
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import (
    SUPERVISOR,
    Swarm,
    clean_environment,
    command_of,
    processes_of,
    run_supervisor,
    run_swarmctl,
    wait_for_autolock,
)
from tests.support.waiting import wait_until

TOKEN = build_join_token(compute_root_ca_digest(b"another root"), bytes(range(16)))


@pytest.fixture
def state_dir(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "s"
    yield path
    assert processes_of(path) == []


def run_failing(*arguments: str) -> tuple[int, str]:
    """Run a command that must fail, and return its exit code and single error message."""
    done = run_supervisor(*arguments)
    assert done.returncode != 0
    assert "Traceback" not in done.stderr
    lines = [line for line in done.stderr.splitlines() if line.startswith("supervisor")]
    assert len(lines) == 1, done.stderr
    return done.returncode, lines[0]


def up(state_dir: Path, *extra_args: str, listen: str | None = None) -> tuple[int, str]:
    listen = listen or free_remote_api()
    return run_failing("up", "--state-dir", str(state_dir), "--listen-remote-api", listen, *extra_args)


def test_unknown_flag_is_rejected_with_suggestion(state_dir: Path) -> None:
    code, message = run_failing("up", "--state-dri", str(state_dir))
    assert code == ExitCode.USAGE
    assert "did you mean --state-dir?" in message
    assert not state_dir.exists()


def test_help_prints_on_ascii_terminal() -> None:
    environment = {**clean_environment(), "PYTHONIOENCODING": "ascii"}
    done = subprocess.run([*SUPERVISOR, "up", "--help"], env=environment, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
    assert b"SWMKEY-1-..." in done.stdout


def test_all_invalid_values_are_reported_together(state_dir: Path) -> None:
    code, message = up(state_dir, "--log-level", "loud", "--availability", "maybe", listen="nowhere")
    assert code == ExitCode.USAGE
    assert all(flag in message for flag in ("--log-level", "--availability", "--listen-remote-api"))
    assert not state_dir.exists()


def test_malformed_join_token_is_rejected_before_any_change(state_dir: Path) -> None:
    code, message = up(state_dir, "--join-addr", "127.0.0.1:1", "--join-token", "SWMTKN-1-abc")
    assert code == ExitCode.USAGE
    assert "not a join token" in message
    assert not state_dir.exists()


def test_join_token_without_join_address_is_rejected(state_dir: Path) -> None:
    code, message = up(state_dir, "--join-token", TOKEN)
    assert code == ExitCode.USAGE
    assert "join_addr" in message
    assert TOKEN not in message


def test_join_address_without_token_creates_no_cluster(state_dir: Path) -> None:
    code, message = up(state_dir, "--join-addr", "127.0.0.1:1")
    assert code == ExitCode.USAGE
    assert "--join-token-file FILE" in message
    assert not state_dir.exists()


@pytest.mark.ci
def test_secrets_are_removed_from_world_readable_command_line(state_dir: Path, tmp_path: Path) -> None:
    key, pipe = format_unlock_key(bytes(range(32))), tmp_path / "token"
    os.mkfifo(pipe)
    args = (
        "up",
        "--state-dir",
        str(state_dir),
        "--unlock-key",
        key,
        f"--join-token={TOKEN}",
        "--join-addr",
        "nobody:1",
    )
    command = (*SUPERVISOR, *args, "--join-token-file", str(pipe))
    with subprocess.Popen(command, env=clean_environment(), stderr=subprocess.PIPE, text=True) as process:
        with pipe.open("w") as file:  # the process is reading the token now, so it has already scrubbed its arguments
            seen, environment = (
                Path(f"/proc/{process.pid}/{name}").read_text().split("\0") for name in ("cmdline", "environ")
            )
            file.write("junk")
        _, message = process.communicate()
    assert process.returncode == ExitCode.USAGE, message
    assert "--join-addr" in seen
    assert not [arg for arg in seen if key in arg or TOKEN in arg]
    assert {f"SWARMBUS_JOIN_TOKEN={TOKEN}", f"SWARMBUS_UNLOCK_KEY={key}"} <= set(environment)


def test_state_directory_path_too_long_for_sockets_is_rejected(tmp_path: Path) -> None:
    code, message = up(tmp_path / ("d" * 100))
    assert code == ExitCode.USAGE
    assert "bytes" in message


def test_port_in_use_is_reported_and_nothing_is_left(state_dir: Path) -> None:
    listen = free_remote_api()
    join_address = derive_node_ports(listen).join
    with socket.socket() as taken:
        taken.bind(join_address)
        taken.listen()
        code, message = up(state_dir, listen=listen)
    assert code == ExitCode.LOCKED
    assert f"cannot listen on {join_address}" in message
    assert not state_dir.exists()


def test_state_directory_of_other_cluster_is_rejected_and_unchanged(state_dir: Path) -> None:
    authority = Authority()
    node = authority.manager()
    save_root_certificates(state_dir / "certificates", node.roots)
    save_key_and_certificate(state_dir / "certificates", node.key, node.certificate)
    before = {path: path.read_bytes() for path in state_dir.rglob("*") if path.is_file()}
    code, message = up(state_dir, "--join-addr", "127.0.0.1:1", "--join-token", TOKEN)
    assert code == ExitCode.LOCKED
    assert "different clusters" in message
    assert {path: path.read_bytes() for path in before} == before


def test_damaged_identity_is_rejected_and_unchanged(state_dir: Path) -> None:
    authority = Authority()
    node = authority.manager()
    save_root_certificates(state_dir / "certificates", node.roots)
    save_key_and_certificate(state_dir / "certificates", node.key, node.certificate)
    (state_dir / "certificates" / "swarm-node.key").write_text("junk")
    code, message = up(state_dir)
    assert code == ExitCode.STORE_DAMAGED
    assert "swarm-node.key" in message
    assert (state_dir / "certificates" / "swarm-node.key").read_text() == "junk"


def test_join_fails_when_root_ca_does_not_match_token(state_dir: Path) -> None:
    listen = free_remote_api()

    async def join_with_wrong_root() -> tuple[int, str]:
        bus = ZmqBus(clock=SystemClock())
        endpoint = await open_join_endpoint(
            bus, derive_node_ports(listen).join, JoinInfo(roots=Authority().pem, managers=())
        )
        try:
            return await asyncio.to_thread(up, state_dir, "--join-addr", listen, "--join-token", TOKEN)
        finally:
            await endpoint.close()
            await bus.close()

    code, message = asyncio.run(join_with_wrong_root())
    assert code == ExitCode.IDENTITY_LOST
    assert "does not match the join token" in message
    assert not state_dir.exists()


def test_join_exits_with_unreachable_code_when_no_manager_responds(state_dir: Path) -> None:
    code, message = up(state_dir, "--join-addr", "127.0.0.1:1", "--join-token", TOKEN)
    assert code == ExitCode.UNREACHABLE
    assert "no manager responded at 127.0.0.1:1" in message
    assert not state_dir.exists()


def test_state_directory_in_use_is_rejected(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1").start(wait=False)
        node.wait_log("process started")
        code, message = up(node.state_dir)
        assert code == ExitCode.LOCKED
        assert "is already running" in message
        assert node.running


def test_down_and_status_commands_report_when_no_node_is_running(state_dir: Path) -> None:
    for subcommand in ("down", "status"):
        code, message = run_failing(subcommand, "--state-dir", str(state_dir))
        assert code == ExitCode.UNREACHABLE
        assert str(state_dir) in message


def test_detached_node_is_ready_when_command_returns(state_dir: Path) -> None:
    listen = ("--listen-remote-api", free_remote_api())
    web = state_dir.with_name("web.sock")
    args = ("up", "--detach", "--state-dir", str(state_dir), *listen, "--listen-http", f"unix://{web}")
    done = run_supervisor(*args, timeout_s=60.0)
    try:
        assert done.returncode == 0, done.stderr
        assert "is ready; its log is" in done.stdout
        assert web.is_socket(), "the HTTP socket must be ready too"
        assert '"ready"' in run_supervisor("status", "--json", "--state-dir", str(state_dir)).stdout
        again = run_supervisor(*args, "--join-addr", "127.0.0.1:1", "--join-token", TOKEN)
        assert again.returncode == ExitCode.LOCKED
        assert "a supervisor is already running with this directory" in again.stderr
        assert "already contains a node, which keeps its role" in again.stderr
        task = ("service", "create", "--name", "nap", "--driver", "process", "--", "sleep", "100000")
        assert run_swarmctl("-s", str(state_dir / "control.sock"), *task, timeout_s=60.0).returncode == 0
        stopped = run_supervisor("down", "--state-dir", str(state_dir), timeout_s=60.0)
        ends = f"supervisor down --tasks --state-dir {state_dir}"
        assert "\n  1 task: nap.1\n" in stopped.stdout
        assert stopped.stdout.endswith(f"run `{ends}`\n")
        assert stopped.stderr == "", "progress must be printed only to terminals"
    finally:
        ended = run_supervisor("down", "--tasks", "--state-dir", str(state_dir), timeout_s=60.0)
    assert (ended.returncode, ended.stdout) == (0, "stopped 1 task: nap.1\n")
    wait_until(lambda: not processes_of(state_dir), "the node's task has exited")


def test_detached_node_reports_startup_failure(state_dir: Path) -> None:
    with socket.create_server(("127.0.0.1", derive_node_ports(free_remote_api()).remote.port)) as taken:
        code, message = up(state_dir, "--detach", listen=f"127.0.0.1:{taken.getsockname()[1]}")
    assert code == ExitCode.LOCKED
    assert "the address is already in use" in message
    assert not state_dir.exists()


def test_detach_with_invalid_settings_leaves_no_process_or_file(state_dir: Path) -> None:
    code, message = up(state_dir, "--detach", "--log-level", "loud")
    assert code == ExitCode.USAGE
    assert "--log-level" in message
    assert list(state_dir.parent.iterdir()) == []


def test_detach_logs_error_when_node_code_fails_to_load(state_dir: Path) -> None:
    script = "import sys, swarmbus.cli.supervisor as cli; sys.modules['cryptography'] = None; cli.main()"
    command = (sys.executable, "-c", script, "up", "--detach", "--state-dir", state_dir)
    done = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, f"supervisor: the node exited: its log is {state_dir}.log\n")
    assert "ModuleNotFoundError" in Path(f"{state_dir}.log").read_text()


def test_detached_node_drops_inherited_file_descriptors_and_unlock_key_argument(state_dir: Path) -> None:
    reader, writer = os.pipe2(os.O_NONBLOCK)

    def detach(*options: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Return only after every process has closed the command's output pipes."""
        command = (*SUPERVISOR, "up", "--detach", "-d", state_dir, "--listen-remote-api", listen, *options)
        return subprocess.run(
            command,
            env=clean_environment(),
            input=stdin,
            pass_fds=(writer,),
            capture_output=True,
            text=True,
            check=False,
        )

    listen, directory = free_remote_api(), ("--state-dir", str(state_dir))
    try:
        assert detach("--autolock").returncode == 0
        wait_for_autolock(state_dir)
        with BlockingClient(str(state_dir / "control.sock")) as client:
            key = client.clusters.unlock_key()
        assert run_supervisor("down", *directory).returncode == 0
        assert "the node is running but locked" in detach().stderr
        assert run_supervisor("down", *directory).returncode == 0
        assert detach("--unlock-key-file", "-", stdin=f"{key}\n").returncode == 0
        os.close(writer)
        assert os.read(reader, 1) == b"", "no node process may keep the pipe open"
        (pid,) = (pid for pid in processes_of(state_dir) if " up " in command_of(pid))
        assert os.getsid(pid) == pid
        assert os.readlink(f"/proc/{pid}/fd/0") == os.devnull
        assert "unlock-key" not in command_of(pid), "the flag must be removed, because an upgrade reuses the arguments"
    finally:
        os.close(reader)
        run_supervisor("down", "--tasks", *directory)
