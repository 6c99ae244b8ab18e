"""Translates a task's spec and related data (``TaskBundle``) into an OCI runtime configuration (runtime-spec 1.0).

The oci driver uses this module. ``container.image`` is a directory on the node that contains a root file system. An
unsupported field is rejected with an error that names the field.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from swarmbus.agent.core.ports import substitute_ports_in_spec
from swarmbus.agent.core.resources import build_resource_env_vars
from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers.api import Option, OptionKind, Rejected, Unsupported
from swarmbus.agent.drivers.docker.devices import GPUS, is_cdi_device, parse_device
from swarmbus.agent.drivers.isolation.linux_capabilities import MASKED, READ_ONLY, effective_capabilities
from swarmbus.agent.drivers.options import read_options
from swarmbus.agent.drivers.process.spec import DEFAULT_PATH, check_limit_name
from swarmbus.agent.drivers.process.spec import OPTIONS as LOG_OPTIONS
from swarmbus.agent.drivers.task_files import (
    build_container_socket_env_vars,
    build_container_socket_mounts,
    decode_secret_env_vars,
)
from swarmbus.agent.drivers.task_network import (
    RESOLVER,
    TaskNetworkNamespace,
    find_unsupported_networks,
    get_task_network_namespace,
)
from swarmbus.agent.drivers.task_ports import ChosenPort, build_port_env_vars, port_numbers_by_name
from swarmbus.agent.taskd.records import User
from swarmbus.kit.model.specs import ContainerSpec, Mount, Ulimit, get_argv
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.driver_fields import find_unsupported_fields
from swarmbus.kit.runtime.files import read_text_or_empty

Json = dict[str, object]
DRIVER: Final = "oci"
OPTIONS: Final = (
    *LOG_OPTIONS,
    Option(
        name="network",
        kind=OptionKind.TEXT,
        default="host",
        meaning="host: use the node's network, with ports as for the process driver; none: no network",
    ),
)
CPU_PERIOD_US: Final = 100_000
NANO: Final = 1_000_000_000
UNLIMITED: Final = 2**64 - 1
"""The rlimit value that the OCI runtime interprets as unlimited."""
_DEVICES: Final = (
    ("c", 1, 3),
    ("c", 1, 5),
    ("c", 1, 7),
    ("c", 1, 8),
    ("c", 1, 9),
    ("c", 5, 0),
    ("c", 5, 2),
    ("c", 136, None),
)
"""Type, major, and minor number of the default devices: null, zero, full, random, urandom, tty, ptmx, and pts/*."""


def check_task_supported(bundle: TaskBundle) -> None:
    """Verify that the runtime can run the task as specified. Raises Unsupported or Rejected."""
    task, container = bundle.spec.task, bundle.container
    fields = [*find_unsupported_fields(task, container)]
    fields += find_unsupported_networks(bundle)
    if any(is_cdi_device(device) or device.startswith(GPUS) for device in (*container.devices, *bundle.devices)):
        fields.append("container.devices")
    if fields:
        raise Unsupported(DRIVER, tuple(fields))
    if get_network_mode(bundle) not in {"host", "none"}:
        raise Rejected("driver_options.network must be host or none")
    if bundle.ports and get_network_mode(bundle) == "none":
        raise Rejected("a task without a network cannot publish ports")
    if not Path(container.image).is_absolute() or not Path(container.image).is_dir():
        raise Rejected(
            f"container.image: {container.image!r} must be a directory on this node that contains a root file system"
        )
    if not get_argv(container):
        raise Rejected("the oci driver needs a command")
    for index, limit in enumerate(container.ulimits):
        check_limit_name(f"container.ulimits[{index}]", limit.name)


def get_network_mode(bundle: TaskBundle) -> str:
    """Return a task's network mode. Raises Unsupported for unknown options."""
    return str(read_options(DRIVER, OPTIONS, bundle.spec.task.driver_options)["network"])


def build_runtime_config(
    bundle: TaskBundle,
    ports: tuple[ChosenPort, ...],
    *,
    root: Path,
    cgroup: str,
    volumes: Mapping[int, Path],
    files: Mapping[str, Path],
    started_fifo: Path,
) -> Json:
    """Return the runtime configuration. A hook writes to ``started_fifo`` when the container is running.

    ``volumes`` maps mount indexes to volume directories. ``files`` maps container paths to secret and config files.
    """
    task = bundle.spec.task
    container = substitute_ports_in_spec(bundle.container, port_numbers_by_name(ports))
    devices = [_build_device_and_cgroup_rule(device) for device in (*container.devices, *bundle.devices)]
    task_network = get_task_network_namespace(bundle)
    namespaces: list[Json] = [{"type": kind} for kind in ("pid", "ipc", "uts", "mount")]
    if task_network is not None:
        namespaces.append({"type": "network", "path": str(task_network.path)})
    elif get_network_mode(bundle) == "none":
        namespaces.append({"type": "network"})
    capabilities = effective_capabilities(container)
    user = find_user(container.user, container.groups, root)
    process: Json = {
        "terminal": False,
        "user": {"uid": user.uid, "gid": user.gid, "additionalGids": user.groups},
        "args": [*container.command, *container.args],
        "env": _build_environment(bundle, container, ports),
        "cwd": container.dir or "/",
        "capabilities": {"bounding": capabilities, "effective": capabilities, "permitted": capabilities},
        "rlimits": [_build_rlimit(limit) for limit in container.ulimits],
        "noNewPrivileges": container.privileges.no_new_privileges,
    }
    if container.oom_score_adj:
        process["oomScoreAdj"] = container.oom_score_adj
    return {
        "ociVersion": "1.0.2",
        "process": process,
        "root": {"path": str(root), "readonly": container.read_only},
        "hostname": container.hostname or bundle.id,
        "mounts": [
            *_system_mounts(task_network),
            *_build_task_mounts(container.mounts, volumes),
            *_build_file_bind_mounts({**files, **build_container_socket_mounts(bundle)}),
        ],
        "annotations": container.labels,
        # The hook opens the FIFO for both reading and writing (`1<>`), so that it never blocks waiting for a reader.
        "hooks": {"poststart": [{"path": "/bin/sh", "args": ["sh", "-c", 'echo started 1<>"$0"', str(started_fifo)]}]},
        "linux": {
            "namespaces": namespaces,
            "cgroupsPath": cgroup,
            "devices": [entry for entry, _ in devices],
            "resources": _build_resource_limits(
                task.resources.limits.nano_cpus, task.resources.limits.memory_bytes, container, devices
            ),
            "sysctl": container.sysctls,
            "maskedPaths": list(MASKED),
            "readonlyPaths": list(READ_ONLY),
        },
    }


def _build_environment(bundle: TaskBundle, container: ContainerSpec, ports: tuple[ChosenPort, ...]) -> list[str]:
    variables = {"PATH": DEFAULT_PATH, "HOSTNAME": container.hostname or bundle.id}
    variables |= build_port_env_vars(ports)
    variables |= build_resource_env_vars(bundle.task.generic)
    variables |= build_container_socket_env_vars(bundle)
    # Apply the variables from the task's spec last, so that they override the ones above.
    entries = (*container.env, *decode_secret_env_vars(bundle, port_numbers_by_name(ports)))
    variables |= parse_assignments(entries)
    return [f"{name}={value}" for name, value in variables.items()]


def find_user(user: str, groups: tuple[str, ...], root: Path) -> User:
    """Look up users and groups in the container's own files. Raises Rejected."""
    name, _, group = user.partition(":")
    uid, gid = 0, 0
    if name:
        entry = _find_passwd_or_group_entry(root / "etc/passwd", name)
        if entry is None and not name.isdecimal():
            raise Rejected(f"container.user: the root file system has no user {name!r}")
        uid, gid = (int(entry[2]), int(entry[3])) if entry is not None else (int(name), 0)
    if group:
        gid = _resolve_group_id(root, group, "container.user")
    return User(uid, gid, tuple(sorted({_resolve_group_id(root, each, "container.groups") for each in groups})))


def _resolve_group_id(root: Path, name: str, path: str) -> int:
    if name.isdecimal():
        return int(name)
    entry = _find_passwd_or_group_entry(root / "etc/group", name)
    if entry is None:
        raise Rejected(f"{path}: the root file system has no group {name!r}")
    return int(entry[2])


def _find_passwd_or_group_entry(file: Path, name: str) -> list[str] | None:
    entries = (line.split(":") for line in read_text_or_empty(file).splitlines())
    return next((e for e in entries if len(e) > 3 and (e[0] == name or (name.isdecimal() and e[2] == name))), None)


def _build_rlimit(limit: Ulimit) -> Json:
    soft, hard = (value if value >= 0 else UNLIMITED for value in (limit.soft, limit.hard))
    return {"type": f"RLIMIT_{limit.name.upper()}", "soft": soft, "hard": hard}


def _build_resource_limits(
    nano_cpus: int, memory_bytes: int, container: ContainerSpec, devices: list[tuple[Json, Json]]
) -> Json:
    allowed = [
        {"allow": True, "type": kind, "major": major, "access": "rwm"} | ({} if minor is None else {"minor": minor})
        for kind, major, minor in _DEVICES
    ]
    resources: Json = {"devices": [{"allow": False, "access": "rwm"}, *allowed, *(rule for _, rule in devices)]}
    if memory_bytes:
        resources["memory"] = {"limit": memory_bytes, "swap": memory_bytes}
    if nano_cpus:
        resources["cpu"] = {"quota": max(nano_cpus * CPU_PERIOD_US // NANO, 1000), "period": CPU_PERIOD_US}
    if container.pids_limit:
        resources["pids"] = {"limit": container.pids_limit}
    return resources


def _build_device_and_cgroup_rule(text: str) -> tuple[Json, Json]:
    """Return a device's entry for the container, and the cgroup rule that allows access to it."""
    mapping = parse_device(text)
    source = Path(str(mapping["PathOnHost"]))
    try:
        status = source.stat()
    except OSError as error:
        raise Rejected(f"container.devices: {source}: {error.strerror}") from error
    if not (stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode)):
        raise Rejected(f"container.devices: {source} is not a device")
    kind = "c" if stat.S_ISCHR(status.st_mode) else "b"
    numbers: Json = {"type": kind, "major": os.major(status.st_rdev), "minor": os.minor(status.st_rdev)}
    entry: Json = {
        "path": mapping["PathInContainer"],
        **numbers,
        "fileMode": stat.S_IMODE(status.st_mode),
        "uid": status.st_uid,
        "gid": status.st_gid,
    }
    return entry, {"allow": True, "access": mapping["CgroupPermissions"], **numbers}


def _system_mounts(task_network: TaskNetworkNamespace | None) -> Iterable[Json]:
    restrictions = ["nosuid", "noexec", "nodev"]
    yield {"destination": "/proc", "type": "proc", "source": "proc"}
    yield {
        "destination": "/dev",
        "type": "tmpfs",
        "source": "tmpfs",
        "options": ["nosuid", "strictatime", "mode=755", "size=65536k"],
    }
    yield {
        "destination": "/dev/pts",
        "type": "devpts",
        "source": "devpts",
        "options": ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
    }
    yield {
        "destination": "/dev/shm",  # noqa: S108 - this path is inside the container, not on the host
        "type": "tmpfs",
        "source": "shm",
        "options": [*restrictions, "mode=1777", "size=65536k"],
    }
    yield {"destination": "/dev/mqueue", "type": "mqueue", "source": "mqueue", "options": restrictions}
    yield {"destination": "/sys", "type": "sysfs", "source": "sysfs", "options": [*restrictions, "ro"]}
    sources = {name: Path(name) for name in (RESOLVER, "/etc/hosts") if Path(name).is_file()}
    if task_network is not None:
        sources[RESOLVER] = task_network.resolv_conf_path
    yield from _build_file_bind_mounts(sources)


def _build_task_mounts(mounts: tuple[Mount, ...], volumes: Mapping[int, Path]) -> Iterable[Json]:
    for index, mount in enumerate(mounts):
        access = "ro" if mount.read_only else "rw"
        if mount.type is MountType.TMPFS:
            options = ["nosuid", "nodev", access, *filter(None, mount.tmpfs_options.split(","))]
            if mount.tmpfs_size_bytes:
                options += [f"size={mount.tmpfs_size_bytes}"]
            if mount.tmpfs_mode:
                options += [f"mode={mount.tmpfs_mode:o}"]
            yield {"destination": mount.target, "type": "tmpfs", "source": "tmpfs", "options": options}
        else:
            source = volumes[index] if mount.type is MountType.VOLUME else Path(mount.source)
            options = ["bind" if mount.non_recursive else "rbind", access, mount.propagation or "rprivate"]
            yield {"destination": mount.target, "type": "bind", "source": str(source), "options": options}


def _build_file_bind_mounts(files: Mapping[str, Path]) -> Iterable[Json]:
    for path, source in sorted(files.items()):
        yield {"destination": path, "type": "bind", "source": str(source), "options": ["bind", "ro", "nosuid", "nodev"]}
