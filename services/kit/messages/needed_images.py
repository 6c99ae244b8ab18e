"""The parts of heartbeats that list the images that the cluster needs, and track their copies."""

from __future__ import annotations

from swarmbus.kit.model.value import Value


class NeededImageList(Value, frozen=True, kw_only=True):
    """The images of everything that can still start a task, named as in their specs."""

    current: tuple[str, ...] = ()
    rollback: tuple[str, ...] = ()
    """The images that only a rollback needs, the most important first."""
    is_complete: bool = True
    """False if other images may be needed too. A node then deletes no image."""
