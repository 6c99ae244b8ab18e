"""Validates a native process task, and builds the request that taskd (the task supervisor daemon) needs to start it.

The request includes the task's user and environment.
"""

from __future__ import annotations

import grp
import os
import pwd
import resource
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.agent.core.ports import substitute_ports_in_spec
from swarmbus.agent.core.resources import build_resource_env_vars
from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers.api import Option, OptionKind, Rejected, Unsupported
from swarmbus.agent.drivers.isolation import argument_paths, sandbox
from swarmbus.agent.drivers.isolation.confinement import (
    build_confined_sandbox_command,
    check_confined_task,
    confine_launch,
)
from swarmbus.agent.drivers.isolation.installation import build_installation_env_vars
from swarmbus.agent.drivers.isolation.process import (
    IsolationSettings,
    build_mount_view,
    list_referenced_paths,
    list_software_paths,
)
from swarmbus.agent.drivers.options import read_options
from swarmbus.agent.drivers.process import volumes as process_volumes
from swarmbus.agent.drivers.process.hosts import build_hosts_file_mount
from swarmbus.agent.drivers.process.taskd_client import INHERITED_ENV
from swarmbus.agent.drivers.process.user_entries import USER_NAME, build_nss_wrapper_env_vars, build_user_entry_mounts
from swarmbus.agent.drivers.task_network import TaskNetworkNamespace, find_unsupported_networks
from swarmbus.agent.drivers.task_ports import ChosenPort, build_port_env_vars, port_numbers_by_name
from swarmbus.agent.taskd.launch import find_prlimit, find_setpriv
from swarmbus.agent.taskd.records import LOG_BYTES_MAX, LOG_FILES_MAX, TaskSpec, User
from swarmbus.kit.model.specs import ContainerSpec, FileTarget, Mount, Ulimit, get_argv
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.validation.secret_variables import find_secret_env_templates
from swarmbus.kit.model.workloads.app_variables import LISTEN_HOST
from swarmbus.kit.model.workloads.build_tasks import BUILD_OPTION, NODES_OPTION, PROXY_OPTION
from swarmbus.kit.model.workloads.confinement import CONFINED, find_confinement_problems, is_confined
from swarmbus.kit.model.workloads.driver_fields import NONE, find_unsupported_fields, get_non_default_fields
from swarmbus.kit.model.workloads.leases import TASK_SOCKET_VARIABLE
from swarmbus.kit.model.workloads.runtime_images import build_runtime_env_vars
from swarmbus.kit.model.workloads.task_input import INPUT_OPTIONS
from swarmbus.kit.runtime.dynamic_users import get_tasks_group_id, get_volumes_group_id
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.kit.runtime.host.process_capabilities import RAISE_LIMITS, can_switch_users, find_missing_capabilities
from swarmbus.kit.runtime.package_prefix import PLACEHOLDER, PREFIX_DIRECTORY, PREFIX_VARIABLE

DRIVER: Final = "process"
OPTIONS: Final = (
    Option(
        name="log_bytes_max",
        kind=OptionKind.INTEGER,
        default=str(LOG_BYTES_MAX),
        meaning="maximum size of a log file before it is rotated",
    ),
    Option(
        name="log_files_max", kind=OptionKind.INTEGER, default=str(LOG_FILES_MAX), meaning="number of log files to keep"
    ),
)
LEADER_OPTIONS: Final = (
    Option(name=BUILD_OPTION, kind=OptionKind.TEXT, default="", meaning="cache of a build; set by the leader"),
    Option(name=PROXY_OPTION, kind=OptionKind.TEXT, default="", meaning="use the node's proxy; set by the leader"),
    Option(name=NODES_OPTION, kind=OptionKind.TEXT, default="", meaning="hosts closed to a build; set by the leader"),
    *(
        Option(name=name, kind=OptionKind.TEXT, default="", meaning="JSON for $SWARMBUS_INPUT; set by the leader")
        for name in INPUT_OPTIONS
    ),
)
DEFAULT_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SWARMBUS_BIN_DIR: Final = Path(sys.executable).parent
"""The directory that contains swarmctl, which may not be on the system path."""
CERTIFICATES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
"""CA bundle paths of various Linux distributions.

A bundled Python that was built on another distribution checks only one of them, so the driver sets ``SSL_CERT_FILE``.
"""
FIRST_UNPRIVILEGED_PORT: Final = 1024
"""Binding a port below this number requires root or CAP_NET_BIND_SERVICE."""
LOG_BYTES_MIN: Final = 1024
LOG_FILES_MIN: Final = 2
LIMITS: Final = {
    name.removeprefix("RLIMIT_").lower(): number
    for name, number in vars(resource).items()
    if name.startswith("RLIMIT_") and name != "RLIMIT_OFILE"
} | {"locks": 10}
"""The kernel's resource limits, by their names in ``container.ulimits``."""
_REAL_TIME: Final = range(signal.SIGRTMAX - signal.SIGRTMIN + 1)
_SIGNALS: Final = (
    {name.removeprefix("SIG"): int(number) for name, number in signal.Signals.__members__.items()}
    | {str(int(number)): int(number) for number in signal.valid_signals()}
    | {f"RTMIN+{distance}": signal.SIGRTMIN + distance for distance in _REAL_TIME}
    | {f"RTMAX-{distance}": signal.SIGRTMAX - distance for distance in _REAL_TIME}
)
"""Signal numbers, keyed by name (without SIG) and by number as text.

Real-time signals are included because systemd uses RTMIN+3 as its stop signal.
"""


