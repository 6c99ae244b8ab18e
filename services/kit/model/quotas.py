"""Resource quotas, which limit the total resources and objects of the stacks that match a name or a pattern."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.model.value import Value

RESOURCES: Final = {
    "nano_cpus": "cpu",
    "memory_bytes": "memory",
    "tasks": "tasks",
    "services": "services",
    "secrets": "secrets",
    "configs": "configs",
    "networks": "networks",
    "objects": "objects",
}
"""Maps each field of ``QuotaLimits`` and ``QuotaUsage`` to its name in flags and messages."""


class QuotaLimits(Value):
    """The limits of a quota. None means unlimited, and 0 allows nothing."""

    nano_cpus: int | None = None
    """Total CPU reservations, in billionths of a CPU."""
    memory_bytes: int | None = None
    """Total memory reservations."""
    tasks: int | None = None
    services: int | None = None
    secrets: int | None = None
    configs: int | None = None
    networks: int | None = None
    objects: int | None = None
    """The limit on the combined number of services, secrets, configs, networks, and cluster volumes."""


class QuotaUsage(Value):
    """The usage that counts against a quota, in the units of ``QuotaLimits``."""

    nano_cpus: int = 0
    memory_bytes: int = 0
    tasks: int = 0
    services: int = 0
    secrets: int = 0
    configs: int = 0
    networks: int = 0
    objects: int = 0


class Quota(Value):
    """A quota as the cluster stores it."""

    stack: str
    """A stack name, or a pattern such as ``site-pr-*``. All stacks that match share the limits."""
    limits: QuotaLimits


class QuotaStatus(Value):
    """A quota and its current usage."""

    stack: str
    limits: QuotaLimits
    usage: QuotaUsage
    stopping_tasks: int = 0
    """The number of tasks that are stopping, whether or not they count in ``usage``."""


def format_amount(resource: str, amount: int) -> str:
    """Format an amount of a resource, given as a key of ``RESOURCES``: ``0.5``, ``64MiB``, ``3``."""
    if resource == "nano_cpus":
        return f"{amount / 1e9:.9f}".rstrip("0").rstrip(".")
    return format_size(amount) if resource == "memory_bytes" else str(amount)
