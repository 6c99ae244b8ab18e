"""Finds the settings that work differently than in Docker Swarm, for the plans of deployments and imports.

docs/reference/docker-compatibility.md lists the differences. The stack file parser reports those that concern syntax.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Final

from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.spec.stack.file import StackFile

_ENGINE_SOCKETS: Final = frozenset({"/var/run/docker.sock", "/run/docker.sock"})
_SOCKET_DIRECTORY: Final = "/run/swarmbus"
_TRAEFIK_MATCHER: Final = re.compile(r"\b(Host|PathPrefix)\(`([^`]+)`")
_INGRESS_KEYS: Final = {"Host": "host", "PathPrefix": "path"}


def find_differences(specs: Collection[ServiceSpec], others: Collection[ServiceSpec]) -> Iterator[str]:
    """Yield a warning for each difference that affects ``specs``. ``others`` are the other services of the stack."""
    mounts = (*spec.task.container.mounts for spec in (*specs, *others))
    has_api_client = any(mount.source.startswith(_SOCKET_DIRECTORY) for mount in mounts)
    for spec in specs:
        name, labels = spec.annotations.name, spec.annotations.labels
        for mount in (each for each in spec.task.container.mounts if each.source in _ENGINE_SOCKETS):
            yield (
                f"{name} mounts {mount.source}, where it finds the host's containers, but not this cluster's services; "
                f"for those, start the managers with `--listen-http unix://{_SOCKET_DIRECTORY}/docker.sock`, and mount "
                "that socket"
            )
        routing = [text for key, text in sorted(labels.items()) if key.startswith("traefik.")]
        if routing and labels.get("traefik.enable") != "false" and not has_api_client:
            options = {_INGRESS_KEYS[kind]: value for kind, value in _TRAEFIK_MATCHER.findall(" ".join(routing))}
            ingress = ", ".join(f"{key}: {value}" for key, value in (options or {"host": "NAME"}).items())
            yield (
                f"{name} has Traefik labels, which take effect only if Traefik mounts {_SOCKET_DIRECTORY}/docker.sock; "
                f"to route without Traefik, publish a port with `x-ingress: {{{ingress}}}`"
            )


def find_file_differences(file: StackFile) -> Iterator[str]:
    """Yield a note for each difference that needs no action unless the file was written for ``docker stack deploy``."""
    found = list(file.differences)
    if names := [each.annotations.name for each in file.services if each.depends_on]:
        found.append(f"depends_on delays the start of {', '.join(names)}; remove the key to start without waiting")
    if names := [each.name for each in file.networks if each.spec is not None and each.spec.attachable]:
        found.append(f"`docker run --network` can join {', '.join(names)} only through the swarmbus socket")
    return (f"unlike in Docker Swarm, {each}" for each in found)
