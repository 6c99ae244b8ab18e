"""Adapts the services of a lost cluster to the nodes of a new one."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy
from swarmbus.kit.model.value import Value


class Note(Value, frozen=True, kw_only=True):
    """A difference between the recovered cluster and the lost one."""

    text: str
    remedy: Remedy = NO_REMEDY
    is_failure: bool = False
    """Whether something that ran in the lost cluster can't run until the user acts."""


def adapt_service(service: Service, nodes: Sequence[Node]) -> tuple[Service, list[Note]]:
    """Return a service that can run on the nodes, and a note for each change."""
    raise NotImplementedError
