"""Local volumes: named directories that are stored on one node and mounted by tasks.

Nodes report their volumes (``HeldVolume``), and the store has one ``LocalVolume`` for each. At most one of the volumes
that share a name is *pinned*. Tasks that mount that name run on the pinned volume's node or wait for it, so that no
task starts without the latest data.

``dispatcher/core/local_volumes/affinity.py`` determines which tasks must run on the pinned node, and
``dispatcher/core/local_volumes/pinning.py`` determines which volume is pinned.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from swarmbus.kit.model.ids import LocalVolumeId, NodeId
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import Mount, TaskSpec, VolumeCopy
from swarmbus.kit.model.stacks import name_in_stack
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.app_directories import NAME_SUFFIX, declares_data, get_app_directory
from swarmbus.kit.model.syntax.template_parser import split_literal_text
from swarmbus.kit.model.syntax.wildcards import matches_literal_parts
from swarmbus.kit.model.value import Value

PIN_LABEL = "swarmbus.keep"
"""The mount label that controls pinning: ``yes`` pins the volume, and ``no`` lets its tasks run on any node."""
BACKGROUND_COPY_LABEL = "swarmbus.background-copy"
"""The container label of a backup that the leader maintains for as long as its volume is pinned."""
NO_PIN_OPTION = "volume-pin=no"
"""The mount option that disables pinning, as for a cache. A caller with another syntax replaces it in a notice."""
DOCKER = "docker"
"""The only task driver whose container engine manages volumes. For other drivers, the node manages a directory."""
NODE_ENGINE_NAME = "node"
"""The engine name that users specify for volumes that the node manages."""
SLOT = ".Task.Slot"
"""The template field that gives each slot its own volume."""
SLOT_SUFFIX = '{{if eq .Task.Slot "2" "3"}}-{{.Task.Slot}}{{end}}'
"""The end of a source that gives slots 2 and 3 their own volumes, while slot 1 keeps the one that it has.

Unlike other templates, it expands to only three names, so the permission checks can judge each of them.
"""
UNKNOWN_NODE = NodeId("unknown")
"""The former node that has the volumes whose location a cluster backup doesn't record."""
VOLUMES_MAX = 1000
"""Maximum number of local volumes that a node reports."""
NAME_MAX = 255
"""Maximum length of a local volume's name and of its engine's name."""
_PIN_VALUES = {"yes": True, "true": True, "no": False, "false": False}
_NON_LOCAL_FS_PREFIXES = ("nfs", "cifs", "smb", "ceph", "gluster", "fuse", "9p", "tmpfs")
"""Prefixes of the file system types with which Docker's ``local`` driver mounts remote or temporary storage."""


class HeldVolume(Value):
    """A volume as reported by its node."""

    name: str
    engine: str = ""
    """The task driver whose container engine manages the volume. Empty for a directory that the node manages."""
    made_at: float = 0.0
    written_at: float = 0.0
    """The latest modification time that the node found in the volume. 0 if unknown."""
    size_bytes: int = 0


class VolumeKey(Value, order=True):
    """Identifies a local volume name across nodes."""

    engine: str
    name: str


def is_volume_name(text: str) -> bool:
    """Return whether a volume can have this name. A valid name is safe to use as a directory name."""
    return re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}", text) is not None


def get_volume_key(volume: HeldVolume | VolumeCopy) -> VolumeKey:
    return VolumeKey(engine=volume.engine, name=volume.name)


def build_local_volume_id(node: NodeId, key: VolumeKey) -> LocalVolumeId:
    return LocalVolumeId(f"{node}/{key.engine}/{key.name}")


def get_volume_reference_names(key: VolumeKey) -> tuple[str, str]:
    """Return the names by which users can refer to a volume: its plain name, and its name with the engine prefix."""
    return key.name, f"{key.engine or NODE_ENGINE_NAME}/{key.name}"


def get_volume_engine(driver: str) -> str:
    """Return the engine that manages the volumes of a driver's tasks, or an empty string if the node does."""
    return driver if driver == DOCKER else ""


def find_local_volume_mounts(template: TaskSpec) -> Iterator[Mount]:
    """Yield the mounts in a task spec that are named volumes stored on the task's node.

    Their source names can contain templates. One of them stands for an application's directory, which may not exist.
    """
    yield from filter(_is_local_volume_mount, template.container.mounts)
    if (name := get_app_directory(template)) and not any(
        is_directory_mount(template, x) for x in template.container.mounts
    ):
        labels = {PIN_LABEL: "yes"} if declares_data(template) else {}
        yield Mount(type=MountType.VOLUME, source=name, target=f"/{NAME_SUFFIX}", labels=labels)


