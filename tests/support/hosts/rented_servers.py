"""Virtual machines that resemble rented servers: a current systemd on cgroup v2, a current Docker with the containerd
image store, and ufw, which allows only SSH. Requires root and `make test-deps`.

The servers and the test share a private network without a route to any other. To try them manually:

    python -m tests.support.hosts.rented_servers COUNT [COMMAND...]

The command (by default, a shell) runs in that network, where ``ssh root@10.0.0.5`` reaches the first server.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.hosts.private_network import private_network
from tests.support.hosts.server_image import DISK, KERNEL, UV_CACHE
from tests.support.third_party.docker_engine import SYSTEM_PATH
from tests.support.waiting import scaled, wait_until

WORKSTATION = "10.0.0.1"
"""The test's address. Docker on the servers accepts a registry without TLS there."""
MEMORY = "2G"
BOOT_S = 180.0
COMMAND_S = 180.0

_NETWORK = f"""\
[Match]
Name=vec0
[Network]
Address={{address}}/24
Gateway={WORKSTATION}
"""
_DOCKER = {"features": {"containerd-snapshotter": True}, "insecure-registries": [f"{WORKSTATION}/32"]}
_CLIENT = """\
User root
IdentityFile {shared}/key
IdentitiesOnly yes
UserKnownHostsFile {shared}/known
"""
_SSH = """#!/bin/sh
exec nsenter --net={network} {ssh} -F {shared}/config "$@"
"""
# The kernel keeps the server's memory in a file in /dev/shm. It can't be the first process of a PID namespace.
# A whole server is scheduled like one process. Without a higher priority, it misses swarmbus's timeouts on a busy host.
# The priority belongs to a session, and the kernel starts a new one unless it already leads its own.
_POWER_ON = """
mount -t tmpfs -o size=100% none /dev/shm &&
    TMPDIR=/dev/shm setsid sh -c 'echo -5 > /proc/self/autogroup; exec nice -n -5 "$@"' sh "$@"
exit
"""


def missing() -> str:
    """Return the reason that servers can't be started on this host, or an empty string if they can."""
    if os.geteuid() != 0 or not Path("/dev/net/tun").exists():
        return "test servers need root and /dev/net/tun"
    if not all(map(Path.exists, (KERNEL, DISK, UV_CACHE))):
        return "the test server isn't built: run `make test-deps` on Debian"
    return ""


class RentedServer:
    """One server. Its disk lasts until the network is removed."""

    def __init__(self, shared: Path, number: int) -> None:
        self.name, self.address = f"server{number + 1}", f"10.0.0.{number + 5}"
        self._shared, self._directory = shared, shared / self.name
        self._mac = f"02:00:00:00:00:{number + 5:02x}"
        self._process: subprocess.Popen[bytes] | None = None

    def create(self) -> None:
        """Create the disk and the network port."""
        self._directory.mkdir()
        _run("cp", "--sparse=always", "--reflink=auto", DISK, self._directory / "disk")
        self._write_to_disk(
            {
                "etc/hostname": f"{self.name}\n",
                "etc/hosts": f"127.0.0.1 localhost\n::1 localhost\n127.0.1.1 {self.name}\n",
                "etc/systemd/network/public.network": _NETWORK.format(address=self.address),
                "etc/docker/daemon.json": json.dumps(_DOCKER),
                # Starting a process is slow here, so units get more time, and logins share one user manager.
                "etc/systemd/system.conf": f"[Manager]\nDefaultTimeoutStartSec={scaled(BOOT_S):.0f}\n",
                "etc/systemd/logind.conf": "[Login]\nUserStopDelaySec=infinity\n",
                "root/.ssh/authorized_keys": (self._shared / "key.pub").read_text(),
            }
        )
        _run("ip", "tuntap", "add", self.name, "mode", "tap")
        _run("ip", "link", "set", self.name, "master", "servers", "up")

    def power_on(self) -> None:
        """Start booting. The server loses power when the calling thread ends, so a killed test leaves none behind."""
        command = (
            "setpriv", "--pdeathsig", "KILL",
            "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", _POWER_ON, "sh",
            KERNEL, f"mem={MEMORY}", "seccomp=auto", "uml_dir=/dev/shm", "con=null", "con0=null,fd:1",
            "ubd0=disk", "root=/dev/ubda", "rw", f"vec0:transport=tap,ifname={self.name},mac={self._mac}",
            "systemd.wants=systemd-networkd.service", "systemd.mask=getty.target", "systemd.mask=timers.target",
            "systemd.show_status=error",
        )  # fmt: skip  # related arguments share a line
        with (self._directory / "console").open("ab") as console:
            self._process = subprocess.Popen(
                command,
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )

    def wait_until_booted(self) -> None:
        """Wait until systemd has started every unit."""
        wait_until(self._has_booted, lambda: f"{self.name} boots\n{self.console_tail()}", BOOT_S)

    def reboot(self) -> None:
        """Shut the server down in order, and boot it again."""
        assert self._process is not None, "the server must be running"
        self.attempt("systemctl poweroff")  # The connection may end before the command does.
        self._process.wait(scaled(BOOT_S))
        self.power_on()
        self.wait_until_booted()

    def power_off(self) -> None:
        """Cut the power. Idempotent."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def run(self, command: str, data: bytes = b"") -> str:
        """Run a shell command as root with ``data`` as its input, and return its output. It must succeed."""
        done = self.attempt(command, data)
        assert done.returncode == 0, f"{self.name}: {command}\n{done.stdout.decode()}{done.stderr.decode()}"
        return done.stdout.decode()

    def attempt(self, command: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a shell command that may fail."""
        ssh = (self._shared / "bin/ssh", "-o", "BatchMode=yes", self.address, command)
        return subprocess.run(ssh, input=data, capture_output=True, check=False, timeout=scaled(COMMAND_S))

    def console_tail(self) -> str:
        """Return the last lines of the console."""
        return "\n".join((self._directory / "console").read_text(errors="replace").splitlines()[-40:])

    def _has_booted(self) -> bool:
        assert self._process is not None, "the server must have been started"
        assert self._process.poll() is None, f"{self.name} stopped:\n{self.console_tail()}"
        return self.attempt("systemctl is-system-running --wait").stdout.strip() in {b"running", b"degraded"}

    def _write_to_disk(self, files: dict[str, str]) -> None:
        commands = []
        for path, text in files.items():
            target = Path(path)
            (self._directory / target.name).write_text(text)
            commands += [f"cd /{target.parent}", f"rm {target.name}", f"write {target.name} {target.name}"]
        _run("debugfs", "-w", "-f", "-", "disk", cwd=self._directory, data="\n".join(commands))


