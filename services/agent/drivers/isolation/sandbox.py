"""Runs a process task in its own namespaces (``isolation: sandbox``), using bubblewrap. Used by the process driver.

The task sees the node's files read-only, except for the node's state, which is hidden. It has its own processes, host
name, shared memory, devices, ``/tmp``, ``/run``, working directory, and mounts. It shares the node's network. As root,
it has only a container's default capabilities.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import shutil
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from swarmbus.agent.core.task_bundle import NodeFacts, TaskBundle
from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.docker.devices import GPUS, is_cdi_device, parse_device
from swarmbus.agent.drivers.isolation.linux_capabilities import MASKED, READ_ONLY, effective_capabilities
from swarmbus.agent.drivers.isolation.path_exposure import TaskAccess, expose_paths_args, parent_directory_args
from swarmbus.agent.drivers.isolation.process import build_bubblewrap_device_args
from swarmbus.agent.drivers.isolation.program_options import supports_option
from swarmbus.agent.drivers.local_volumes import should_create_bind_source
from swarmbus.agent.taskd.launch import SHELL, build_privilege_drop_args, find_setpriv
from swarmbus.agent.taskd.processes import find_sandbox_main_pid
from swarmbus.agent.taskd.records import TaskSpec as TaskdSpec
from swarmbus.agent.taskd.records import User
from swarmbus.kit.model.ids import NodeId, ServiceId, SpecVersionId, TaskId
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.model.objects_part import list_task_commands
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Mount, Platform, TaskSpec, get_argv
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.syntax.image_names import SERVE_IMAGES, SERVE_STACK_IMAGES
from swarmbus.kit.model.workloads.driver_fields import SANDBOX
from swarmbus.kit.runtime.dynamic_users import derive_user_id
from swarmbus.kit.runtime.host.apparmor import build_profile_args
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users
from swarmbus.kit.runtime.host.system_commands import run_program

SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PROBE_TIMEOUT_S: Final = 5.0
OWNER: Final = 3
"""The file descriptor number on which an exec command receives the user namespace that owns the sandbox.

It is used only if the agent isn't root.
"""
ENTRIES_MAX: Final = 512
"""Maximum number of entries in a host directory whose entries must be mounted individually to add a mount point to it."""
_PRIVATE_PATHS: Final = frozenset(map(Path, ("/proc", "/dev", "/tmp", "/run")))  # noqa: S108 - each sandbox has a private copy of these paths
_SWITCH_USER: Final = ("CAP_DAC_OVERRIDE", "CAP_NET_BIND_SERVICE", "CAP_SETGID", "CAP_SETUID")
"""The capabilities needed to enter another user's directory, switch to that user, and bind a privileged port."""
_NAMESPACES: Final = {"mount": "mnt", "uts": "uts", "ipc": "ipc", "pid": "pid"}
"""The namespaces that a sandbox may have, as a map from nsenter's option names to the kernel's names."""
_NS_GET_USERNS: Final = 0xB701
_PROBE: Final = "probe"


async def unavailable_reason() -> str:
    """Return the reason that this node can't create sandboxes, or an empty string if it can.

    The probe uses a task's real command line, including the switch to another user, because a host may allow namespaces
    but reject one of the options or the switch. A probe that times out counts as a success: a node that was busy when
    it started must not run its tasks without a sandbox from then on.
    """
    if _find_executable("bwrap") is None or _find_executable("nsenter") is None:
        return "bubblewrap or nsenter is not installed"
    try:
        return await _run_probe((*_build_probe_sandbox_args(), SHELL, "-c", ":"))
    except TimeoutError:
        return ""


