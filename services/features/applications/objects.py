"""Identifies the stored objects of applications."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.objects_part import ObjectsPart

BUILD_LABEL: Final = "swarmbus.build"
"""The label of the services of cluster builds, and of their network."""

PART = ObjectsPart(
    temporary_labels=(BUILD_LABEL,),
)
