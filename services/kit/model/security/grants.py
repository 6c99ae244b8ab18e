"""The settings that an admin gave a service, which an operator may restore."""

from __future__ import annotations

from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.value import Value


class Grant(Value):
    """A stored spec with settings that an operator can keep, but not add."""

    spec: ServiceSpec
    excused: tuple[bytes, ...]
    """The digests of the denials that adding those settings would have caused."""
