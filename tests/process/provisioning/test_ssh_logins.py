"""Tests that swarmctl works with the ssh setups that ``ssh HOST COMMAND`` works with, against a real sshd."""

from __future__ import annotations

import os
import queue
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from swarmbus import BlockingClient
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.operations.provision.add_node import HostInfo, verify_connection
from swarmbus.operations.provision.remote_host import RemoteHost
from swarmbus.operations.ssh.addresses import NodeLogin
from swarmbus.operations.ssh.command import read_ssh_config
from swarmbus.operations.ssh.link import SshLink
from swarmbus.operations.ssh.sharing import share_connections
from swarmbus.operations.ssh.tunnel import open_tunnel
from tests.support.fakes.control_server import ServedSocket
from tests.support.hosts.ports import free_port
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.running import run_async
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.skipif(MISSING != "" or not shutil.which("sudo"), reason=MISSING or "needs sudo"),
]


class Host:
    """A host with the sudo user ana, and a control socket that only root can use."""

    def __init__(self, machine: SshMachine, node: ServedSocket) -> None:
        self.machine, self.node, self.address = machine, node, f"ssh://m1{node.path}"

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file on the host, until the end of the test."""
        file = self.machine.path(path)
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
        file.chmod(mode)

    def set_login_shell(self, name: str) -> None:
        shell = shutil.which(name, path="/usr/bin:/bin") or pytest.skip(f"{name} is not installed")
        accounts = self.machine.path("/run/passwd").read_text()
        self.write("/run/passwd", accounts.replace("/run/home:/bin/sh", f"/run/home:{shell}"))

    def restrict_key(self, options: str) -> None:
        self.write("/run/key", f"{options} {self.machine.path('/run/key').read_text()}")

    def hide_python(self, key_options: str = "restrict,port-forwarding") -> None:
        """Leave only basic tools in the $PATH of logins."""
        self.write("/run/home/bin/.keep", "")
        for name in ("sh", "id", "cat"):
            self.machine.path(f"/run/home/bin/{name}").symlink_to(str(shutil.which(name, path="/usr/bin")))
        self.restrict_key(key_options + r',command="PATH=/run/home/bin; eval \"$SSH_ORIGINAL_COMMAND\""')

    def configure_client(self, *options: str) -> None:
        """Add options to the ssh configuration. They take precedence over the existing ones."""
        file = self.machine.directory / "config"
        file.write_text("\n".join((*options, file.read_text())))

    def inspect(self) -> HostInfo:
        return RemoteHost("m1").run_step("check", HostInfo, settings={}, managers=[])

    def list_nodes(self) -> list[str]:
        with open_tunnel(self.address, self.address, lambda _: None) as path, BlockingClient(path) as client:
            return [node.name for node in client.nodes.list()]

    def assert_usable(self) -> None:
        """Assert that both provisioning and commands work, as root."""
        assert self.inspect().home == "/opt/swarmbus"
        assert self.list_nodes() == ["alpha", "beta"]


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    directory = tmp_path_factory.mktemp("ssh")
    node = ServedSocket(directory / "control.sock")
    with SshMachine(directory / "m1", "m1", user="ana") as machine:
        yield Host(machine, node)
    node.close()


@pytest.fixture
def host(shared_host: Host, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Host]:
    """Yield the host, and undo the test's changes afterward."""
    machine = shared_host.machine
    monkeypatch.setenv("PATH", str(machine.bin), prepend=":")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    files = [*map(machine.path, ("/run/key", "/run/passwd", "/etc/sudoers.d/user")), machine.directory / "config"]
    before = {file: file.read_text() for file in files}
    read_ssh_config.cache_clear()
    with share_connections():
        yield shared_host
    for file, text in before.items():
        file.write_text(text)
    for each in machine.path("/run/home").iterdir():
        shutil.rmtree(each) if each.is_dir() else each.unlink()


@pytest.mark.parametrize("shell", ["tcsh", "fish", "zsh"])
def test_ssh_login_works_with_any_login_shell(host: Host, shell: str) -> None:
    host.set_login_shell(shell)
    host.assert_usable()