async def find_exec_problem() -> str:
    """Return the reason that ``exec`` and health check commands can't enter a sandbox, or an empty string if they can.

    Call this only if the node can create sandboxes. Raises TimeoutError.
    """
    user = _get_probe_user()
    sandbox = await asyncio.create_subprocess_exec(
        *_build_probe_sandbox_args(), SHELL, "-c", "echo; read -r line", stdin=PIPE, stdout=PIPE, stderr=DEVNULL
    )
    assert sandbox.stdout is not None, "stdout is a pipe"
    owner = None
    try:
        await asyncio.wait_for(sandbox.stdout.readline(), PROBE_TIMEOUT_S)
        if not (inside := find_sandbox_main_pid(sandbox.pid)):
            return "cannot find the sandbox's process"
        owner = open_owning_user_namespace(inside)
        enter = build_enter_sandbox_command(inside, "/", (), user)
        command = (*enter, *build_privilege_drop_args(TaskdSpec("", (), user=user)), SHELL, "-c", ":")
        return await _run_probe((SHELL, "-c", f'exec "$@" {OWNER}<&0', "sh", *command), stdin=owner)
    finally:
        if owner is not None:
            os.close(owner)
        await sandbox.communicate(b"\n")


def _get_probe_user() -> User | None:
    uid = derive_user_id(_PROBE)
    return User(uid, uid) if can_switch_users() and find_setpriv() is not None else None


def _build_probe_sandbox_args() -> tuple[str, ...]:
    """Return the arguments that taskd puts before the command of a sandboxed task that has its own user."""
    container, service, user = ContainerSpec(read_only=True), ServiceId(_PROBE), _get_probe_user()
    version = SpecVersion(
        id=SpecVersionId(_PROBE), service_id=service, version=1, annotations=Annotations(name=_PROBE), task=TaskSpec()
    )
    bundle = TaskBundle(
        task=Task(id=TaskId(_PROBE), service_id=service, spec_version=1),
        spec=version,
        container=container,
        name=_PROBE,
        node=NodeFacts(id=NodeId(_PROBE), hostname=_PROBE, platform=Platform()),
    )
    # Any existing directory serves as the working directory, because the probe's sandbox is read-only.
    work_dir = Path(SHELL).resolve().parent
    sandbox = build_sandbox_command(bundle, container, user=user, work_dir=work_dir, hidden=(), visible=(), volumes={})
    return (*sandbox, *build_privilege_drop_args(TaskdSpec("", (), user=user, no_new_privileges=user is not None)))


async def _run_probe(command: tuple[str, ...], stdin: int | None = None) -> str:
    """Run a command, and return its first error line or an empty string. Raises TimeoutError."""
    probe = await run_program(command, PROBE_TIMEOUT_S, stdin=DEVNULL if stdin is None else stdin)
    first_line = probe.stderr.strip().partition("\n")[0]
    return "" if probe.returncode == 0 else first_line or f"exit code {probe.returncode}"


def is_sandboxed(container: ContainerSpec) -> bool:
    return container.isolation == SANDBOX


def may_read_keys(container: ContainerSpec) -> bool:
    """Return whether a task that runs as root could read a local manager's keys. swarmbus's own tasks are exempt."""
    args = get_argv(container)
    return not is_sandboxed(container) and not any(
        args[: len(each)] == each for each in (SERVE_IMAGES, SERVE_STACK_IMAGES, *list_task_commands())
    )


def unsupported_in_sandbox(bundle: TaskBundle) -> list[str]:
    """Return the names of the fields that sandboxes on this node don't support."""
    container = bundle.container
    fields: list[str] = []
    if container.init is False:
        fields.append("container.init")  # Reject `init: false`, because a sandbox always has an init process.
    if os.geteuid() != 0:
        fields += [f"container.{name}" for name in ("capability_add", "devices") if getattr(container, name)]
    for device in (*container.devices, *bundle.devices):
        # A sandbox has no device cgroup, so it can't grant less than full (rwm) access to a device.
        if is_cdi_device(device) or device.startswith(GPUS) or parse_device(device)["CgroupPermissions"] != "rwm":
            fields.append("container.devices")
    return fields


