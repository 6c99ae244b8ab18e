"""Builds the kernel and the disk of a rented server in the virtual environment. `make test-deps` runs this as root.

    python -m tests.support.hosts.server_image [--apparmor]

The programs come from a newer Debian release, through this host's mirror. The kernel is User-mode Linux, which needs no
KVM and runs Python at least ten times as fast as an emulator. Debian's own build of it lacks WireGuard and the IP
families of nftables, so it is compiled here.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SUITE = "forky"
PACKAGES = """
bubblewrap ca-certificates conntrack curl dbus docker-cli docker.io iproute2 libpam-systemd mount nftables openssh-server
procps python3 sudo systemd-sysv udev ufw buildah e2fsprogs
"""
KERNEL_OPTIONS = """
64BIT CC_OPTIMIZE_FOR_SIZE BINFMT_ELF BINFMT_SCRIPT SYSVIPC POSIX_MQUEUE HIGH_RES_TIMERS NO_HZ_IDLE KEYS SECCOMP
SECCOMP_FILTER CROSS_MEMORY_ATTACH STDERR_CONSOLE NULL_CHAN HW_RANDOM UML_RANDOM BLK_DEV BLK_DEV_UBD UML_NET_VECTOR

DEVTMPFS DEVTMPFS_MOUNT PROC_CHILDREN TMPFS TMPFS_POSIX_ACL TMPFS_XATTR EXT4_FS EXT4_FS_POSIX_ACL EXT4_FS_SECURITY
OVERLAY_FS AUTOFS_FS INOTIFY_USER BLK_DEV_LOOP

UTS_NS IPC_NS USER_NS PID_NS NET_NS CGROUPS MEMCG BLK_CGROUP CGROUP_SCHED FAIR_GROUP_SCHED CFS_BANDWIDTH CGROUP_PIDS
CGROUP_BPF BPF_SYSCALL

NET UNIX PACKET INET IPV6 INET_DIAG IP_ADVANCED_ROUTER IP_MULTIPLE_TABLES IPV6_MULTIPLE_TABLES NETDEVICES NET_CORE BRIDGE
BRIDGE_NETFILTER VETH DUMMY TUN VXLAN WIREGUARD

NETFILTER NETFILTER_ADVANCED NF_CONNTRACK NF_CONNTRACK_MARK NF_CONNTRACK_BRIDGE NF_CT_NETLINK NF_NAT NF_LOG_SYSLOG NF_TABLES
NF_TABLES_INET NF_TABLES_BRIDGE NFT_CT NFT_NAT NFT_MASQ NFT_REDIR NFT_NUMGEN NFT_HASH NFT_LIMIT NFT_LOG NFT_REJECT NFT_COMPAT
NFT_SOCKET NFT_FIB_IPV4 NFT_FIB_IPV6 NFT_FIB_INET

NETFILTER_XTABLES NETFILTER_XT_NAT NETFILTER_XT_MARK NETFILTER_XT_TARGET_LOG NETFILTER_XT_TARGET_MASQUERADE
NETFILTER_XT_MATCH_ADDRTYPE NETFILTER_XT_MATCH_COMMENT NETFILTER_XT_MATCH_CONNTRACK NETFILTER_XT_MATCH_HL
NETFILTER_XT_MATCH_LIMIT NETFILTER_XT_MATCH_MULTIPORT NETFILTER_XT_MATCH_RECENT IP_NF_IPTABLES IP_NF_TARGET_REJECT
IP6_NF_IPTABLES IP6_NF_TARGET_REJECT IP6_NF_MATCH_RT
"""
ENGINE_PROGRAMS = ("dockerd", "docker-proxy", "docker-init", "containerd", "containerd-shim-runc-v2")
"""These also run on older releases, with the host's runc."""
DISK_SIZE = "6G"
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
STALE_INDEX = "Acquire::Check-Valid-Until"
"""The index of an unreleased suite expires after a week, and a mirror may be a snapshot. Signatures are still checked."""

CACHE = Path(sys.prefix, "server-image")


def _cached(name: str, *recipe: str) -> Path:
    """Return the directory of a part. Its name changes with the recipe, so an outdated part is never used."""
    parts = " ".join((SUITE, *recipe)).split()
    return CACHE / f"{name}-{hashlib.sha256(' '.join(parts).encode()).hexdigest()[:8]}"


KERNEL = _cached("kernel", KERNEL_OPTIONS) / "linux"
DISK = _cached("system", PACKAGES, DISK_SIZE, *ENGINE_PROGRAMS) / "disk"
ENGINE = DISK.with_name("engine")
"""The directory of ``ENGINE_PROGRAMS``."""
APPARMOR = _cached("apparmor")
"""A root directory with AppArmor's parser. Debian 12's is too old for the rules that Ubuntu uses."""
UV_CACHE = CACHE / "uv"
"""The packages for the server's Python. `swarmctl init` would download them, but tests have no network."""