def test_output_of_login_scripts_is_ignored(host: Host) -> None:
    host.set_login_shell("bash")
    host.write("/run/home/.bashrc", r"""yes Welcome | head -c 200000; echo oops >&2; printf '{"a": \377 or'""")
    host.assert_usable()


def test_ssh_login_works_when_key_forbids_forwarding(host: Host) -> None:
    host.restrict_key("restrict")
    host.assert_usable()


def test_ssh_login_works_when_key_allows_only_commands_and_port_forwarding(host: Host) -> None:
    host.restrict_key("restrict,port-forwarding")
    host.assert_usable()


@pytest.mark.parametrize("is_shared", [False, True])
def test_ssh_login_as_root_works_without_python_on_host(host: Host, tmp_path: Path, is_shared: bool) -> None:
    host.hide_python()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        interactive = (f"LocalForward {address} {address}", "ExitOnForwardFailure yes", "RemoteCommand tmux attach")
        shared = ("ControlMaster auto", f"ControlPath {tmp_path}/master", "ControlPersist 60")
        host.configure_client("User root", *(shared if is_shared else interactive))
        try:
            assert host.list_nodes() == ["alpha", "beta"]
        finally:
            subprocess.run(("ssh", "-O", "exit", "m1"), check=is_shared, capture_output=True)


@pytest.mark.parametrize(("user", "key_options"), [("root", "restrict"), ("ana", "restrict,port-forwarding")])
def test_ssh_login_error_explains_that_host_needs_python_or_socket_forwarding(
    host: Host, user: str, key_options: str
) -> None:
    host.hide_python(key_options)
    host.configure_client(f"User {user}")
    with pytest.raises(SwarmError, match=r"m1: .* cannot forward the control socket .* install Python 3\.7"):
        host.list_nodes()


def test_ssh_connection_to_host_without_python_reports_stopped_node_and_lost_connection(
    host: Host, tmp_path: Path
) -> None:
    host.hide_python()
    failures: queue.SimpleQueue[None] = queue.SimpleQueue()
    login = NodeLogin("root@m1", str(tmp_path / "stopped.sock"))
    link = SshLink(login, tmp_path / "0", lambda: failures.put(None), may_prompt=False, keepalive_s=5)
    with closing(link), socket.socket(socket.AF_UNIX) as client:
        link.wait_until_ready()
        client.connect(str(link.path))
        failures.get(timeout=scaled(10))
        assert link.failure.startswith("no node is responding")
        assert link.is_connected
    failures.get(timeout=scaled(10))
    assert not link.is_connected


def test_ssh_config_options_for_interactive_sessions_are_overridden(host: Host) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        host.configure_client(
            "IgnoreUnknown UseKeychain",
            "UseKeychain yes",
            f"LocalForward 127.0.0.1:{taken.getsockname()[1]} 127.0.0.1:5432",
            "ExitOnForwardFailure yes",
            "RequestTTY force",
            "RemoteCommand tmux attach",
            "PermitLocalCommand yes",
            "LocalCommand echo connected",
            "SessionType none",
            "StdinNull yes",
            "ForkAfterAuthentication yes",
        )
        host.assert_usable()


def test_ssh_login_works_through_control_master_and_leaves_it_running(host: Host, tmp_path: Path) -> None:
    host.configure_client("ControlMaster auto", f"ControlPath {tmp_path}/master", "ControlPersist 60")
    try:
        assert host.list_nodes() == ["alpha", "beta"]
        host.assert_usable()
    finally:
        subprocess.run(("ssh", "-O", "exit", "m1"), check=True, capture_output=True)


def test_shared_connection_is_removed_when_command_is_killed(host: Host) -> None:
    script = (
        "from swarmbus.operations.ssh import command, sharing\n"
        "with sharing.share_connections(): command.log_in('m1', may_prompt=False); "
        "argv = command.build_script_command('m1', b''); print(argv[argv.index('-S') + 1], flush=True); input()"
    )
    environment, pipe = clean_environment(), subprocess.PIPE
    with subprocess.Popen((sys.executable, "-c", script), env=environment, stdin=pipe, stdout=pipe) as process:
        assert process.stdout is not None
        path = Path(process.stdout.readline().decode().strip())
        assert path.is_socket()
        process.kill()
    wait_until(lambda: not path.parent.exists(), "ssh has exited, and its directory is removed")