class PreparedTaskResources(Struct, frozen=True, kw_only=True):
    """The node-local resources that were prepared for a task."""

    task_dir: Path
    work_dir: Path
    """The default working directory."""
    files: Mapping[str, str]
    """Environment variables that point to the task's secrets, configs, and input."""
    hidden: tuple[Path, ...] = ()
    """The node's state directories, which are hidden from a sandboxed task."""
    state_dir: Path = Path("/")
    volumes: Mapping[int, Path] = field(default_factory=dict)
    """The directories of the task's volume mounts, by mount index."""
    isolation: IsolationSettings | None = None
    """The user and sandbox that the driver chose for the task by default, as opposed to those that the spec requests."""
    network: TaskNetworkNamespace | None = None
    """The task's network namespace if it is attached to overlay networks, and otherwise None."""
    python: Path | None = None
    """The Python interpreter that was deployed with the application."""
    runtimes: Mapping[str, Path] = field(default_factory=dict)
    """The directories of the runtimes in the task's image, by name."""
    app_env: tuple[tuple[str, str], ...] = ()
    """The default variables from the application's image."""
    app_path: tuple[str, ...] = ()
    """Directories of the application, as relative paths, to put on the task's PATH."""
    environment: str = ""
    """Path of the file with the variables that reference secrets or configs."""


def check_task_supported(bundle: TaskBundle, no_sandbox: str) -> None:
    """Verify that the task can run as a native process as specified. Raises Unsupported or Rejected.

    ``no_sandbox`` is the reason that this node can't create sandboxes, or empty if it can.
    """
    task, container = bundle.spec.task, bundle.container
    for problem in find_confinement_problems(task):
        raise Rejected(f"{problem.path}: {problem.reason}")
    if fields := _find_unsupported_fields(bundle):
        raise Unsupported(DRIVER, tuple(sorted(fields)))
    parse_log_limits(task.driver_options)
    if not get_argv(container):
        raise Rejected("the process driver needs a command")
    if bundle.is_restore_test and no_sandbox:
        raise Rejected(
            f"a restore test needs a sandbox to hide the live volume from a native process: {no_sandbox}; "
            "install bubblewrap and restart the node, or run `supervisor doctor` there"
        )
    if is_confined(task):
        check_confined_task(bundle, no_sandbox)
    elif sandbox.is_sandboxed(container):
        if no_sandbox:
            raise Rejected(f"container.isolation: this node cannot create a sandbox: {no_sandbox}")
        sandbox.check_sandbox(container)
    elif container.mounts:
        _check_mounts(bundle, no_sandbox)
    _check_working_directory(container)
    parse_stop_signal(container)
    for index, limit in enumerate(container.ulimits):
        _check_ulimit(f"container.ulimits[{index}]", limit)


def _find_unsupported_fields(bundle: TaskBundle) -> set[str]:
    task, container = bundle.spec.task, bundle.container
    fields = {
        *find_unsupported_fields(task, container),
        *_find_unsupported_file_owners(bundle),
        *find_unsupported_networks(bundle),
    }
    if sandbox.is_sandboxed(container):
        fields.update(sandbox.unsupported_in_sandbox(bundle))
    if container.ulimits and find_prlimit() is None:
        fields.add("container.ulimits")
    if _needs_setpriv(container) and find_setpriv() is None:
        named = {"user", "groups"} & get_non_default_fields(container) or {"privileges.no_new_privileges"}
        fields.update(f"container.{name}" for name in named)
    return fields


