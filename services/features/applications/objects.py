"""Identifies the stored objects of applications."""

from __future__ import annotations

from swarmbus.kit.model.objects_part import ObjectsPart

PART = ObjectsPart()
