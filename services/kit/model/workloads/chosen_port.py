"""Publishes a site on a port that was chosen before its first deployment, because its URL is in a variable."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.networking.route_costs import DYNAMIC_PORTS
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.workloads.app_variables import is_app_process

PUBLISHED_PORT: Final = "SWARMBUS_PUBLISHED_PORT"
"""The variable with the number for the site's first port. An operator can set it, so only a dynamic port is valid."""


def find_site(specs: Sequence[ServiceSpec]) -> ServiceSpec | None:
    """Return the process that visitors use: ``web``, or else the first one with a port."""
    sites = (each for each in specs if is_app_process(each) and each.endpoint.ports)
    return min(sites, key=lambda each: not each.annotations.name.endswith("_web"), default=None)


def with_chosen_port(specs: Sequence[ServiceSpec], variables: Mapping[str, str]) -> tuple[ServiceSpec, ...]:
    """Return the specs with the port of ``PUBLISHED_PORT``, unless the stack file has a number."""
    site, text = find_site(specs), variables.get(PUBLISHED_PORT, "")
    if site is None or not (text.isascii() and text.isdecimal() and len(text) == 5 and int(text) in DYNAMIC_PORTS):
        return tuple(specs)
    first, *others = site.endpoint.ports
    if first.published_port or first.publish_mode is not PublishMode.INGRESS:
        return tuple(specs)
    endpoint = replace(site.endpoint, ports=(replace(first, published_port=int(text)), *others))
    return tuple(replace(each, endpoint=endpoint) if each is site else each for each in specs)