def check_sandbox(container: ContainerSpec) -> None:
    """Raise Rejected if a sandboxed task has invalid capabilities, invalid mount targets, or missing mount sources."""
    effective_capabilities(container)
    for index, mount in enumerate(container.mounts):
        path = f"container.mounts[{index}]"
        if not mount.target.startswith("/") or _resolve_mount_target(mount) == Path("/"):
            raise Rejected(f"{path}.target: {mount.target!r} is not a valid mount target")
        source_exists = mount.source.startswith("/") and (
            should_create_bind_source(mount) or Path(mount.source).exists()
        )
        if mount.type is MountType.BIND and not source_exists:
            raise Rejected(f"{path}.source: there is no {mount.source or 'source'} on this node")
        if mount.tmpfs_size_bytes and not supports_option(_find_executable("bwrap") or "bwrap", "--size"):
            raise Rejected(f"{path}: a tmpfs size requires bubblewrap 0.7.0 or newer on this node")
    _directories_to_expand(container.mounts)


def build_sandbox_command(
    bundle: TaskBundle,
    container: ContainerSpec,
    *,
    user: User | None,
    work_dir: Path,
    hidden: Iterable[Path],
    visible: Iterable[Path],
    volumes: Mapping[int, Path],
    referenced: Iterable[Path] | None = None,
    software: Iterable[Path] = (),
) -> tuple[str, ...]:
    """Return the arguments that prefix a command to run it in a sandbox.

    - ``work_dir`` is the task's own directory.
    - ``hidden`` are the node's state directories, and ``visible`` are directories that stay visible anyway, read-only.
    - ``volumes`` are the directories of volume mounts, by mount index.
    - ``referenced`` is set for a task that didn't request a sandbox, and lists the host paths that its command references.
      Such a task sees those paths, ``software``, the node's host name, and the devices that every user can access.
    """
    expanded = _directories_to_expand(container.mounts)
    covered = [str(path) for path in dict.fromkeys(hidden)]
    args = [*_require_bubblewrap(), "--unshare-pid", "--unshare-ipc"]
    if referenced is None:
        args += ["--unshare-uts", "--hostname", container.hostname or bundle.id]
    args += _build_capability_args(container, user)
    args += _bind_directory_entries(Path("/"), expanded)
    args += _build_kernel_directory_args()
    args += ["--perms", "1777", "--tmpfs", "/tmp", "--tmpfs", "/run"]  # noqa: S108 - this path is inside the sandbox, not on the host
    args += _build_resolv_conf_args()
    if referenced is not None:
        args += build_bubblewrap_device_args()
        args += expose_paths_args(
            TaskAccess(user, is_sandboxed=True),
            named=referenced,
            exact=software,
            hidden=tuple(map(Path, covered)),
        )
    for path in covered:
        args += ["--tmpfs", path]
    args += [
        *parent_directory_args(work_dir),
        "--ro-bind" if container.read_only else "--bind",
        str(work_dir),
        str(work_dir),
    ]
    for each in visible:
        args += [*parent_directory_args(each), "--ro-bind", str(each), str(each)]
    for index, mount in sorted(enumerate(container.mounts), key=lambda each: _resolve_mount_target(each[1])):
        args += _build_mount_args(mount, volumes.get(index))
    for index, path in bundle.original_volume_paths.items():
        bind = "--ro-bind" if container.mounts[index].read_only else "--bind"
        args += [*parent_directory_args(Path(path)), bind, str(volumes[index]), path]
    for device in (*container.devices, *bundle.devices):
        mapping = parse_device(device)
        args += ["--dev-bind", str(mapping["PathOnHost"]), str(mapping["PathInContainer"])]
    for path in ("/", *covered, *(["/tmp"] if container.read_only else [])):  # noqa: S108 - this path is inside the sandbox, not on the host
        args += ["--remount-ro", path]
    return (*args, "--chdir", container.dir or str(work_dir), "--")