def has_mounts(template: TaskSpec) -> bool:
    """Return whether a task has a mount, or an application's directory."""
    return bool(template.container.mounts or get_app_directory(template))


def is_directory_mount(template: TaskSpec, mount: Mount) -> bool:
    return mount.target == f"/{NAME_SUFFIX}" and mount.source == get_app_directory(template) != ""


def is_app_directory(key: VolumeKey | HeldVolume) -> bool:
    return not key.engine and key.name.endswith(NAME_SUFFIX)


def get_source_engine(template: TaskSpec, source: str) -> str:
    """Like ``get_volume_engine``, for one of a task's volumes. The node has the directory of a container too."""
    return "" if source == get_app_directory(template) else get_volume_engine(template.driver)


def list_source_names(source: str) -> tuple[str, ...]:
    """Return the volumes of slots 1 to 3 for a name with ``SLOT_SUFFIX``. Any other source is returned unchanged."""
    first = source.removesuffix(SLOT_SUFFIX)
    return (first, f"{first}-2", f"{first}-3") if first != source and is_volume_name(first) else (source,)


def list_volume_sources(template: TaskSpec) -> list[str]:
    """Return the sources of a task spec's local volumes, with ``SLOT_SUFFIX`` expanded."""
    return [*list_source_names(mount.source) for mount in find_local_volume_mounts(template)]


def is_background_copy(template: TaskSpec) -> bool:
    """Return whether a task is a backup that doesn't count as a user of its volume. Only admins can set ``copies``."""
    return template.copies is not None and BACKGROUND_COPY_LABEL in template.container.labels


def can_mount_volume(template: TaskSpec, key: VolumeKey) -> bool:
    """Return whether tasks with this spec could use a volume.

    That is the case if they back up, restore, or move it, or if a templated mount source could expand to its name.
    """
    copied = template.copies
    if copied is not None and (copied.engine, copied.name) == (key.engine, key.name):
        return not is_background_copy(template)
    return get_source_engine(template, key.name) == key.engine and any(
        matches_literal_parts(split_literal_text(source), key.name) for source in list_volume_sources(template)
    )


def _is_local_volume_mount(mount: Mount) -> bool:
    is_named = mount.type is MountType.VOLUME and bool(mount.source)
    return is_named and is_stored_on_node(mount.volume_driver, mount.volume_driver_options)


def is_stored_on_node(volume_driver: str, options: Mapping[str, str]) -> bool:
    """Return whether a Docker volume with this driver and these options stores its data on the node."""
    return volume_driver in {"", "local"} and not options.get("type", "").lower().startswith(_NON_LOCAL_FS_PREFIXES)


def get_volume_base_name(source: str, labels: Mapping[str, str]) -> str:
    """Return a volume's base name, which can be empty.

    The base name has no templated parts, and no prefix for the stack that is named in the service's labels.
    """
    return name_in_stack("".join(split_literal_text(source)), labels).strip("-_.")


def get_requested_pinning(mount: Mount) -> bool | None:
    """Return whether the user requested that a mount's volume be pinned, or None if unspecified."""
    return _PIN_VALUES.get(mount.labels.get(PIN_LABEL, "").lower())


def without_pin_labels(mounts: tuple[Mount, ...]) -> tuple[Mount, ...]:
    """Return mounts without the pin label, which doesn't affect tasks."""
    if not any(PIN_LABEL in mount.labels for mount in mounts):
        return mounts
    return tuple(
        replace(mount, labels={key: value for key, value in mount.labels.items() if key != PIN_LABEL})
        for mount in mounts
    )


def check_pin_label(problems: Problems, path: str, mount: Mount) -> None:
    value = mount.labels.get(PIN_LABEL)
    if value is None:
        return
    if get_requested_pinning(mount) is None:
        problems.add(f"{path}.labels.{PIN_LABEL}", "must be yes or no", value, "use yes or no")
    elif get_requested_pinning(mount) and not _is_local_volume_mount(mount):
        hint = (
            "give the volume a name, and do not set a driver" if mount.type is MountType.VOLUME else "remove the option"
        )
        reason = "applies only to named volumes that are stored on their node"
        problems.add(f"{path}.labels.{PIN_LABEL}", reason, value, hint)
