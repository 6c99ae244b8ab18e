"""Determines whether one service of a stack uses another, even if the stack file doesn't declare that."""

from __future__ import annotations

import re
from collections.abc import Iterable

from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL

_ADDRESS = re.compile(r"(?:@|//|(?:host|hostname|server)\W{1,4})([\w.:-]+)", re.IGNORECASE)
_WORDS = (re.compile(r"[\w-]+"), re.compile(r"[\w.-]+"))


def refers_to(spec: ServiceSpec, other: ServiceSpec, files: Iterable[bytes] = ()) -> bool:
    """Return whether a service's variables, command, or dependencies have another service's name or published port.

    In ``files``, which are the service's secrets and configs, only addresses count, because they have many other words.
    """
    container, name = spec.task.container, other.annotations.name
    host = name.removeprefix(f"{other.annotations.labels.get(STACK_LABEL)}_")
    wanted = {name, host, *(str(each.published_port) for each in other.endpoint.ports if each.published_port)}
    wanted.update(*each.aliases for each in other.task.networks)
    addresses = (*_ADDRESS.findall(data.decode("latin-1")) for data in files)
    values = (each.partition("=")[2] for each in container.env)
    texts = (*values, *addresses, *container.command, *container.args, *(each.service for each in spec.depends_on))
    return any(wanted.intersection(each.findall(text)) for text in texts for each in _WORDS)
