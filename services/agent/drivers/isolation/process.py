"""Isolates a native process from its node. This implements ``isolation: process``, the default for new services.

The task runs as an unprivileged user that it shares only with tasks that use the same data, and in a sandbox if the
node supports one. It can read world-readable files, but not files that only their owner can read. Paths that its
spec names are made visible even if a parent directory is inaccessible, such as a project in root's home directory.

Invariants:

- A node that runs as root starts such a task without a sandbox only if it has the setting ``allow_unsandboxed``.
- If the node can switch users, such a task never runs as root.

An agent that isn't root can't switch users. Only the sandbox then isolates the task, and without a sandbox the task
runs unisolated.
"""

from __future__ import annotations

import os
import shlex
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.isolation import path_exposure
from swarmbus.agent.drivers.isolation.argument_paths import add_link_targets, find_named_paths, search_path_directories
from swarmbus.agent.drivers.isolation.installation import list_installation_paths, runs_swarmctl
from swarmbus.agent.drivers.isolation.path_exposure import TaskAccess, list_resolution_steps
from swarmbus.agent.drivers.process.volumes import owner_of_data
from swarmbus.agent.taskd.launch import find_setpriv
from swarmbus.agent.taskd.records import User
from swarmbus.kit.model.specs import ContainerSpec, get_argv
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.model.workloads.driver_fields import NONE, SANDBOX
from swarmbus.kit.model.workloads.isolation import PROCESS_ISOLATION
from swarmbus.kit.runtime.dynamic_users import is_dynamic_user
from swarmbus.kit.runtime.host.ownership import list_path_components
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users


class IsolationSettings(Value):
    """A task's isolation settings, chosen when it is prepared."""

    sandboxed: bool = msgspec.field(default=False, name="is_boxed")
    """Whether the task runs in a sandbox."""
    uid: int = 0
    """The unprivileged user ID. If 0, the task runs as the user in its spec, or as the agent's user."""

    @property
    def user(self) -> User | None:
        return User(self.uid, self.uid) if self.uid else None


def wants_default_isolation(container: ContainerSpec) -> bool:
    """Return whether a task leaves the choice of its user and sandbox to the driver."""
    return container.isolation == PROCESS_ISOLATION and not container.user and not container.groups


def check_sandbox_available(container: ContainerSpec, no_sandbox: str) -> None:
    """Raise Rejected if a root node can't give a task its default sandbox, which hides the volumes of other tasks."""
    if no_sandbox and os.geteuid() == 0 and wants_default_isolation(container):
        raise Rejected(
            f"this node cannot isolate the task: {no_sandbox}; install bubblewrap, or apply the fix from `supervisor "
            "doctor`, and restart the node; to run without a sandbox, start it with SWARMBUS_ALLOW_UNSANDBOXED=true"
        )


def choose_isolation(bundle: TaskBundle, no_sandbox: str) -> IsolationSettings | None:
    """Choose a task's user and sandbox, or return None to run the task exactly as its spec specifies.

    ``no_sandbox`` is nonempty if this node can't create sandboxes. Raises Rejected.
    """
    container = bundle.container
    if container.isolation == CONFINED:
        return IsolationSettings(sandboxed=True, uid=owner_of_data(bundle))
    if not wants_default_isolation(container):
        # The task doesn't get the default isolation, so sandbox it only if it has mounts. An unneeded sandbox could
        # hide paths that the task's own files reference. If no sandbox is available, mounts that require one have
        # already been rejected.
        needs_sandbox = bool(container.mounts) and container.isolation not in {NONE, SANDBOX} and not no_sandbox
        return IsolationSettings(sandboxed=True) if needs_sandbox else None
    if not can_switch_users():
        return None if no_sandbox else IsolationSettings(sandboxed=True)
    if find_setpriv() is None:
        raise Rejected(
            "cannot run the task as an unprivileged user: this node has no setpriv; install util-linux there, or use "
            "--isolation none to run the task as root"
        )
    if no_sandbox and (private := _find_named_private_directory(bundle)):
        raise Rejected(
            f"the task's user cannot enter {private}, and this node has no sandbox that could show it the path: move "
            "the files, install bubblewrap and restart the node, or set --user root"
        )
    return IsolationSettings(sandboxed=not no_sandbox, uid=owner_of_data(bundle))


def _find_named_private_directory(bundle: TaskBundle) -> Path | None:
    """Return a directory that keeps an unprivileged task without a sandbox from a path that its spec names."""
    uid = owner_of_data(bundle)
    access = TaskAccess(User(uid, uid))
    for path in _list_named_paths(bundle):
        private = [*access.list_private_directories(step) for step in list_resolution_steps(path)]
        if not private or any(map(_is_planted, list_path_components(path))):
            continue
        if not any(map(path.is_relative_to, list_installation_paths())) or not path_exposure.can_create_mount_views():
            return private[-1]
    return None