def build_system(source: str, work: Path, result: Path) -> None:
    """Install the packages, and pack them into a disk."""
    root = work / "root"
    unused = (f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "locale", "man"))
    options = ("--variant=apt", f"--aptopt={STALE_INDEX} false", "--dpkgopt=force-unsafe-io", *unused)
    # With its own mounts, an interrupted build can't leave this host's /dev in a directory that is then removed.
    _run("unshare", "--mount", "mmdebstrap", *options, f"--include={','.join(PACKAGES.split())}", SUITE, root, source)
    for copied_from_this_host in ("hostname", "resolv.conf", "apt/sources.list"):
        (root / "etc" / copied_from_this_host).write_text("")
    (result / ENGINE.name).mkdir()
    for name in ENGINE_PROGRAMS:
        program = shutil.which(name, path=f"{root}/usr/sbin:{root}/usr/bin")
        shutil.copy(program or root / name, result / ENGINE.name / name)
    _run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", root, result / DISK.name, DISK_SIZE)


def build_apparmor(source: str, work: Path, result: Path) -> None:
    """Unpack AppArmor without installing it, so that no profile is loaded."""
    options = ("--variant=extract", f"--aptopt={STALE_INDEX} false", "--include=apparmor,apparmor-profiles,base-files")
    _run("unshare", "--mount", "mmdebstrap", *options, SUITE, result, source)


def build_kernel(source: str, work: Path, result: Path) -> None:
    """Download the kernel's source, and compile it."""
    (work / "lists/partial").mkdir(parents=True)
    (work / "sources.list").write_text(f"{source}\n")
    settings = (
        f"Dir::Etc::SourceList={work}/sources.list",
        "Dir::Etc::SourceParts=-",
        f"Dir::State::Lists={work}/lists",
        "Dir::State::Status=/dev/null",
        f"Dir::Cache={work}",
        f"{STALE_INDEX}=false",
    )
    options = [f"-o{setting}" for setting in settings]
    _run("apt-get", *options, "update")
    package = _run("apt-cache", *options, "depends", "linux-source").split("Depends: ")[1].split()[0]
    _run("apt-get", *options, "download", package, cwd=work)
    _run("dpkg", "-x", next(work.glob("*.deb")), work)
    _run("tar", "-xf", f"usr/src/{package}.tar.xz", cwd=work)
    wanted = [f"CONFIG_{option}=y" for option in KERNEL_OPTIONS.split()]
    (work / "wanted").write_text("\n".join(wanted) + "\n")
    tree = work / package
    _run("make", "-s", "ARCH=um", f"KCONFIG_ALLCONFIG={work}/wanted", "allnoconfig", cwd=tree)
    if dropped := set(wanted) - set((tree / ".config").read_text().split()):
        raise OSError(f"{package} doesn't accept {', '.join(sorted(dropped))}")
    _run("make", "-s", "ARCH=um", f"-j{len(os.sched_getaffinity(0))}", "linux", cwd=tree)
    shutil.copy(tree / "linux", result / KERNEL.name)


def fill_uv_cache() -> None:
    """Download the packages in the same way as `swarmctl init`."""
    script = "from swarmbus.operations.provision.install_archive import TargetPlatform, build_archive\n"
    script += "from swarmbus.operations.provision.host_python import VERSION\n"
    script += "build_archive(system=TargetPlatform(VERSION, 'x86_64', 'glibc'))"
    try:
        _run("env", f"UV_CACHE_DIR={UV_CACHE}", sys.executable, "-c", script)
    except OSError:
        shutil.rmtree(UV_CACHE, ignore_errors=True)
        raise
    UV_CACHE.mkdir(exist_ok=True)  # Nothing is downloaded if this host has the same Python.


def _run(*command: str | Path, cwd: Path | None = None) -> str:
    # The options of the `make` that runs this module must not reach the kernel's.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS"))}
    environment |= {"LC_ALL": "C", "PATH": f"/usr/sbin:/usr/bin:/sbin:/bin:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise OSError(f"{' '.join(map(str, command))} failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout


def find_source(suite: str) -> str:
    """Return the line of sources.list for a suite on this host's mirror."""
    mirrors = _run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    if not mirrors or platform.machine() != "x86_64":
        raise OSError("it needs Debian on x86-64, after `apt-get update`")
    return f"deb [signed-by={KEYRING}] {mirrors[0]} {suite} main"


def _build_part(directory: Path, build: Callable[[str, Path, Path], None]) -> None:
    """Build a part unless it exists. Its directory appears only when it is complete."""
    if directory.exists():
        return
    with tempfile.TemporaryDirectory(dir=CACHE, prefix="building-") as name:
        work = Path(name)
        work.chmod(0o755)  # apt downloads as another user
        (work / "result").mkdir()
        build(find_source(SUITE), work, work / "result")
        (work / "result").rename(directory)


def main() -> int:
    """Build the missing parts, remove outdated ones, and return the exit code."""
    parts = {APPARMOR: build_apparmor, KERNEL.parent: build_kernel, DISK.parent: build_system}
    CACHE.mkdir(exist_ok=True)
    if sys.argv[1:] == ["--apparmor"]:
        _build_part(APPARMOR, build_apparmor)
        return 0
    for outdated in set(CACHE.iterdir()) - {*parts, UV_CACHE}:
        shutil.rmtree(outdated)
    if not all(map(Path.exists, parts)):
        sys.stderr.write(f"building a test server in {CACHE}, which takes several minutes\n")
    with ThreadPoolExecutor() as pool:
        builds = [pool.submit(_build_part, *part) for part in parts.items()]
        if builds[-1].exception() is None:
            builds.append(pool.submit(fill_uv_cache))
    errors = [error for build in builds if (error := build.exception())]
    sys.stderr.writelines(f"failed to build the test server: {error}\n" for error in errors)
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
