"""Detects when a list in a service spec differs only in order or spelling from the one of ``docker stack deploy``.

Migrating from Docker Swarm doesn't replace tasks: if a service's list is equivalent to the one in the file, it is left
unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from swarmbus.kit.model.spec_edits import without_keys
from swarmbus.kit.model.specs import (
    ConfigReference,
    Mount,
    NetworkAttachmentConfig,
    ServiceSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL

IMAGE_LABEL = "com.docker.stack.image"


def keep_equivalent_lists(old: ServiceSpec, wanted: ServiceSpec) -> ServiceSpec:
    before, after = old.task.container, wanted.task.container
    lists = {
        name: _keep_old_if_equivalent(getattr(before, name), getattr(after, name), normalize)
        for name, normalize in _CONTAINER_NORMALIZERS.items()
    }
    # The order matters if a variable is set twice, because the last value is used.
    if _get_effective_env(lists["env"]) != _get_effective_env(after.env):
        lists["env"] = after.env
    networks, ports = wanted.task.networks, wanted.endpoint.ports
    # Ignore the network order only if Docker deployed the service, because Docker sorts networks. Otherwise, the user's
    # order matters.
    if IMAGE_LABEL in old.annotations.labels:
        networks = _keep_old_if_equivalent(old.task.networks, networks, _normalize_network_attachment)
    return replace(
        wanted,
        task=replace(wanted.task, container=replace(after, **lists), networks=networks),
        endpoint=replace(wanted.endpoint, ports=_keep_old_if_equivalent(old.endpoint.ports, ports, _return_unchanged)),
    )


def _keep_old_if_equivalent[ItemT](
    old: tuple[ItemT, ...], wanted: tuple[ItemT, ...], normalize: Callable[[ItemT], Any]
) -> tuple[ItemT, ...]:
    before = [meaning for meaning in map(normalize, old) if meaning is not None]
    after = [meaning for meaning in map(normalize, wanted) if meaning is not None]
    is_same = (
        len(before) == len(after) and all(each in before for each in after) and all(each in after for each in before)
    )
    return old if is_same else wanted


def _get_effective_env(env: tuple[str, ...]) -> dict[str, str]:
    return dict(line.split("=", 1) for line in env if "=" in line)


def _return_unchanged[ItemT](item: ItemT) -> ItemT:
    return item


def _normalize_env_variable(line: str) -> str | None:
    """Normalize an environment variable. Return None if it has no value, because the task doesn't receive it."""
    return line if "=" in line else None


def _normalize_hosts_entry(line: str) -> tuple[str, str]:
    """Convert an extra hosts entry, written as ``address name`` or ``name:address``, to a (name, address) pair."""
    if " " in line:
        address, _, name = line.partition(" ")
    else:
        name, _, address = line.partition(":")
    return name, address


def _normalize_config_reference(use: ConfigReference) -> ConfigReference:
    """Make a config's target path absolute. A relative path is resolved against the root directory."""
    target = use.target
    return use if target is None else replace(use, target=replace(target, name=f"/{target.name.lstrip('/')}"))


def _normalize_mount(mount: Mount) -> Mount:
    labels = without_keys(mount.labels, STACK_LABEL)
    return replace(mount, labels=labels, create_mountpoint=False)


def _normalize_network_attachment(use: NetworkAttachmentConfig) -> NetworkAttachmentConfig:
    return replace(use, aliases=tuple(sorted(use.aliases)))


_CONTAINER_NORMALIZERS: Mapping[str, Callable[[Any], Any]] = {
    "env": _normalize_env_variable,
    "hosts": _normalize_hosts_entry,
    "mounts": _normalize_mount,
    "configs": _normalize_config_reference,
    "secrets": _return_unchanged,
    "ulimits": _return_unchanged,
    "capability_add": _return_unchanged,
    "capability_drop": _return_unchanged,
}