def build_private_root_args(hostname: str) -> Iterator[str]:
    """Yield the start of a command that creates a sandbox without any of the node's files, for a task with its own user."""
    yield from (*_require_bubblewrap(), "--unshare-pid", "--unshare-ipc", "--unshare-cgroup-try")
    yield from ("--unshare-uts", "--hostname", hostname, "--cap-drop", "ALL")
    yield from ("--cap-add", "CAP_SETGID", "--cap-add", "CAP_SETUID", *_build_kernel_directory_args())


def _require_bubblewrap() -> tuple[str, ...]:
    program = _find_executable("bwrap")
    if program is None:
        raise Rejected("cannot create the task's sandbox: bubblewrap was uninstalled from this node")
    return *build_profile_args(), program


def _build_kernel_directory_args() -> tuple[str, ...]:
    return "--proc", "/proc", *_protect_kernel_args(), "--dev", "/dev", "--perms", "1777", "--tmpfs", "/dev/shm"  # noqa: S108 - this path is inside the sandbox, not on the host


def build_enter_sandbox_command(
    pid: int, directory: str, capabilities: Iterable[str], user: User | None
) -> tuple[str, ...]:
    """Return the arguments that run a command in a process's sandbox, with no more privileges than that process.

    If the agent isn't root, the command needs the result of ``open_owning_user_namespace`` as its descriptor ``OWNER``.
    """
    nsenter, setpriv = (_find_executable(program) or program for program in ("nsenter", "setpriv"))
    # Skip the namespaces that the task shares with the agent, because only root may enter a namespace that it is
    # already in. For example, a task that didn't request a sandbox shares the node's UTS namespace.
    # Pass each namespace as a file. With --target, nsenter from util-linux 2.41 and later would enter the namespaces in
    # the wrong order, before the user namespace that owns them.
    args = [nsenter]
    args += [
        f"--{option}=/proc/{pid}/ns/{name}"
        for option, name in _NAMESPACES.items()
        if not _shares_namespace_with_agent(pid, name)
    ]
    if os.geteuid() != 0:
        # Enter two user namespaces in order. bubblewrap creates the sandbox as root of an outer user namespace, and
        # then creates a nested one for the task. The outer one has no processes left, but it owns all of the sandbox's
        # other namespaces, so it must be entered first.
        args += [f"--user=/proc/self/fd/{OWNER}", "--preserve-credentials", "--"]
        args += [
            SHELL,
            "-c",
            f'exec "$@" {OWNER}>&-',
            "sh",
            nsenter,
            "--user=/proc/1/ns/user",
            "--preserve-credentials",
        ]
    args += ["--", setpriv, "--no-new-privs"]
    if os.geteuid() == 0 and (user is None or user.uid == 0):
        held = ",".join(f"+{name.removeprefix('CAP_').lower()}" for name in capabilities)
        args += ["--inh-caps=-all", f"--bounding-set=-all{held and ','}{held}"]
    # Change the directory with a shell, because nsenter has --wdns only since util-linux 2.38.
    return (*args, "--", SHELL, "-c", 'cd "$1" && shift && unset OLDPWD && exec "$@"', "exec", directory)


def open_owning_user_namespace(pid: int) -> int | None:
    """Return a descriptor of the user namespace that owns a process's sandbox, or None for root, which doesn't need it."""
    if os.geteuid() == 0:
        return None
    with open(f"/proc/{pid}/ns/mnt", "rb") as namespace:
        return fcntl.ioctl(namespace, _NS_GET_USERNS)


def _shares_namespace_with_agent(pid: int, namespace: str) -> bool:
    return os.path.samefile(f"/proc/{pid}/ns/{namespace}", f"/proc/self/ns/{namespace}")


def _find_executable(program: str) -> str | None:
    return shutil.which(program, path=SYSTEM_PATH)


