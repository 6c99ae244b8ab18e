"""Names and labels that identify the cluster's objects in a container engine, and CPU architecture names."""

from __future__ import annotations

import zlib
from typing import Final

NETWORK_PREFIX: Final = "swarmbus-"
NETWORK_LABEL: Final = "swarmbus.network.id"
NAME_LABEL: Final = "swarmbus.network.name"
NODE_LABEL: Final = "swarmbus.node.id"
"""The label that records which node owns a container. It is needed because several nodes can share one engine."""
STANDALONE_LABEL: Final = "swarmbus.guest.id"
"""The label of a standalone container on cluster networks. Its value is the task that reserves its addresses."""
ATTACHMENTS_LABEL: Final = "swarmbus.guest.places"
"""The label that describes a standalone container's network attachments."""
BUILD_LABEL: Final = "swarmbus.build"
"""The label of an image that a deployment built. Its value is the image's name."""
GLIBC_LABEL: Final = "swarmbus.glibc"
"""The engine label with the version of a node's glibc, which determines the compiled packages that it can run.

The value is ``none`` with another C library.
"""

_ENGINE_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}
_ARCHITECTURES: Final = {"amd64": "x86_64", "x64": "x86_64", "arm64": "aarch64", "i386": "i686"}


def normalize_architecture(architecture: str) -> str:
    """Return the name that nodes use for a CPU architecture."""
    return _ARCHITECTURES.get(architecture.lower(), architecture.lower())


def to_engine_architecture(name: str) -> str:
    """Return the name that engines and images use for a CPU architecture."""
    return _ENGINE_ARCHITECTURES.get(name.lower(), name.lower())


def to_engine_network_name(network_id: str) -> str:
    return f"{NETWORK_PREFIX}{network_id}"


def is_cluster_network(network: str) -> bool:
    return network.startswith(NETWORK_PREFIX)


def format_build_tags(engine_id: str, name: str) -> tuple[str, str]:
    """Return the tags of the first and the last image that a deployment's latest build added to an engine.

    Unlike a label, they aren't part of the image, and they are invalid on any other engine.
    """
    prefix = f"swarmbus-build:{zlib.crc32(engine_id.encode()):08x}-{zlib.crc32(name.encode()):08x}"
    return f"{prefix}-first", f"{prefix}-last"
