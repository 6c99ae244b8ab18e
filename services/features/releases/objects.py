"""Identifies the resources that store releases and their builds."""

from __future__ import annotations

from swarmbus.kit.model.objects_part import ObjectsPart

PART = ObjectsPart(private_resource_kinds=("swarmbus-release", "swarmbus-build-record"))
