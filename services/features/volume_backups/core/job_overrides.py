"""Defines the settings of a cluster job that a recovery passes to the new cluster."""

from __future__ import annotations

from swarmbus.kit.model.specs import ReplicatedJob, VolumeCopy
from swarmbus.kit.model.value import Value


class JobOverrides(Value, frozen=True, kw_only=True):
    """None selects the default. There is no location or secret, so the new job can't write to the lost cluster's."""

    hooks: VolumeCopy | None = None
    schedule: ReplicatedJob | None = None
    keep: tuple[str, ...] | None = None
