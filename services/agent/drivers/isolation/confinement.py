"""Confines a native process as a container engine confines a container (``isolation: confined``).

Used by the process driver. Users with the operator role can run such tasks, so nothing in a task's spec is trusted. The
task has its own user, network namespace, and processes, and a seccomp filter (``syscall_filter.py``). Its root
directory has only the node's installed software and the task's own files.

Invariants:

- There is no fallback. If any part of the confinement is unavailable, the task is rejected or fails to start.
- The programs that run as root to create or enter the sandbox don't receive the task's environment variables, which
  could make them load the task's code (``LD_PRELOAD``). The variables are passed under other names, and a shell that
  already runs as the task's user restores them.
- Some of those programs run inside the sandbox, so a task can't mount anything over the files that they read.
- No mount point is inside a directory that a task can write to, because bubblewrap would follow the task's symbolic
  links as root.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers import syscall_filter
from swarmbus.agent.drivers.api import Command, Rejected
from swarmbus.agent.drivers.isolation.installation import list_installation_paths
from swarmbus.agent.drivers.isolation.path_exposure import parent_directory_args
from swarmbus.agent.drivers.isolation.sandbox import SYSTEM_PATH, build_private_root_args, build_tmpfs_args
from swarmbus.agent.drivers.process.hosts import merge_hosts_entries
from swarmbus.agent.drivers.task_network import TaskNetworkNamespace, get_task_network_namespace
from swarmbus.agent.taskd.launch import (
    LAUNCH_FAILED,
    PYTHON_OPTIONS,
    SHELL,
    build_privilege_drop_args,
    find_prlimit,
    find_setpriv,
    ulimit_args,
)
from swarmbus.agent.taskd.records import TaskSpec, User
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.workloads.build_tasks import CACHE_DIR, SCRATCH_DIR, is_build_task, is_root_build
from swarmbus.kit.model.workloads.confinement import find_confinement_problems, normalize_mount_target
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users

HELPER_THREADS_MAX: Final = 2048
BUILD_MOUNT_POINT: Final = "disk"
"""The mount point of a build's own file system, in its task's directory."""
_SOFTWARE: Final = tuple(map(Path, ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32")))
_SHARED_FILES: Final = (
    "alternatives", "ca-certificates", "crypto-policies", "debian_version", "fonts", "gai.conf", "java*",
    "ld-musl-*.path", "ld.so.cache", "localtime", "mime.types", "os-release", "pki/ca-trust", "pki/tls/cert.pem",
    "pki/tls/certs", "protocols", "python3*", "services", "ssl/ca-bundle.pem", "ssl/cert.pem", "ssl/certs",
    "ssl/openssl.cnf", "timezone",
)  # fmt: skip  # several items per line
"""Patterns for the paths in the node's ``/etc`` that installed software needs. They hold no credentials."""
_LOCAL_DATA: Final = tuple(map(Path, ("/usr/local/etc", "/usr/local/var")))
"""Directories that are inside ``_SOFTWARE``, but hold the host's configuration and data."""
_OWN_FILES: Final = ("group", "hosts", "nsswitch.conf", "passwd")
_VARIABLE_PREFIX: Final = "SWARMBUS_CONFINED_"
_VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_RESTORE_SCRIPT: Final = (
    f'cd -- "$1" || exit {LAUNCH_FAILED}; shift; unset OLDPWD; while [ "$1" != -- ]; do '
    f'eval "export $1=\\"\\${_VARIABLE_PREFIX}$1\\"; unset {_VARIABLE_PREFIX}$1"; shift; done; shift; exec "$@"'
)
"""A script whose arguments are a directory, the names of the variables to restore, ``--``, and a command."""


def find_missing_requirement(no_sandbox: str) -> str:
    """Return the reason that this node can't confine native processes, or an empty string if it can.

    ``no_sandbox`` is the reason that the node can't create sandboxes, if any.
    """
    if not can_switch_users() or find_setpriv() is None:
        return "a task gets its own user only if the node runs as root and has setpriv"
    if no_sandbox:
        return f"the node cannot create a sandbox: {no_sandbox}"
    has_filter = os.uname().machine in syscall_filter.ARCHITECTURES and find_spec("_ctypes") is not None
    if not has_filter or not Path("/proc/sys/kernel/seccomp").exists():
        return "the node cannot install a seccomp filter"
    return ""


def check_confined_task(bundle: TaskBundle, no_sandbox: str) -> None:
    """Raise Rejected unless this node can confine the task."""
    if reason := find_missing_requirement(no_sandbox):
        raise Rejected(f"container.isolation: cannot confine the task: {reason}")
    if get_task_network_namespace(bundle) is None:
        raise Rejected("networks: cannot confine the task: it has no network namespace without an overlay network")
    if bundle.devices:
        raise Rejected("resources.reservations: a confined process cannot use devices")
    # Check the confinement rules again, because templates in mounts are expanded only now. Use each mount's type from
    # the original spec, because the expanded spec shows a cluster volume as a bind mount.
    pairs = zip(bundle.spec.task.container.mounts, bundle.container.mounts, strict=True)
    mounts = tuple(replace(expanded, type=written.type) for written, expanded in pairs)
    for problem in find_confinement_problems(
        replace(bundle.spec.task, container=replace(bundle.container, mounts=mounts))
    ):
        raise Rejected(f"{problem.path}: {problem.reason}")


