"""Determines which ports a task needs, and substitutes the port numbers that a driver chose into its spec.

A spec references a port with a template (``{{.Task.Port}}``, ``{{.Task.Port "web"}}``). Only the driver knows the
numbers, so the template expands to a placeholder that the driver replaces. A placeholder contains NUL bytes, which
can't occur in an argument or environment variable.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from ipaddress import ip_address

import msgspec

from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.objects import SpecVersion
from swarmbus.kit.model.specs import ContainerSpec, Mount, PortConfig
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.kit.model.validation.validate_ingress import is_ip_address
from swarmbus.kit.model.value import Value

_MARK = re.compile("\0port:([^\0]*)\0")
_MARK_BYTES = re.compile(_MARK.pattern.encode())
_Change = Callable[[str], str]


class PortNeed(Value):
    """A port that a task needs to listen on."""

    name: str = ""
    target_port: int
    """The port number that the user specified. A container listens on this number."""
    protocol: Protocol = Protocol.TCP
    publish_mode: PublishMode = PublishMode.INGRESS
    fixed_port: int = 0
    """The required host port in host publishing mode. If 0, the driver chooses the port."""
    addresses: tuple[str, ...] = ()
    """The only host addresses to listen on in host publishing mode. Empty means all."""

    @property
    def is_on_all_addresses(self) -> bool:
        """Whether this is a host-mode port that the gateways can also use for its target port."""
        return self.publish_mode is PublishMode.HOST and not self.addresses


def get_required_ports(spec: SpecVersion) -> tuple[PortNeed, ...]:
    """Return the ports that a task with this spec must listen on, in endpoint order."""
    needs = (
        PortNeed(
            name=port.name,
            target_port=port.target_port,
            protocol=port.protocol,
            publish_mode=port.publish_mode,
            fixed_port=port.published_port if port.publish_mode is PublishMode.HOST else 0,
            addresses=_list_host_addresses(port, spec),
        )
        for port in spec.endpoint.ports
    )
    return tuple(dict.fromkeys(needs))  # Published ports with the same name and target share one listener.


def _list_host_addresses(port: PortConfig, spec: SpecVersion) -> tuple[str, ...]:
    if port.publish_mode is not PublishMode.HOST:
        return ()
    addresses = effective_port(port, spec.annotations.labels).ingress.addresses
    return tuple(str(ip_address(each)) if is_ip_address(each) else each for each in addresses)


def format_port_placeholder(name: str) -> str:
    """Return the placeholder for a port whose number isn't known yet. An empty name means the task's first port."""
    return f"\0port:{name}\0"


def find_port_placeholders(container: ContainerSpec) -> frozenset[str]:
    """Return the names of the ports that have placeholders in a spec."""
    names: set[str] = set()

    def collect_name(match: re.Match[str]) -> str:
        names.add(match[1])
        return match[0]

    _transform_spec_strings(container, lambda text: _MARK.sub(collect_name, text))
    return frozenset(names)


def substitute_ports_in_spec(container: ContainerSpec, numbers: Mapping[str, int]) -> ContainerSpec:
    """Replace port placeholders with numbers. ``numbers`` maps names to ports, and the key "" is the first port."""
    return _transform_spec_strings(container, lambda text: _MARK.sub(lambda match: str(numbers[match[1]]), text))


def substitute_ports_in_bytes(data: bytes, numbers: Mapping[str, int]) -> bytes:
    """Replace the port placeholders in the content of a secret or config.

    Placeholders for unknown ports are unchanged.
    """

    def replace_placeholder(match: re.Match[bytes]) -> bytes:
        found = numbers.get(match[1].decode(errors="replace"))
        return match[0] if found is None else str(found).encode()

    return _MARK_BYTES.sub(replace_placeholder, data)


def has_port_placeholders(data: bytes) -> bool:
    """Return whether the content of a secret or config contains a port placeholder."""
    return _MARK_BYTES.search(data) is not None


def _transform_spec_strings(container: ContainerSpec, change: _Change) -> ContainerSpec:
    def transform_values(texts: dict[str, str]) -> dict[str, str]:
        return {key: change(text) for key, text in texts.items()}

    def transform_mount(value: Mount) -> Mount:
        return msgspec.structs.replace(
            value,
            source=change(value.source),
            target=change(value.target),
            labels=transform_values(value.labels),
            volume_driver_options=transform_values(value.volume_driver_options),
        )

    return msgspec.structs.replace(
        container,
        command=tuple(map(change, container.command)),
        args=tuple(map(change, container.args)),
        env=tuple(map(change, container.env)),
        hostname=change(container.hostname),
        mounts=tuple(map(transform_mount, container.mounts)),
    )
