"""A root file system with only Debian's essential packages and the requirements in docs/get-started/install.md.

    with MinimalRoot(tmp_path / "root", without=["bwrap"]) as root, Swarm(tmp_path) as swarm:
        root.run("python3", "--version", user=USER)
        node = swarm.node("n1")
        node.wrapper = root.wrapper()                 # a node that runs from the checkout
        programs = root.install("/opt/swarmbus")      # or an installation, with `supervisor` and `swarmctl`

It has no CA certificates, time zones, ssh, or `file`. It shares the checkout, the virtual environment, and the temporary
directory with this host, at the same paths. Other changes are discarded. `make test-deps` builds it by running this
module as root, from this host's Debian release, so that the virtual environment works in it.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

from swarmbus.agent.taskd.processes import all_pids
from tests.support.hosts.server_image import STALE_INDEX, find_source
from tests.support.paths import PACKAGE_CACHE, ROOT
from tests.support.waiting import scaled, wait_until

PACKAGES = "python3,libstdc++6,bubblewrap,iproute2,nftables,mount"
BASE = Path(sys.prefix, "minimal-root", hashlib.sha256(PACKAGES.encode()).hexdigest()[:8])
MISSING = "" if os.geteuid() == 0 and BASE.exists() else "needs root, and the minimal Debian from `make test-deps`"
USER, USER_ID = "alice", 4712
"""An ordinary user, whose home directory is private."""
USER_HOME = Path("/home", USER)
_PATH = "/usr/local/bin:/usr/sbin:/usr/bin"
# A process in a chroot can't create the user namespace that bubblewrap needs, so this uses pivot_root.
_ENTER = """
mkdir -m 755 upper work merged
mount -t overlay -o "lowerdir=$0,upperdir=upper,workdir=work" none merged
mount --make-unbindable merged
mount -t tmpfs -o mode=755 none merged/run
for path in /proc /sys /dev "$@"; do mkdir -p "merged$path"; mount --rbind "$path" "merged$path"; done
mount --make-private merged
cd merged
pivot_root . mnt
umount -l /mnt
echo ready
read _
"""
_SCRIPTS = {"supervisor": ("supervisor", "main"), "swarmctl": ("entry_point", "swarmctl")}


class MinimalRoot:
    def __init__(self, directory: Path, *, without: Iterable[str] = (), network: Sequence[str] = ()) -> None:
        """``without`` names programs to remove. ``network`` is a command prefix that selects a network namespace."""
        self._directory, self._without, self._network = directory, without, network

    def __enter__(self) -> Self:
        self._directory.mkdir(parents=True)
        shared = {str(ROOT), sys.prefix, sys.base_prefix, tempfile.gettempdir()} - {"/usr"}
        self._holder = subprocess.Popen(
            (*self._network, "unshare", "--mount", "sh", "-ec", _ENTER, BASE, *sorted(shared)),
            cwd=self._directory,
            env={"PATH": _PATH},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            umask=0o022,
        )
        assert self._holder.stdout.readline() == b"ready\n", "cannot enter the minimal root file system"
        for name in self._without:
            self.run("sh", "-ec", 'rm "$(command -v "$0")"', name)
        return self

    def __exit__(self, *_: object) -> None:
        """Kill the processes that are still in the mount namespace. A sandbox has its own, so stop tasks first."""
        namespace = os.readlink(f"/proc/{self._holder.pid}/ns/mnt")

        def kill_remaining() -> bool:
            is_empty = True
            for pid in set(all_pids()) - {self._holder.pid}:
                with suppress(OSError):
                    if os.readlink(f"/proc/{pid}/ns/mnt") == namespace:
                        os.kill(pid, signal.SIGKILL)
                        is_empty = False
            return is_empty

        wait_until(kill_remaining, "the minimal root file system has no processes")
        self._holder.communicate()
        shutil.rmtree(self._directory)

    def wrapper(self, user: str = "root", *, cwd: Path | str = "/") -> tuple[str, ...]:
        """Return the command prefix that runs a command inside, as root or ``USER``. The command keeps the PID."""
        uid, home = {"root": (0, "/root"), USER: (USER_ID, USER_HOME)}[user]
        enter = ("nsenter", f"--target={self._holder.pid}", "--mount", "--net", f"--setuid={uid}", f"--setgid={uid}")
        return (*enter, "/usr/bin/env", f"--chdir={cwd}", f"PATH={_PATH}", f"HOME={home}", f"USER={user}")

    def run(
        self,
        *command: str | Path,
        user: str = "root",
        cwd: Path | str = "/",
        environment: Mapping[str, str] | None = None,
        code: int | None = 0,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command without this process's variables, and check its exit code unless ``code`` is None."""
        variables = {"SWARMBUS_PACKAGE_CACHE": PACKAGE_CACHE, **(environment or {})}
        done = subprocess.run(
            (*self.wrapper(user, cwd=cwd), *(f"{name}={value}" for name, value in variables.items()), *command),
            env={"PATH": _PATH},
            input="",
            capture_output=True,
            text=True,
            timeout=scaled(300),
            check=False,
        )
        assert code in {None, done.returncode}, f"{command} exited with {done.returncode}: {done.stdout}{done.stderr}"
        return done

    def path(self, path: Path | str) -> Path:
        """Return a path through which the test can access a file. Absolute symbolic links resolve on this host."""
        return Path(f"/proc/{self._holder.pid}/root{path}")

    def install(self, prefix: Path | str, *, python: Path | str = sys.executable) -> Path:
        """Install swarmbus in a new virtual environment, and return its ``bin``. ``python`` must have our version."""
        self.run(python, "-m", "venv", "--without-pip", prefix)
        library = Path(sysconfig.get_path("purelib", "venv", {"base": str(prefix)}))
        self.run("mount", "--mkdir", "--bind", "--read-only", sysconfig.get_path("purelib"), library / "dependencies")
        self.path(library / "dependencies.pth").write_text("dependencies\n")
        shutil.copytree(ROOT / "services", self.path(library / "swarmbus"))
        programs = Path(prefix, "bin")
        for name, (module, function) in _SCRIPTS.items():
            script = f"from swarmbus.cli.{module} import {function}\nraise SystemExit({function}())\n"
            self.path(programs / name).write_text(f"#!{programs}/python\n{script}")
            self.path(programs / name).chmod(0o755)
        shutil.copy(Path(sys.prefix, "bin", "uv"), self.path(programs))
        return programs


def build_base() -> None:
    shutil.rmtree(BASE.parent, ignore_errors=True)
    BASE.parent.mkdir()
    root, suite = BASE.with_name("building"), platform.freedesktop_os_release()["VERSION_CODENAME"]
    options = ("--quiet", "--variant=essential", f"--aptopt={STALE_INDEX} false", "--dpkgopt=force-unsafe-io")
    command = ("unshare", "--mount", "mmdebstrap", *options, f"--include={PACKAGES}", suite, root, find_source(suite))
    subprocess.run(command, check=True)
    lines = {
        "passwd": f"{USER}:x:{USER_ID}:{USER_ID}::{USER_HOME}:/bin/sh",
        "group": f"{USER}:x:{USER_ID}:",
        "hosts": "127.0.0.1 localhost",
    }
    for name, line in lines.items():
        with (root / "etc" / name).open("a") as file:
            file.write(f"{line}\n")
    (root / "etc/resolv.conf").write_text("")
    (root / "home" / USER).mkdir(mode=0o700)
    os.chown(root / "home" / USER, USER_ID, USER_ID)
    root.rename(BASE)


if __name__ == "__main__" and not BASE.exists():
    build_base()