def _check_mounts(bundle: TaskBundle, no_sandbox: str) -> None:
    container = bundle.container
    is_none = container.isolation == NONE
    no_sandbox_reason = f"isolation {NONE} disables it" if is_none else f"this node cannot create one: {no_sandbox}"
    if (no_sandbox or is_none) and (target := process_volumes.mount_requiring_sandbox(container)):
        hint = "use {{.Task.Volume}} or the SWARMBUS_VOLUME_… variables to locate volumes"
        raise Rejected(f"container.mounts: mounting at {target} requires a sandbox, but {no_sandbox_reason}; {hint}")
    if not no_sandbox:
        sandbox.check_sandbox(container)


def _check_working_directory(container: ContainerSpec) -> None:
    directory = Path(container.dir or "/")
    if not directory.is_absolute():
        raise Rejected(f"container.dir: {container.dir!r} is not absolute")
    mounted = any(Path(mount.target) in {directory, *directory.parents} for mount in container.mounts)
    # Skip this check for a confined task. Such a task doesn't see the node's directories, and the error would reveal
    # which of them exist.
    if container.isolation != CONFINED and not directory.is_dir() and not mounted:
        raise Rejected(f"container.dir: there is no directory {container.dir} on this node")


def build_taskd_spec(bundle: TaskBundle, ports: tuple[ChosenPort, ...], context: PreparedTaskResources) -> TaskSpec:
    task = bundle.spec.task
    container = substitute_ports_in_spec(bundle.container, port_numbers_by_name(ports))
    user = get_effective_user(container, context.isolation)
    limits = task.resources.limits
    bytes_max, files_max = parse_log_limits(task.driver_options)
    path = get_executable_search_path(container)
    sandbox_args: tuple[str, ...] = ()
    namespaces = context.network.command if context.network is not None else ()
    visible = (*map(Path, context.files.values()), *([context.python] if context.python is not None else []))
    visible += tuple(dict.fromkeys(context.runtimes.values()))
    if bundle.task_socket:
        visible += (Path(bundle.task_socket).parent,)
    if is_confined(task):
        assert context.network is not None, "check_confined_task requires a network namespace"
        sandbox_args = build_confined_sandbox_command(
            bundle,
            container,
            context.network,
            task_dir=context.task_dir,
            work_dir=context.work_dir,
            hidden=context.hidden,
            visible=visible,
            volumes=context.volumes,
        )
    elif runs_in_sandbox(container, context.isolation):
        own_files: tuple[Mount, ...] = (build_hosts_file_mount(context.task_dir),) if container.hosts else ()
        own_files += tuple(build_user_entry_mounts(context.task_dir, container.mounts))
        sandbox_args = sandbox.build_sandbox_command(
            bundle,
            replace(container, mounts=(*container.mounts, *own_files)),
            user=user,
            work_dir=context.work_dir,
            hidden=context.hidden,
            visible=visible,
            volumes=context.volumes,
            referenced=None if sandbox.is_sandboxed(container) else list_referenced_paths(bundle, path),
            software=list_software_paths(container, path),
        )
    elif user is not None:
        namespaces += build_mount_view(container, user, context.state_dir, path)
        if user.uid:
            user = user._replace(groups=(*user.groups, get_tasks_group_id()))
        if bundle.checkout or any(container.mounts[index].source for index in context.volumes):
            user = user._replace(groups=(*user.groups, get_volumes_group_id()))
    spec = TaskSpec(
        id=bundle.id,
        command=get_argv(container),
        env=_build_environment(bundle, container, ports, context),
        directory=container.dir or str(context.work_dir),
        user=user,
        memory_bytes=limits.memory_bytes,
        nano_cpus=limits.nano_cpus,
        pids=container.pids_limit,
        no_new_privileges=container.privileges.no_new_privileges or context.isolation is not None,
        oom_score_adj=container.oom_score_adj,
        stop_signal=parse_stop_signal(container),
        log_bytes_max=bytes_max,
        log_files_max=files_max,
        ulimits=tuple(
            f"--{each.name}={_format_ulimit(each.soft)}:{_format_ulimit(each.hard)}" for each in container.ulimits
        ),
        sandbox=sandbox_args,
        low_ports=context.isolation is not None
        and user is not None
        and any(port.number < FIRST_UNPRIVILEGED_PORT and not port.address for port in ports),
        network=namespaces,
        environment=context.environment,
    )
    return confine_launch(spec, find_secret_env_templates(task)) if is_confined(task) else spec