def write_system_files(directory: Path, bundle: TaskBundle, user: User) -> None:
    """Write the task's own files for ``/etc`` to the task's directory, so that it doesn't see the node's users and hosts."""
    network = get_task_network_namespace(bundle)
    assert network is not None, "check_confined_task requires a network namespace"
    known = f"127.0.0.1 localhost\n::1 localhost\n{network.address} {bundle.container.hostname or bundle.id}\n"
    contents = {
        "group": f"root:x:0:\nnobody:x:{user.gid}:\n",
        "hosts": merge_hosts_entries(known, bundle.container.hosts),
        "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
        "passwd": f"root:x:0:0::/:{SHELL}\nnobody:x:{user.uid}:{user.gid}::{directory / 'work'}:{SHELL}\n",
    }
    for name in _OWN_FILES:
        (directory / name).write_text(contents[name])
        (directory / name).chmod(0o644)


def build_confined_sandbox_command(
    bundle: TaskBundle,
    container: ContainerSpec,
    network: TaskNetworkNamespace,
    *,
    task_dir: Path,
    work_dir: Path,
    hidden: Iterable[Path],
    visible: Iterable[Path],
    volumes: Mapping[int, Path],
) -> tuple[str, ...]:
    """Return the arguments that prefix a command to run it in a confined task's sandbox. Raises Rejected.

    The other parameters are those of ``build_sandbox_command``.
    """
    software = [*filter(Path.exists, _SOFTWARE), *_list_installation_paths()]
    writable = {work_dir: not container.read_only, **dict.fromkeys(visible, False)}
    writable |= {volume: not container.mounts[index].read_only for index, volume in volumes.items()}
    _check_mount_points(container.mounts, (*software, *writable))
    if is_build_task(bundle.spec.task) and any(each.is_relative_to(CACHE_DIR) for each in (*software, *writable)):
        raise Rejected(f"cannot build on a node that has its installation or state in {CACHE_DIR}")
    args = [*build_private_root_args(container.hostname or bundle.id)]
    args += _build_temporary_directory_args(bundle, task_dir / BUILD_MOUNT_POINT)
    args += ["--perms", "0755", "--dir", "/run"]
    # Add the spec's mounts first, because the task's other directories may be inside those mounts.
    for mount in container.mounts:
        target = Path(normalize_mount_target(mount))
        if mount.type is MountType.TMPFS:
            args += [*parent_directory_args(target), *build_tmpfs_args(mount, str(target))]
    shared = (*sorted(Path("/etc").glob(pattern)) for pattern in _SHARED_FILES)
    for path in (*software, *shared, Path("/sys/devices/system/cpu")):
        args += _build_read_only_args(path)
    for name in _OWN_FILES:
        args += ["--ro-bind", str(task_dir / name), f"/etc/{name}"]
    args += ["--ro-bind", str(network.resolv_conf_path), "/etc/resolv.conf"]
    for path in dict.fromkeys(each.resolve() for each in (*_LOCAL_DATA, *hidden)):
        if path.is_dir() and any(map(path.is_relative_to, software)):
            args += ["--tmpfs", str(path)]
    binds = [(path, path, is_writable) for path, is_writable in writable.items()]
    binds += [
        (volumes.get(index) or Path(mount.source), Path(normalize_mount_target(mount)), not mount.read_only)
        for index, mount in enumerate(container.mounts)
        if mount.type is not MountType.TMPFS
    ]
    binds += [(volumes[i], Path(path), writable[volumes[i]]) for i, path in bundle.original_volume_paths.items()]
    for source, target, is_writable in binds:
        args += [*parent_directory_args(target), "--bind" if is_writable else "--ro-bind", str(source), str(target)]
    return (*args, "--remount-ro", "/", "--chdir", "/", "--")


def _build_temporary_directory_args(bundle: TaskBundle, disk: Path) -> Iterator[str]:
    is_build = is_build_task(bundle.spec.task)
    source = ("--bind", str(disk / "tmp")) if is_build else ("--perms", "1777", "--tmpfs")
    for path in map(Path, ("/tmp", "/var/tmp")):  # noqa: S108 - these paths are inside the sandbox, not on the host
        yield from (*parent_directory_args(path), *source, str(path))
    if is_build:
        yield from ("--bind", str(disk / "cache"), CACHE_DIR, "--bind", str(disk / "build"), SCRATCH_DIR)
        if is_root_build(bundle.spec.task):
            # buildah writes to these paths, and needs a read-only /dev, which it fails to remount in a user namespace.
            for path in map(Path, ("/run/lock", "/var/cache/containers", "/var/lib/containers")):
                yield from (*parent_directory_args(path), "--perms", "1777", "--tmpfs", str(path))
            yield from ("--remount-ro", "/dev")
        else:
            yield from ("--remount-ro", "/proc")  # The build must not lower its OOM score.


