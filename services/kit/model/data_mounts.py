"""Expands the templates in the volume names and hostname of a service replica (slot) before its task is scheduled."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, SpecVersion
from swarmbus.kit.model.specs import Mount, ServiceSpec
from swarmbus.kit.model.storage.local_volumes import (
    NAME_MAX,
    SLOT,
    VolumeKey,
    find_local_volume_mounts,
    get_source_engine,
    is_app_directory,
)
from swarmbus.kit.model.syntax.template_language import Names, expand_template
from swarmbus.kit.model.syntax.template_parser import BadTemplate, Budget
from swarmbus.kit.model.validation.template_limits import (
    PATH_LENGTH_MAX,
    hostname_template_limits,
    mount_source_template_limits,
)
from swarmbus.kit.model.value import Value


class DataMount(Value):
    """A local volume mount, with its name expanded for one slot."""

    key: VolumeKey
    mount: Mount

    @property
    def is_slots_own(self) -> bool:
        """Whether the volume name includes the slot, so that each slot has its own volume."""
        return SLOT in self.mount.source

    @property
    def is_optional(self) -> bool:
        """Whether this is an application's directory that becomes a volume only when a task writes data."""
        return is_app_directory(self.key) and not self.mount.labels


class _SlotTemplateContext(Names):
    """The template fields that are known before a task is assigned to a node.

    A name that uses any other field isn't expanded, because no later task would reuse it.
    """

    def __init__(
        self, template: ServiceSpec | SpecVersion, service_id: str, slot: int | NodeId, more: Mapping[str, str]
    ) -> None:
        self._template = template
        self._fields = {SLOT: str(slot), ".Service.ID": service_id, ".Service.Name": template.annotations.name, **more}

    def field(self, name: str) -> object:
        labels = self._template.annotations.labels
        if name.startswith(".Service.Labels."):
            return labels.get(name.removeprefix(".Service.Labels."), "")
        return labels if name == ".Service.Labels" else self._fields[name]

    def call_function(self, name: str, arguments: tuple[object, ...]) -> object:
        raise KeyError(name)


def expand_slot_hostname(
    text: str, template: ServiceSpec | SpecVersion, service_id: str, slot: int | NodeId
) -> str | None:
    """Return a slot's expanded host name, or None if it exceeds a limit or uses a value that is not known yet."""
    return _expand_name(text, _SlotTemplateContext(template, service_id, slot, {}), hostname_template_limits())


def expand_slot_path(text: str, template: ServiceSpec | SpecVersion, service_id: str, slot: int) -> str | None:
    """Like ``expand_slot_hostname``, for the source of a bind mount."""
    names = _SlotTemplateContext(template, service_id, slot, {})
    return _expand_name(text, names, mount_source_template_limits(), PATH_LENGTH_MAX)


def _expand_name(text: str, names: Names, budget: Budget, length_max: int = NAME_MAX) -> str | None:
    try:
        return expand_template(text, names, budget, length_max)
    except BadTemplate:
        return None


def get_node_template_fields(node: Node) -> dict[str, str]:
    """Return the values of the ``.Node`` template fields."""
    return {
        ".Node.ID": node.id,
        ".Node.Hostname": node.description.hostname,
        ".Node.Platform.Architecture": node.description.platform.architecture,
        ".Node.Platform.OS": node.description.platform.os,
    }


def list_slot_volume_mounts(
    template: ServiceSpec | SpecVersion,
    service_id: str,
    slot: int | NodeId,
    more: Mapping[str, str] = frozendict(),
) -> Iterator[DataMount]:
    """Yield the local volumes that a slot mounts, with their expanded names.

    Names that exceed ``NAME_MAX`` are skipped.
    """
    names, budget = _SlotTemplateContext(template, service_id, slot, more), mount_source_template_limits()
    for mount in find_local_volume_mounts(template.task):
        name = _expand_name(mount.source, names, budget)
        if name is not None and len(name) <= NAME_MAX:
            yield DataMount(key=VolumeKey(engine=get_source_engine(template.task, name), name=name), mount=mount)