def get_executable_search_path(container: ContainerSpec) -> str:
    """Return the directories in which the node looks for a task's program. An uploaded application can't add any."""
    own = {} if container.image else parse_assignments(container.env)
    return own.get("PATH") or os.environ.get("PATH") or DEFAULT_PATH


def parse_stop_signal(container: ContainerSpec) -> int:
    """Return the number of the stop signal, given as a number or as a name with or without SIG; raises Rejected."""
    number = _SIGNALS.get(container.stop_signal.upper().removeprefix("SIG") or "TERM")
    if number is None:
        raise Rejected(f"container.stop_signal: {container.stop_signal!r} is not a valid signal")
    return number


def parse_log_limits(options: Mapping[str, str]) -> tuple[int, int]:
    """Return the maximum size and number of log files. Raises Unsupported or Rejected."""
    values = read_options(DRIVER, (*OPTIONS, *LEADER_OPTIONS), options)
    bytes_max, files_max = int(values["log_bytes_max"]), int(values["log_files_max"])
    if bytes_max < LOG_BYTES_MIN or files_max < LOG_FILES_MIN:
        raise Rejected(f"driver_options: logs need at least {LOG_FILES_MIN} files of {LOG_BYTES_MIN} bytes")
    return bytes_max, files_max


def resolve_spec_user(container: ContainerSpec) -> User | None:
    """Return the user that the task runs as, or None for the agent's own user.

    Raises Rejected if the user doesn't exist on the node, or if the agent can't switch to it.
    """
    if not container.user and not container.groups:
        return None
    name, _, group = container.user.partition(":")
    entry = _find_passwd(name) if name else pwd.getpwuid(os.geteuid())
    if entry is None and not name.isdigit():
        raise Rejected(f"container.user: this node has no user {name!r}")
    uid = entry.pw_uid if entry is not None else int(name)
    own_gid = entry.pw_gid if entry is not None else 0
    gid = _find_group(group, "container.user") if group else own_gid
    groups = tuple(sorted(_find_group(text, "container.groups") for text in container.groups))
    if can_switch_users():
        return User(uid, gid, groups)
    if uid == os.geteuid() and gid == os.getegid() and not groups:
        return None
    reason = "lacks some root privileges" if os.geteuid() == 0 else "does not run as root"
    raise Rejected(f"container.user: this node's agent {reason}, so it can run tasks only as its own user")


def get_effective_user(container: ContainerSpec, isolation: IsolationSettings | None) -> User | None:
    """Return the user that a task runs as: its dynamic user, or else the user in its spec."""
    return (isolation and isolation.user) or resolve_spec_user(container)


def runs_in_sandbox(container: ContainerSpec, isolation: IsolationSettings | None) -> bool:
    return sandbox.is_sandboxed(container) or (isolation is not None and isolation.sandboxed)


