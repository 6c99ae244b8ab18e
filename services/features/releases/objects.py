"""Identifies the resources that store releases and their builds."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.objects_part import ObjectsPart

RELEASE_KIND: Final = "swarmbus-release"
BUILD_KIND: Final = "swarmbus-build-record"

PART = ObjectsPart(private_resource_kinds=(RELEASE_KIND, BUILD_KIND))