def _run(*command: str | Path, cwd: Path | None = None, data: str = "") -> str:
    environment = {"PATH": SYSTEM_PATH}
    return subprocess.run(
        command, cwd=cwd, env=environment, input=data, capture_output=True, text=True, check=True
    ).stdout


def _set_up_ssh(shared: Path, network: str) -> None:
    _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", shared / "key")
    (shared / "known").write_text("* " + _run("debugfs", "-R", "cat /etc/ssh/ssh_host_ed25519_key.pub", DISK))
    (shared / "config").write_text(_CLIENT.format(shared=shared))
    (shared / "bin").mkdir()
    (shared / "bin/ssh").write_text(
        _SSH.format(network=network, ssh=shutil.which("ssh", path=SYSTEM_PATH), shared=shared)
    )
    (shared / "bin/ssh").chmod(0o755)


def workstation_variables(shared: Path) -> dict[str, str]:
    """Return the environment variables with which `swarmctl` can install on the servers, and has its own contexts."""
    return {
        "PATH": f"{shared}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "XDG_CONFIG_HOME": str(shared),
        "UV_CACHE_DIR": str(UV_CACHE),
        "UV_OFFLINE": "1",
    }


@contextmanager
def rented_servers(shared: Path, count: int) -> Iterator[list[RentedServer]]:
    """Boot servers at 10.0.0.5 and up, and move this thread and whatever it starts into their network.

    Run `swarmctl` with ``workstation_variables(shared)``.
    """
    network = f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net"
    outside = os.readlink(network)
    with private_network(), ExitStack() as stack:
        assert os.readlink(network) != outside, "failed to create a network namespace"
        shared.mkdir()
        stack.callback(shutil.rmtree, shared)
        _set_up_ssh(shared, network)
        _run("ip", "link", "add", "servers", "address", "02:00:00:00:00:01", "type", "bridge")
        _run("ip", "address", "add", f"{WORKSTATION}/24", "dev", "servers")
        _run("ip", "link", "set", "servers", "up")
        servers = [RentedServer(shared, number) for number in range(count)]
        for server in servers:
            stack.callback(server.power_off)
            server.create()
            server.power_on()
        for server in servers:
            server.wait_until_booted()
            server.run("ufw allow 22/tcp && ufw --force enable")
        yield servers


def main(count: str = "1", *command: str) -> int:
    """Run a command in the network of some servers, and return its exit code."""
    if reason := missing():
        sys.exit(reason)
    with tempfile.TemporaryDirectory(prefix="servers-") as name, rented_servers(Path(name, "network"), int(count)):
        environment = os.environ | workstation_variables(Path(name, "network"))
        return subprocess.run(command or ["bash"], env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