def _build_capability_args(container: ContainerSpec, user: User | None) -> Iterator[str]:
    if os.geteuid() != 0:
        return  # Without root, no arguments are needed, because bubblewrap drops all capabilities.
    yield from ("--cap-drop", "ALL")
    # A task with a non-root user gets only the capabilities needed to switch to that user. The switch then drops them
    # all.
    for name in effective_capabilities(container) if user is None or user.uid == 0 else _SWITCH_USER:
        yield from ("--cap-add", name)


def _protect_kernel_args() -> Iterator[str]:
    """Protect kernel interfaces from changes. By default, bubblewrap leaves /proc/sys writable for root."""
    for path in filter(os.path.exists, READ_ONLY):
        yield from ("--ro-bind", path, path)
    for path in filter(os.path.exists, MASKED):
        yield from ("--tmpfs", path, "--remount-ro", path) if os.path.isdir(path) else ("--ro-bind", os.devnull, path)


def _bind_directory_entries(directory: Path, expanded: frozenset[Path]) -> Iterator[str]:
    """Mount each entry of a directory separately, and recurse into those in which a new mount point must be created."""
    for entry in sorted(directory.iterdir()):
        if entry in _PRIVATE_PATHS:
            continue
        if entry.is_symlink():
            yield from ("--symlink", str(entry.readlink()), str(entry))
        elif entry in expanded:
            yield from ("--dir", str(entry), *_bind_directory_entries(entry, expanded))
        elif entry.is_dir() or entry.is_file():
            yield from ("--ro-bind", str(entry), str(entry))


def _directories_to_expand(mounts: tuple[Mount, ...]) -> frozenset[Path]:
    """Return the host directories that must be mounted entry by entry to hold new mount points. Raises Rejected."""
    expanded: set[Path] = set()
    for mount in mounts:
        target = _resolve_mount_target(mount)
        if target.exists() or not _PRIVATE_PATHS.isdisjoint(target.parents):
            continue
        ancestor = next(parent for parent in target.parents if parent.exists())
        expanded.update((ancestor, *ancestor.parents))
    for directory in expanded:
        if not directory.is_dir() or len(os.listdir(directory)) > ENTRIES_MAX:
            reason = "has too many entries" if directory.is_dir() else "is not a directory"
            raise Rejected(
                f"container.mounts: {directory} {reason}, so a mount point cannot be created in it; use an existing path"
            )
    return frozenset(expanded)


def _resolve_mount_target(mount: Mount) -> Path:
    """Return a mount's target with the host's symbolic links resolved, because the sandbox has the same links."""
    return Path(os.path.realpath(mount.target))


def _build_mount_args(mount: Mount, volume: Path | None) -> Iterator[str]:
    target = str(_resolve_mount_target(mount))
    if volume is not None and mount.source:
        # Also mount the volume at its host path, because every task is given that path, whether it is sandboxed or not.
        yield from (
            *parent_directory_args(volume),
            "--ro-bind" if mount.read_only else "--bind",
            str(volume),
            str(volume),
        )
    if not os.path.exists(os.path.dirname(target)):  # bubblewrap would create parents that only root can enter.
        yield from parent_directory_args(Path(target))
    if mount.type is not MountType.TMPFS:
        yield from ("--ro-bind" if mount.read_only else "--bind", str(volume or mount.source), target)
    else:
        yield from build_tmpfs_args(mount, target)


def build_tmpfs_args(mount: Mount, target: str) -> Iterator[str]:
    yield from ("--perms", f"{mount.tmpfs_mode or 0o1777:o}")
    if mount.tmpfs_size_bytes:
        yield from ("--size", str(mount.tmpfs_size_bytes))
    yield from ("--tmpfs", target)
    if mount.read_only:
        yield from ("--remount-ro", target)


def _build_resolv_conf_args() -> Iterator[str]:
    """Keep DNS working if /etc/resolv.conf is a link into /run."""
    real = os.path.realpath("/etc/resolv.conf")
    if real.startswith("/run/") and Path(real).is_file():
        yield from ("--ro-bind", real, real)