def _find_passwd(name: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwuid(int(name)) if name.isdigit() else pwd.getpwnam(name)
    except KeyError:
        return None


def _find_group(name: str, path: str) -> int:
    if name.isdigit():
        return int(name)
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        raise Rejected(f"{path}: this node has no group {name!r}") from None


def _build_environment(
    bundle: TaskBundle, container: ContainerSpec, ports: tuple[ChosenPort, ...], context: PreparedTaskResources
) -> tuple[str, ...]:
    prefix = str(context.python / PREFIX_DIRECTORY) if context.python else PLACEHOLDER
    defaults = {name: value.replace(PLACEHOLDER, prefix) for name, value in context.app_env}
    variables = defaults | {"PATH": DEFAULT_PATH}
    variables |= {name: os.environ[name] for name in INHERITED_ENV if name in os.environ}
    variables["PATH"] += f":{SWARMBUS_BIN_DIR}"
    # Disable Python's output buffering. Otherwise, the task's log lines would arrive late, and would be lost if the
    # task is killed.
    variables["PYTHONUNBUFFERED"] = "1"
    name = container.user.partition(":")[0]
    if name:
        entry = _find_passwd(name)
        variables["USER"] = entry.pw_name if entry is not None else name
        variables["HOME"] = entry.pw_dir if entry is not None else "/"
    if context.isolation is not None and context.isolation.uid:
        # Set USER and HOME explicitly, because a dynamically allocated user ID has a passwd entry only in a sandbox.
        # Many applications look up their user name and write to their home directory.
        variables["USER"] = USER_NAME
        if container.isolation == CONFINED or not argument_paths.references_user_directory(container):
            variables["HOME"] = str(context.work_dir)
    variables |= build_installation_env_vars(container)
    variables |= build_port_env_vars(ports)
    variables[LISTEN_HOST] = LOOPBACK if bundle.is_for_local_gateway and context.network is None else "0.0.0.0"  # noqa: S104 - a firewall closes the ports, or other hosts need them
    variables |= process_volumes.build_volume_env_vars(bundle)
    variables |= context.files
    if bundle.task_socket:
        variables[TASK_SOCKET_VARIABLE] = bundle.task_socket
    variables |= build_runtime_env_vars(context.runtimes)
    if not runs_in_sandbox(container, context.isolation):
        variables |= build_nss_wrapper_env_vars(context.task_dir, context.runtimes.values())
    if container.image and not context.runtimes:
        variables["SWARMBUS_VERSION"] = split_image(container.image)[1]
        variables["SWARMBUS_APP_DIR"] = str(context.work_dir)
        if variables.get("HOME") != str(context.work_dir) and _has_private_tmp(container, context.isolation):
            # The sandbox makes HOME read-only, and servers such as gunicorn otherwise create their sockets there.
            variables.setdefault("XDG_RUNTIME_DIR", str(argument_paths.TEMPORARY))
    if context.python is not None:
        if PREFIX_VARIABLE in defaults and "PATH" in defaults:
            variables["PATH"] = f"{defaults['PATH']}:{variables['PATH']}"
        variables["PATH"] = f"{context.python}/bin:{variables['PATH']}"
        if certificates := next(filter(os.path.exists, CERTIFICATES), ""):
            variables["SSL_CERT_FILE"] = certificates
    variables["PATH"] = ":".join((*(f"{context.work_dir}/{each}" for each in context.app_path), variables["PATH"]))
    variables |= build_resource_env_vars(bundle.task.generic)
    # Apply the variables from the task's spec last, so that they override the ones above.
    variables |= parse_assignments(container.env)
    return tuple(f"{name}={value}" for name, value in variables.items())


def _has_private_tmp(container: ContainerSpec, isolation: IsolationSettings | None) -> bool:
    """Return whether a task has a writable ``/tmp`` that it shares with no other task or host process."""
    targets = (Path(os.path.realpath(each.target)) for each in container.mounts)
    is_mounted = any(each.is_relative_to(argument_paths.TEMPORARY) for each in targets)
    return runs_in_sandbox(container, isolation) and not (container.read_only or is_mounted)


def _needs_setpriv(container: ContainerSpec) -> bool:
    return container.privileges.no_new_privileges or resolve_spec_user(container) is not None


def _find_unsupported_file_owners(bundle: TaskBundle) -> list[str]:
    if can_switch_users():
        return []
    return [
        f"container.{payload.kind}s.target.uid"
        for payload in bundle.payloads
        if not _is_owned_by_agent_user(payload.target)
    ]


def _is_owned_by_agent_user(target: FileTarget) -> bool:
    """Return whether a file's requested owner is the agent's user or is unspecified. The default is 0."""
    return target.uid in {"0", str(os.geteuid())} and target.gid in {"0", str(os.getegid())}


def check_limit_name(path: str, name: str) -> None:
    """Raise Rejected if the kernel has no limit with this name."""
    if name not in LIMITS:
        raise Rejected(f"{path}.name: {name!r} must be one of {', '.join(sorted(LIMITS))}")


def _check_ulimit(path: str, limit: Ulimit) -> None:
    check_limit_name(path, limit.name)
    if not find_missing_capabilities(RAISE_LIMITS):
        return
    hard_limit = resource.getrlimit(LIMITS[limit.name])[1]
    if hard_limit != resource.RLIM_INFINITY and not 0 <= limit.hard <= hard_limit:
        raise Rejected(
            f"{path}.hard: this node's agent has a hard limit of {hard_limit} and is not permitted to raise it"
        )


def _format_ulimit(value: int) -> str:
    return str(value) if value >= 0 else "unlimited"
