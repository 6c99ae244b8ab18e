"""Lists the task template fields that each driver supports, so that unsupported fields can be rejected by name.

The dispatcher checks this table when a service is created or updated. Each driver checks it again, for tasks that
bypassed the first check, and also rejects features that its node lacks. If a driver isn't in the table, its tasks are
validated only on the nodes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Final

import msgspec

from swarmbus.kit.model.specs import ContainerSpec, Mount, Privileges, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import without_pin_labels
from swarmbus.kit.model.value import FrozenStruct, Value
from swarmbus.kit.model.workloads.build_tasks import BUILD_OPTION, NODES_OPTION, PROXY_OPTION
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.model.workloads.task_input import INPUT_OPTIONS

SANDBOX: Final = "sandbox"
"""The isolation mode that gives a process its own namespaces."""
NONE: Final = "none"
"""The isolation mode that runs a process as the agent's user, alongside the node's own processes."""
_COMMON_TASK_FIELDS: Final = frozenset(
    {"driver", "driver_options", "container", "resources", "restart", "placement", "networks", "force_update"}
)
_PROCESS: Final = frozenset(
    {
        "command",
        "args",
        "env",
        "labels",
        "dir",
        "user",
        "groups",
        "stop_signal",
        "stop_grace_period_s",
        "secrets",
        "configs",
        "privileges",
        "oom_score_adj",
        "pids_limit",
        "ulimits",
        "health_check",
    }
)
_OWN_FILES: Final = frozenset({"hostname", "mounts", "read_only", "capability_add", "capability_drop", "devices"})
_BIND: Final = frozenset({"type", "source", "target", "read_only"})
_SANDBOX_MOUNTS: Final = {
    MountType.BIND: _BIND | {"create_mountpoint"},
    MountType.VOLUME: _BIND,
    MountType.TMPFS: frozenset({"type", "target", "read_only", "tmpfs_size_bytes", "tmpfs_mode"}),
}
_LOGS: Final = frozenset({"log_bytes_max", "log_files_max"})
OPTIONS: Final[Mapping[str, frozenset[str]]] = {
    "process": _LOGS | {BUILD_OPTION, NODES_OPTION, PROXY_OPTION, *INPUT_OPTIONS},
    "oci": _LOGS | {"network"},
    "docker": frozenset({"network"}),
}
"""Keys of ``driver_options``, by driver."""


class Honoured(FrozenStruct):
    """The fields that one driver supports."""

    container: frozenset[str]
    task: frozenset[str] = _COMMON_TASK_FIELDS
    privileges: frozenset[str] = frozenset({"no_new_privileges"})
    resources: frozenset[str] = frozenset({"limits", "reservations"})
    mounts: Mapping[MountType, frozenset[str]]
    isolations: frozenset[str] = frozenset({"", "default"})


SUPPORTED_FIELDS: Final[Mapping[str, Honoured]] = {
    "process": Honoured(
        container=_PROCESS | {"image", "hosts", "mounts"},
        task=_COMMON_TASK_FIELDS | {"copies"},
        mounts=_SANDBOX_MOUNTS,
        isolations=frozenset({"", "default", "none", "process", SANDBOX}),
    ),
    f"process {SANDBOX}": Honoured(
        container=_PROCESS | _OWN_FILES | {"image", "init", "hosts"},
        mounts=_SANDBOX_MOUNTS,
        isolations=frozenset({SANDBOX}),
    ),
    f"process {CONFINED}": Honoured(
        container=(_PROCESS - {"user", "groups"}) | {"image", "hostname", "hosts", "mounts", "read_only"},
        mounts=_SANDBOX_MOUNTS,
        isolations=frozenset({CONFINED}),
    ),
    "oci": Honoured(
        container=_PROCESS | _OWN_FILES | {"image", "sysctls"},
        mounts={
            MountType.BIND: _BIND | {"propagation", "non_recursive", "create_mountpoint"},
            MountType.VOLUME: _BIND,
            MountType.TMPFS: _SANDBOX_MOUNTS[MountType.TMPFS] | {"tmpfs_options"},
        },
    ),
    "docker": Honoured(
        container=frozenset(ContainerSpec.__struct_fields__),
        task=_COMMON_TASK_FIELDS | {"log_driver"},
        privileges=frozenset(Privileges.__struct_fields__) - {"credential_spec_config"},
        resources=frozenset({"limits", "reservations", "swap_bytes", "memory_swappiness"}),
        mounts={
            MountType.BIND: _BIND
            | {
                "consistency",
                "propagation",
                "non_recursive",
                "create_mountpoint",
                "read_only_non_recursive",
                "read_only_force_recursive",
            },
            MountType.VOLUME: _BIND
            | {"consistency", "no_copy", "labels", "volume_driver", "volume_driver_options", "subpath"},
            MountType.TMPFS: _SANDBOX_MOUNTS[MountType.TMPFS] | {"consistency", "tmpfs_options"},
        },
    ),
}


def find_unsupported_fields(task: TaskSpec, container: ContainerSpec) -> tuple[str, ...]:
    """Return the sorted paths of the fields that are set but that the task's driver doesn't support.

    The result is empty for an unknown driver. Paths are relative to the task template. ``container`` is the task's
    container spec, before or after template expansion.
    """
    has_own_row = task.driver == "process" and container.isolation in {SANDBOX, CONFINED}
    known = SUPPORTED_FIELDS.get(f"process {container.isolation}" if has_own_row else task.driver)
    if known is None:
        return ()
    in_sandbox = SUPPORTED_FIELDS[f"process {SANDBOX}"].container if task.driver == "process" else frozenset()
    fields = set(_unsupported_field_names(task, known.task))
    fields.update(f"driver_options.{name}" for name in task.driver_options.keys() - OPTIONS[task.driver])
    fields.update(f"resources.{name}" for name in _unsupported_field_names(task.resources, known.resources))
    fields.update(
        f"container.privileges.{name}" for name in _unsupported_field_names(container.privileges, known.privileges)
    )
    if container.isolation not in known.isolations:
        fields.add("container.isolation")
    for name in _unsupported_field_names(container, known.container | {"isolation"}):
        condition = f"with isolation {CONFINED}" if container.isolation == CONFINED else f"without isolation {SANDBOX}"
        fields.add(f"container.{name}" + (f" ({condition})" if name in in_sandbox else ""))
    if task.driver == "process" and container.isolation == NONE:
        fields.update(
            f"container.mounts[{index}]{suffix} (with isolation {NONE})"
            for index, suffix in _sandbox_only_mounts(container)
        )
    if "mounts" in known.container:
        for index, mount in enumerate(without_pin_labels(container.mounts)):
            fields.update(
                f"container.mounts[{index}].{name}" for name in _unsupported_mount_fields(mount, known.mounts)
            )
    return tuple(sorted(fields))


def _sandbox_only_mounts(container: ContainerSpec) -> Iterator[tuple[int, str]]:
    """Yield the index and field suffix of each mount that works only in a sandbox.

    A writable named volume works without a sandbox, because the task also receives the volume's path on the host.
    """
    for index, mount in enumerate(container.mounts):
        if mount.type is not MountType.VOLUME or not mount.source:
            yield index, ""
        elif mount.read_only:
            yield index, ".read_only"


_fields = cache(msgspec.structs.fields)
"""A cached version of ``msgspec.structs.fields``, which otherwise reads all of a type's annotations on each call."""


def get_non_default_fields(value: Value) -> frozenset[str]:
    """Return the names of the fields that differ from their default."""
    return frozenset(
        info.encode_name for info in _fields(type(value)) if getattr(value, info.name) != _get_field_default(info)
    )


def _unsupported_field_names(value: Value, supported: frozenset[str]) -> frozenset[str]:
    return get_non_default_fields(value) - supported


def _unsupported_mount_fields(mount: Mount, known: Mapping[MountType, frozenset[str]]) -> frozenset[str]:
    supported = known.get(mount.type)
    return frozenset({"type"}) if supported is None else _unsupported_field_names(mount, supported)


def _get_field_default(info: msgspec.structs.FieldInfo) -> object:
    if info.default is not msgspec.NODEFAULT:
        return info.default
    if info.default_factory is not msgspec.NODEFAULT:
        return info.default_factory()
    return msgspec.UNSET