def test_rejected_connection_names_rate_limit_and_is_not_retried_immediately(host: Host) -> None:
    host.configure_client(f"Port {(port := free_port())}", "ConnectTimeout 1")
    with ExitStack() as stack:
        for action in (host.inspect, host.list_nodes):
            with pytest.raises(SwarmError, match="Connection refused") as failure:
                action()
            assert "ufw limit ssh" in failure.value.__notes__[-1]
            stack.enter_context(socket.create_server(("127.0.0.1", port), reuse_port=True))


def test_ssh_login_error_includes_output_of_forced_command(host: Host) -> None:
    host.restrict_key('command="echo a banner >&2; echo Log in as ubuntu.; echo; exit 142"')
    for action in (host.inspect, host.list_nodes):
        with pytest.raises(SwarmError, match=r"m1: Log in as ubuntu\."):
            action()


def test_sudo_that_needs_password_is_reported(host: Host) -> None:
    host.write("/etc/sudoers.d/user", "ana ALL=(ALL) ALL\n")
    assert "a password is required" in host.inspect().sudo_error
    with pytest.raises(
        FailedPrecondition, match=r"swarmctl cannot connect to it: .* cannot run sudo without a password"
    ):
        run_async(verify_connection("prod", host.address))


def test_host_inspection_finds_address_of_ssh_connection_when_run_under_sudo(host: Host) -> None:
    assert host.inspect().lone_address == "127.0.0.1"


def test_newer_python_is_found_when_python3_is_too_old(host: Host) -> None:
    host.write("/run/home/bin/python3", "#!/bin/sh\nexit 1\n", 0o755)
    for name in ("sh", "id", "sudo"):
        host.machine.path(f"/run/home/bin/{name}").symlink_to(str(shutil.which(name, path="/usr/bin")))
    host.restrict_key(r'command="PATH=/run/home/bin; eval \"$SSH_ORIGINAL_COMMAND\""')
    with pytest.raises(FailedPrecondition, match=r"cannot find Python 3\.7 or newer"):
        host.inspect()
    host.machine.path(f"/run/home/bin/python3.{sys.version_info.minor + 1}").symlink_to("/usr/bin/python3")
    host.assert_usable()


def test_unknown_ssh_host_key_prompts_on_terminal_and_otherwise_fails_with_hint(host: Host, tmp_path: Path) -> None:
    host.configure_client(f"UserKnownHostsFile {tmp_path}/known", "StrictHostKeyChecking ask")
    for action in (host.inspect, host.list_nodes):
        with pytest.raises(SwarmError, match="Host key verification failed") as failure:
            action()
        assert failure.value.__notes__ == ["run `ssh m1` once, and verify the host's key"]
    assert "alpha" in run_on_terminal((*SWARMCTL, "-s", host.address, "node", "ls"), b"(yes/no", b"yes\n")


def test_provisioning_prompts_for_ssh_key_passphrase_on_terminal(host: Host, tmp_path: Path) -> None:
    key = tmp_path / "key"
    subprocess.run(("ssh-keygen", "-q", "-t", "ed25519", "-a", "1", "-N", "open sesame", "-f", key), check=True)
    host.write("/run/key", key.with_suffix(".pub").read_text())
    host.configure_client(f"IdentityFile {key}")
    script = f"from {RemoteHost.__module__} import *; print(RemoteHost('m1').run_step('check', dict, settings={{}}, managers=[]))"
    assert "'is_node': False" in run_on_terminal((sys.executable, "-c", script), b"passphrase", b"open sesame\n")


def run_on_terminal(command: tuple[str, ...], prompt: bytes, response: bytes) -> str:
    """Run a command on a terminal, respond to its prompt, and return its output after that."""
    controller, terminal = os.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    with subprocess.Popen(("setsid", "--ctty", *command), env=clean_environment(), **streams) as process:
        os.close(terminal)
        output = b""
        with open(controller, "r+b", buffering=0) as screen, suppress(OSError):  # Reading fails after the exit.
            while True:
                output += screen.read(4096)
                if prompt in output:
                    screen.write(response)
                    output = b""
        assert process.wait(scaled(30)) == 0, output
    return output.decode()
