"""A bare host that is reachable over SSH: an ``sshd`` on loopback or in a network namespace. Requires root.

The host has empty /opt, /etc/default, /etc/systemd/system, /run, /var/lib, and /dev/shm directories, and its own
/usr/local/bin for links. The tests' Python is in /run/python, because it may be installed in /opt. The host's user key,
host key, and configuration belong to the test, and all of its processes stop with it.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Self

from swarmbus.kit.runtime.host.system_commands import find_command_path
from tests.crashes import check_log
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.nodes.timers import UNCOMPRESSED_INSTALLATION, write_timers
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

SSHD = shutil.which("sshd", path="/usr/sbin:/sbin:/usr/bin")
_COMMANDS = ("ssh", "ssh-keygen", "unshare", "bwrap", "nft", "ip", "conntrack")
MISSING = (
    "needs root, Debian's openssh-server, and the packages that `swarmctl init` would install permanently"
    if os.geteuid() or SSHD is None or not all(map(find_command_path, _COMMANDS))
    else ""
)
_BARE = """
mount -t tmpfs none /run
mkdir /run/python
mount --bind "$1" /run/python
shift
for place in /opt /etc/default /var/lib /dev/shm; do mount -t tmpfs none $place; done
test ! -d /etc/systemd/system || mount -t tmpfs none /etc/systemd/system
test ! -d /sys/kernel/security || mount -t tmpfs none /sys/kernel/security
test ! -d /etc/apparmor.d || mount -t tmpfs none /etc/apparmor.d
test ! -f ~root/.bashrc || mount --bind /dev/null ~root/.bashrc
mkdir /run/sshd /run/bin
cp -a /usr/local/bin/. /run/bin
mount --bind /run/bin /usr/local/bin
cp "$1" /run/key
hostname "$2"
shift 2
if [ "$1" != root ]; then
    mkdir -m 700 /run/home && chown 4711:4711 /run/home
    cp -a /etc/passwd /etc/shadow /run
    echo "$1:x:4711:4711::/run/home:/bin/sh" >> /run/passwd
    echo "$1:*:19000:0:99999:7:::" >> /run/shadow
    for file in passwd shadow; do mount --bind /run/$file /etc/$file; done
    mount -t tmpfs -o mode=755 none /etc/sudoers.d
    test "$1" = bob || echo "$1 ALL=(ALL) NOPASSWD: ALL" > /etc/sudoers.d/user
fi
shift
exec "$0" "$@"
"""
_SERVER = """
ListenAddress {address}
Port {port}
HostKey {home}/host
AuthorizedKeysFile /run/key
PidFile none
StrictModes no
UsePAM no
KexAlgorithms curve25519-sha256
Ciphers aes128-gcm@openssh.com
PermitRootLogin prohibit-password
Subsystem sftp internal-sftp
SetEnv {variables}
"""
_CLIENT = """
Host {name} {address}
  HostName {address}
  Port {port}
  User {user}
  IdentityFile {home}/user
  IdentitiesOnly yes
  UserKnownHostsFile {home}/known
"""
_SSH = """#!/bin/sh
exec {ssh} -F {home}/config "$@"
"""


class SshMachine:
    """A host that the ``ssh`` in ``bin`` reaches by ``name`` or by address. ``bin`` must be first in $PATH."""

    def __init__(
        self,
        directory: Path,
        name: str,
        *programs: Path,
        user: str = "root",
        address: str = "127.0.0.1",
        wrapper: tuple[str, ...] = (),
        environment: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        """``programs`` are directories to put first in the host's $PATH.

        A ``user`` other than root has passwordless sudo, except for bob. ``wrapper`` runs a command in the network
        namespace of ``address``.
        """
        self._wrapper = wrapper
        self.user = user
        self.directory, self.name, self.bin = directory, name, directory / "bin"
        self.port = free_port()
        self.bin.mkdir(parents=True)
        self._timers = write_timers(directory / "swarmctl-timers", UNCOMPRESSED_INSTALLATION)
        for key in ("host", "user"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / key], check=True)
        self._write("known", f"[{address}]:{self.port} {(directory / 'host.pub').read_text()}")
        path = ":".join(map(str, (*programs, "/run/python/bin", "/usr/sbin:/usr/bin:/sbin:/bin")))
        own = {} if user == "root" else {"XDG_RUNTIME_DIR": "/run/home"}
        variables = " ".join(f"{key}={value}" for key, value in {**own, **environment, "PATH": path}.items())
        self._write("server", _SERVER.format(address=address, port=self.port, home=directory, variables=variables))
        self._write("config", _CLIENT.format(address=address, port=self.port, home=directory, name=name, user=user))
        self._write("bin/ssh", _SSH.format(ssh=shutil.which("ssh"), home=directory))
        (self.bin / "ssh").chmod(0o755)

    def __enter__(self) -> Self:
        unshare_command = (
            "unshare",
            "--mount",
            "--uts",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-ec",
            _BARE,
        )
        arguments = (
            str(SSHD),
            sys.base_prefix,
            self.directory / "user.pub",
            self.name,
            self.user,
            "-D",
            "-e",
            "-f",
            self.directory / "server",
        )
        with (self.directory / "log").open("w") as log:
            self._process = subprocess.Popen([*self._wrapper, *unshare_command, *arguments], stderr=log)
        wait_until(lambda: "listening" in (self.directory / "log").read_text(), f"sshd of {self.name} listens")
        return self

    def __exit__(self, *_: object) -> None:
        self.power_off()

    def power_off(self) -> None:
        """Kill all of the host's processes. Idempotent."""
        if self._process.poll() is None:
            for pattern in ("var/lib/swarmbus*.log", "run/home/.local/state/swarmbus*.log", "run/unit/journal"):
                for log in self.path("/").glob(pattern):
                    check_log(log.read_text())
        self._process.send_signal(signal.SIGKILL)
        self._process.wait(scaled(20))

    def run(self, command: str) -> str:
        """Run a command on the host, and return its output."""
        done = subprocess.run(
            [self.bin / "ssh", self.name, command], capture_output=True, text=True, check=False, timeout=scaled(60)
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def swarmctl(self, *args: str, fails: bool = False, variables: Mapping[str, str] = MappingProxyType({})) -> str:
        """Run a local swarmctl that reaches this host and has its own contexts. Returns its output and its errors."""
        own = {"PATH": f"{self.bin}:{os.environ['PATH']}", "XDG_CONFIG_HOME": str(self.directory)}
        environment = {**clean_environment(), "PYTHONPATH": f"{ROOT}:{self._timers}", **variables, **own}
        done = subprocess.run((*SWARMCTL, *args), env=environment, capture_output=True, text=True, check=False)
        assert bool(done.returncode) == fails, done.stderr
        return done.stdout + done.stderr

    def count_logins(self) -> int:
        return (self.directory / "log").read_text().count("Accepted publickey")

    def path(self, path: str) -> Path:
        """Return a path through which the test can access a file of the host."""
        return Path(f"/proc/{self._process.pid}/root{path}")

    def _write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)


def write_shared_ssh(directory: Path, machines: Iterable[SshMachine]) -> None:
    """Write an ``ssh`` that reaches all these hosts. ``directory`` must be first in $PATH."""
    (directory / "config").write_text("".join((each.directory / "config").read_text() for each in machines))
    (directory / "ssh").write_text(_SSH.format(ssh=shutil.which("ssh"), home=directory))
    (directory / "ssh").chmod(0o755)
