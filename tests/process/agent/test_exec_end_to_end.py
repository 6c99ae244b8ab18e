"""Tests exec end to end: from swarmctl on a terminal, through the gateway, dispatcher, and agent, to a process or
container.
"""

from __future__ import annotations

import fcntl
import os
import pty
import select
import signal
import socket
import struct
import subprocess
import termios
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmbus.kit.model.specs import Annotations, ContainerSpec, EndpointSpec, PortConfig, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import PublishMode, TaskState
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.paths import ROOT
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.waiting import scaled, wait_until

WAIT_S = 30.0
SERVER = """
import os, socket
server = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))
print("serving", flush=True)
while True:
    connection, _ = server.accept()
    with connection:
        connection.sendall(b"<")
        connection.sendall(connection.makefile("rb").read() + b">")
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with Swarm(tmp_path_factory.mktemp("inside")) as swarm:
        node = swarm.start("n1")
        port = PortConfig(name="web", target_port=80, publish_mode=PublishMode.HOST)
        run(
            node,
            "box",
            "process",
            ContainerSpec(command=("python3", "-c", SERVER), env=("COLOUR=red",), isolation="none"),
            port,
        )
        wait_until(lambda: "serving" in node.swarmctl("service", "logs", "box"), "the task listens")
        yield node


def run(node: SwarmNode, name: str, driver: str, container: ContainerSpec, *ports: PortConfig) -> None:
    """Create a service with one task, and wait until the task is running."""
    spec = ServiceSpec(
        annotations=Annotations(name=name),
        task=TaskSpec(driver=driver, container=container),
        endpoint=EndpointSpec(ports=ports),
    )
    with node.client() as client:
        client.services.create(spec)
        wait_until(
            lambda: [task.status.state for task in client.services.tasks(name)] == [TaskState.RUNNING],
            f"{name} runs",
            60.0,
        )


def swarmctl(
    node: SwarmNode, *args: str, stdin: bytes = b"", timeout_s: float = WAIT_S
) -> subprocess.CompletedProcess[bytes]:
    """Run swarmctl with bytes on its standard input."""
    return subprocess.run(
        [*SWARMCTL, "-s", node.control_socket, *args],
        input=stdin,
        env=clean_environment(),
        cwd=ROOT,
        capture_output=True,
        timeout=scaled(timeout_s),
        check=False,
    )


class Terminal:
    """A swarmctl process on its own terminal."""

    def __init__(self, node: SwarmNode, *args: str) -> None:
        self.master, slave = pty.openpty()
        self.resize(30, 99)
        self.process = subprocess.Popen(
            [*SWARMCTL, "-s", node.control_socket, *args],
            stdin=slave,
            stdout=slave,
            stderr=slave,
            env={**clean_environment(), "TERM": "vt100"},
            cwd=ROOT,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509 - resize signals go to the foreground process
        )
        os.close(slave)
        self.output = b""

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self.master, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def type(self, keys: bytes) -> None:
        os.write(self.master, keys)

    def wait_for(self, text: bytes) -> None:
        """Wait until this text appears in the new output."""

        def has_output() -> bool:
            if select.select([self.master], [], [], 0)[0]:
                try:
                    self.output += os.read(self.master, 65536)
                except OSError:
                    assert text in self.output, self.output
            return text in self.output

        wait_until(has_output, f"the terminal shows {text!r}", WAIT_S)
        self.output = self.output.partition(text)[2]

    def end(self) -> int:
        code = self.process.wait(scaled(WAIT_S))
        os.close(self.master)
        return code


@contextmanager
def terminal(node: SwarmNode, *args: str) -> Iterator[Terminal]:
    session = Terminal(node, *args)
    try:
        yield session
    finally:
        session.process.kill()
        session.process.wait(scaled(WAIT_S))


def test_exec_returns_streams_and_exit_code(node: SwarmNode) -> None:
    done = swarmctl(node, "exec", "box", "sh", "-c", "echo $COLOUR; echo no >&2; exit 7")
    assert (done.returncode, done.stdout, done.stderr) == (7, b"red\n", b"no\n")
    data = os.urandom(1_000_000)
    # a name without a value is taken from the local environment
    variables = ("-e", "A=b", "-e", "PYTHONPATH", "-e", "NOT_HERE")
    script = "cat; pwd; echo $A $PYTHONPATH ${NOT_HERE-nothing}"
    done = swarmctl(node, "exec", "-i", *variables, "-w", "/", "box.1", "--", "sh", "-c", script, stdin=data)
    assert (done.returncode, done.stdout) == (0, data + f"/\nb {ROOT} nothing\n".encode())
    assert swarmctl(node, "exec", "box", "no-such-command").returncode != 0
    assert swarmctl(node, "exec", "nobody", "true").returncode == 3


def test_exec_terminal_follows_user_size_and_passes_all_keys(node: SwarmNode) -> None:
    with terminal(node, "exec", "-it", "box", "sh") as session:
        session.type(b"stty size; echo $TERM-$((40 + 2))\n")
        session.wait_for(b"30 99")
        session.wait_for(b"vt100-42")
        session.resize(20, 50)
        session.type(b"while [ \"$(stty size)\" != '20 50' ]; do :; done; echo la''rger\n")
        session.wait_for(b"larger")
        session.type(b"sh -c \"echo sl''eeping; exec sleep 1000000\"\n")
        session.wait_for(b"sleeping")
        session.type(b"\x03")  # Ctrl-C goes to the command, not to swarmctl
        session.type(b"echo st''ill here\n")
        session.wait_for(b"still here")
        session.type(b"exit 9\n")
        assert session.end() == 9


def test_cp_copies_files_into_and_out_of_task(node: SwarmNode, tmp_path: Path) -> None:
    data = os.urandom(300_000)
    (tmp_path / "tree" / "sub").mkdir(parents=True)
    (tmp_path / "tree" / "sub" / "data").write_bytes(data)
    inside = tmp_path / "inside"
    inside.mkdir()
    assert swarmctl(node, "cp", str(tmp_path / "tree"), f"box:{inside}").returncode == 0
    assert (inside / "tree" / "sub" / "data").read_bytes() == data, "copying into an existing directory must work"
    assert swarmctl(node, "cp", str(tmp_path / "tree" / "sub" / "data"), f"box:{inside}/other").returncode == 0
    assert (inside / "other").read_bytes() == data, "copying to a new name must work"
    out = tmp_path / "out"
    assert swarmctl(node, "cp", f"box:{inside}/tree", str(out)).returncode == 0
    assert (out / "sub" / "data").read_bytes() == data
    archive = swarmctl(node, "cp", f"box:{inside}/other", "-").stdout
    assert swarmctl(node, "cp", "-", f"box:{inside}/tree", stdin=archive).returncode == 0
    assert (inside / "tree" / "other").read_bytes() == data
    (tmp_path / "link").symlink_to(tmp_path / "tree" / "sub" / "data")
    assert swarmctl(node, "cp", str(tmp_path / "link"), f"box:{inside}").returncode == 0
    assert (inside / "link").read_bytes() == data, "the link's target must be copied instead of a dangling link"
    closed = swarmctl(node, "cp", "/proc/sys/vm/compact_memory", f"box:{inside}")  # not even root can read this file
    assert (closed.returncode, closed.stderr.startswith(b"error: cannot read")) == (1, True)
    missing = swarmctl(node, "cp", f"box:{inside}/nothing", str(out))
    assert missing.returncode == 1
    assert b"nothing" in missing.stderr


def test_port_forward_reaches_task_port(node: SwarmNode) -> None:
    process = subprocess.Popen(
        [*SWARMCTL, "-s", node.control_socket, "port-forward", "box", "0:web"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=clean_environment(),
        cwd=ROOT,
    )
    try:
        assert process.stdout is not None
        port = int(process.stdout.readline().split()[0].rpartition(b":")[2])
        for message in (b"hello", b"again"):
            with socket.create_connection(("127.0.0.1", port), timeout=scaled(WAIT_S)) as connection:
                connection.sendall(message)
                connection.shutdown(socket.SHUT_WR)
                assert connection.makefile("rb").read() == b"<" + message + b">"
        with socket.create_connection(("127.0.0.1", port), timeout=scaled(WAIT_S)) as connection:
            assert connection.recv(1) == b"<"
            process.send_signal(signal.SIGINT)
            _, output = process.communicate(timeout=scaled(WAIT_S))
        assert output.decode().splitlines() == ["stopped forwarding"]
    finally:
        process.kill()
        process.communicate()


def test_stats_shows_task_resource_usage(node: SwarmNode) -> None:
    done = swarmctl(node, "stats", "--no-stream", "box")
    assert done.returncode == 0, done.stderr
    header, row = done.stdout.decode().splitlines()
    assert header.split() == ["TASK", "CPU", "MEMORY", "PROCESSES"]
    assert row.startswith("box.1 ")
    assert "iB" in row


def test_exec_is_recorded_in_task_history_before_it_runs(node: SwarmNode) -> None:
    assert swarmctl(node, "exec", "-e", "TOKEN=secret", "box", "echo", "for the record").returncode == 0
    with node.client() as client:
        (task,) = client.services.tasks("box")
    output = node.swarmctl("history", task.id)
    assert f"user {os.getuid()} on" in output
    assert "exec: runs echo 'for the record'" in output
    assert "secret" not in output


def test_exec_command_is_killed_when_user_disconnects(node: SwarmNode, tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    process = subprocess.Popen(
        [*SWARMCTL, "-s", node.control_socket, "exec", "box", "sh", "-c", f"echo $$ > {pid_file}; exec sleep 1000000"],
        env=clean_environment(),
        cwd=ROOT,
    )
    wait_until(lambda: pid_file.exists() and pid_file.read_text().strip(), "the command runs", WAIT_S)
    process.kill()
    process.wait(scaled(WAIT_S))
    wait_until(lambda: not Path(f"/proc/{pid_file.read_text().strip()}").exists(), "the command is gone", WAIT_S)


def test_exec_output_is_not_lost_when_reader_pauses(node: SwarmNode) -> None:
    process = subprocess.Popen(
        [*SWARMCTL, "-s", node.control_socket, "exec", "box", "sh", "-c", "head -c 20000000 /dev/zero"],
        stdout=subprocess.PIPE,
        env=clean_environment(),
        cwd=ROOT,
    )
    assert process.stdout is not None
    read = len(process.stdout.read(1))
    # Pause much longer than the dispatcher waits for a reader before it requests a resend from the agent.
    time.sleep(7.0)  # sleep: simulates a slow reader
    read += len(process.stdout.read())
    process.stdout.close()
    assert process.wait(scaled(WAIT_S)) == 0
    assert read == 20_000_000


def test_exec_into_stopped_task_fails(node: SwarmNode) -> None:
    run(node, "brief", "process", ContainerSpec(command=("sleep", "1000000")))
    with node.client() as client:
        (task,) = client.services.tasks("brief")
        client.services.remove("brief")
        wait_until(
            lambda: not client.tasks.list() or task.id not in {t.id for t in client.tasks.list()}, "the task is removed"
        )
    assert swarmctl(node, "exec", task.id, "true").returncode == 3


@pytest.mark.docker
@pytest.mark.skipif(bool(missing()), reason=missing())
def test_exec_works_in_container(tmp_path: Path) -> None:
    with docker_engine() as engine, Swarm(tmp_path) as swarm:
        node = swarm.start("n1", "--engine-addr", f"unix://{engine.socket}")
        run(node, "shell", "docker", ContainerSpec(image=IMAGE, command=("sh",), tty=True, open_stdin=True))
        done = swarmctl(node, "exec", "-i", "shell", "sh", "-c", "cat; exit 5", stdin=b"in and out")
        assert (done.returncode, done.stdout) == (5, b"in and out")
        with terminal(node, "exec", "-it", "shell", "sh") as session:
            session.type(b"stty size; exit 3\n")
            session.wait_for(b"30 99")
            assert session.end() == 3
        with terminal(node, "attach", "shell") as session:
            session.wait_for(b"attached")
            session.type(b"echo at''tached-$((40 + 2))\n")
            session.wait_for(b"attached-42")
            session.type(b"\x10\x11")
            session.wait_for(b"detached")
            assert session.end() == 0
        (tmp_path / "file").write_bytes(b"copied")
        assert swarmctl(node, "cp", str(tmp_path / "file"), "shell:/tmp/").returncode == 0
        assert swarmctl(node, "exec", "shell", "cat", "/tmp/file").stdout == b"copied"
        assert b"shell.1" in swarmctl(node, "stats", "--no-stream", "shell").stdout