def build_confined_helper_command(uid: int, directory: Path, visible: Iterable[Path]) -> tuple[str, ...]:
    """Return the arguments that prefix one of the agent's own programs to confine it, because its input is untrusted.

    The program has no network, and can write only to ``directory``. It can read the node's software and ``visible``. It
    is killed when the calling thread exits. The caller must pass only trusted environment variables.
    """
    software = [*filter(Path.exists, _SOFTWARE), *_list_installation_paths()]
    args = [sys.executable, *PYTHON_OPTIONS, syscall_filter.__file__, *build_private_root_args("helper")]
    args += ["--unshare-net", "--die-with-parent"]
    for path in (*software, *visible, Path("/etc/ld.so.cache")):
        args += _build_read_only_args(path)
    for path in filter(Path.is_dir, _LOCAL_DATA):
        args += ["--tmpfs", str(path.resolve())]
    args += [*parent_directory_args(directory), "--bind", str(directory), str(directory)]
    limits = (f"--nproc={HELPER_THREADS_MAX}", "--core=0") if find_prlimit() else ()
    spec = TaskSpec("", (), user=User(uid, uid), no_new_privileges=True, ulimits=limits)
    return (*ulimit_args(spec), *args, "--remount-ro", "/", "--chdir", "/", "--", *build_privilege_drop_args(spec))


def _build_read_only_args(path: Path) -> Iterator[str]:
    is_link = path in _SOFTWARE and path.is_symlink()
    yield from parent_directory_args(path)
    yield from ("--symlink", str(path.readlink()), str(path)) if is_link else ("--ro-bind-try", str(path), str(path))


def _list_installation_paths() -> Iterator[Path]:
    """Return the paths of swarmbus and its Python outside the system's directories."""
    paths = list_installation_paths()
    return (each for each in paths if {*_SOFTWARE, *paths}.isdisjoint(each.parents) and each not in _SOFTWARE)


def _check_mount_points(mounts: tuple[Mount, ...], provided: tuple[Path, ...]) -> None:
    """Raise Rejected if a mount is inside one of the directories that the node provides, or would hide one."""
    for index, mount in enumerate(mounts):
        target = Path(normalize_mount_target(mount))
        for path in provided:
            if target.is_relative_to(path) or (mount.type is not MountType.TMPFS and path.is_relative_to(target)):
                raise Rejected(
                    f"container.mounts[{index}].target: {target} overlaps a directory that the node provides to the "
                    "task: choose another path"
                )


def confine_launch(spec: TaskSpec, secret_names: Iterable[str]) -> TaskSpec:
    """Return a request for taskd that installs the seccomp filter, and hides the task's variables from root.

    ``secret_names`` are the variables in the file ``spec.environment``, which ``rename_secret_variables`` has renamed.
    """
    assert spec.user is not None, "a confined task has its own user"
    assert spec.user.uid != 0, "a confined task doesn't run as root"
    assert spec.sandbox, "a confined task has a sandbox"
    assert spec.network, "a confined task has its own network namespace"
    names = (*(entry.partition("=")[0] for entry in spec.env), *secret_names)
    return spec._replace(
        command=_build_restoring_command(spec.directory, names, spec.command),
        env=(f"PATH={SYSTEM_PATH}", *(_VARIABLE_PREFIX + entry for entry in spec.env)),
        directory="/",
        no_new_privileges=True,
        network=(sys.executable, *PYTHON_OPTIONS, syscall_filter.__file__, *spec.network),
    )


def confine_exec_command(launch: TaskSpec, command: Command) -> Command:
    """Return a command to run in a confined task, like ``confine_launch``. ``launch`` is the result of that function."""
    _, _, _, _, directory, *rest = launch.command
    names = (*rest[: rest.index("--")], *(entry.partition("=")[0] for entry in command.env))
    return Command(
        argv=_build_restoring_command(os.path.join(directory, command.dir), names, command.argv),
        env=tuple(_VARIABLE_PREFIX + entry for entry in command.env),
        user=command.user,
        terminal=command.terminal,
        input=command.input,
    )


def rename_secret_variables(environment: bytes) -> bytes:
    """Rename the variables in the result of ``encode_secret_env_vars``, as ``confine_launch`` does with the others."""
    return b"".join(_VARIABLE_PREFIX.encode() + entry + b"\0" for entry in environment.split(b"\0")[:-1])


def _build_restoring_command(directory: str, names: Iterable[str], command: tuple[str, ...]) -> tuple[str, ...]:
    return (
        SHELL,
        "-c",
        _RESTORE_SCRIPT,
        "sh",
        directory,
        *filter(_VARIABLE_NAME.fullmatch, dict.fromkeys(names)),
        "--",
        *command,
    )