def _is_planted(path: Path) -> bool:
    """Return whether a task or any local user may have created a path, and could then keep a task from starting."""
    try:
        uid = path.lstat().st_uid
        return is_dynamic_user(uid) or (uid != 0 and bool(path.parent.stat().st_mode & stat.S_IWOTH))
    except OSError:
        return True


def _list_named_paths(bundle: TaskBundle) -> tuple[Path, ...]:
    return find_named_paths(bundle.container, Path(bundle.node.volumes_dir or os.devnull))


def find_host_program(container: ContainerSpec, path: str) -> tuple[Path, ...]:
    """Return the program that a task's command finds on the search path ``path``, and the target if it is a link.

    A task with an image has its own program.
    """
    name = get_argv(container)[0]
    program = None if container.image or "/" in name else shutil.which(name, path=path)
    return add_link_targets([Path(program)] if program and os.path.isabs(program) else [])


def list_software_paths(container: ContainerSpec, path: str) -> tuple[Path, ...]:
    """Return the paths of swarmbus. A task with an image also gets the programs on the search path, and their libraries.

    Their parent directories stay hidden, because those can be an admin's project.
    """
    programs = (each for each in search_path_directories(path if container.image else "") if each.name == "bin")
    found = (each.with_name(name) for each in programs for name in ("bin", "lib", "pyvenv.cfg"))
    return (*list_installation_paths(), *filter(os.path.exists, found))


def list_referenced_paths(bundle: TaskBundle, path: str) -> tuple[Path, ...]:
    """Return the host paths that a task's default sandbox shows with their project directories."""
    if bundle.container.image:
        return ()
    named = add_link_targets(_list_named_paths(bundle))
    return (*find_host_program(bundle.container, path), *named, *search_path_directories(path))


def build_mount_view(container: ContainerSpec, user: User | None, state_dir: Path, path: str) -> tuple[str, ...]:
    """Return the arguments that let a task without a sandbox reach its program, swarmbus, and its own files.

    The result is empty if the task's user can reach them anyway, or if the node can't mount file systems.
    """
    if user is None or user.uid == 0:
        return ()
    own = (*list_software_paths(container, path), state_dir)
    programs = (each for each in find_host_program(container, path) if not any(map(each.is_relative_to, own)))
    options = [*path_exposure.expose_paths_args(TaskAccess(user), named=programs, exact=own, hidden=(state_dir,))]
    return path_exposure.build_mount_view_command(options) if options and path_exposure.can_create_mount_views() else ()


def check_files_reachable(container: ContainerSpec, access: TaskAccess, state_dir: Path, path: str) -> None:
    """Raise Rejected if a task's user can't reach its program, swarmbus, or its own files."""
    needed = [*list_installation_paths()] if runs_swarmctl(container) else []
    if unreadable := [str(each) for each in needed if not _is_readable(each, access)]:
        raise Rejected(
            "the task's user cannot read this node's installation of swarmbus: run "
            f"`chmod -R o+rX {shlex.join(unreadable)}` on the node"
        )
    if access.is_sandboxed:
        return
    if container.image or container.mounts:
        needed.append(state_dir)
    candidates = [found for each in path.split(":") if (found := find_host_program(container, each))]
    if candidates and all(any(map(access.list_private_directories, each)) for each in candidates):
        needed += candidates[0]
    steps = (*list_resolution_steps(each) for each in needed)
    private = sorted({str(each) for step in steps for each in access.list_private_directories(step.parent)})
    if private and not path_exposure.can_create_mount_views():
        raise Rejected(
            f"the task's user cannot enter {private[0]}, which has its program or the node's state, and this node "
            f"cannot mount file systems: run `chmod o+x {shlex.join(private)}` on the node"
        )


def _is_readable(path: Path, access: TaskAccess) -> bool:
    """Return False for a path of an installation that was created with a umask such as 077."""
    return access.user is None or not is_dynamic_user(access.user.uid) or bool(path.stat().st_mode & stat.S_IROTH)


def build_bubblewrap_device_args() -> Iterator[str]:
    """Yield the bubblewrap arguments that expose devices that the task's user could access on the host, such as GPUs."""
    for device in sorted(Path("/dev").iterdir()):
        if device.name in _DEFAULT_DEVICES or not device.is_char_device() or device.is_symlink():
            continue
        if os.access(device, os.R_OK | os.W_OK) if os.geteuid() else device.stat().st_mode & 0o006 == 0o006:
            yield from ("--dev-bind-try", str(device), str(device))
    yield from ("--dev-bind-try", "/dev/dri", "/dev/dri")


_DEFAULT_DEVICES: Final = frozenset({"null", "zero", "full", "random", "urandom", "tty", "ptmx"})
