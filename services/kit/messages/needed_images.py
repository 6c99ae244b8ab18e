"""The parts of heartbeats that list the images that the cluster needs, and track their copies."""

from __future__ import annotations

from swarmbus.kit.model.value import Value


class NeededImageList(Value):
    """The images of everything that can still start a task, named as nodes pull them."""

    current: tuple[str, ...] = ()
    rollback: tuple[str, ...] = ()
    """The images that only a rollback needs, the most important first."""
    is_complete: bool = True
    """False if other images may be needed too. A node then deletes no image."""
    optional_count: int = 0
    """How many images at the end of ``rollback`` are older than a previous version. They make way for a new version."""
    has_cluster_store: bool = True
    has_stack_store: bool = True
    """Whether each store's service exists. If not, the store's files may be those of a cluster that awaits a restore."""
    stacks: tuple[str, ...] | None = None
    """The stacks that have services, whose build caches nodes retain. None if unknown."""


class ImageReport(Value):
    """A node's copies, each named by ``get_store_key``."""

    list_id: str = ""
    """Identifies the list that the node already has."""
    is_deleting: bool = False
    """Whether the node is about to delete blobs, so that the list must not come from a deposed leader."""
    held: tuple[str, ...] = ()
    """The images of which the node has every blob."""
    declined: tuple[str, ...] = ()
    """The images that the node has recently failed to copy, or has no space for."""


class ImageInstructions(Value):
    """The images that a node must retain, and those that it should copy."""

    list_id: str
    """Changes whenever the list does."""
    needed: NeededImageList | None = None
    """Sent only in reply to a report with another ``list_id``."""
    fetch: tuple[str, ...] = ()
    """The next images that the node must copy from other nodes."""
    pause_s: float = 0.0
    """The minimum time between reports, which limits the load on the leader of a large cluster."""
