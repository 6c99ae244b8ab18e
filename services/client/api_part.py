"""The part of a feature that adds to the Python API. Each value is ``MODULE:NAME``, and is imported on first use."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any, ClassVar

from swarmbus.kit.features import FeaturePart, load_parts


class ApiPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "api"

    client_attributes: Mapping[str, str] = {}
    """The classes of attributes of ``Client``, such as ``alerts``. Each takes the client's connection."""
    public_names: Mapping[str, str] = {}
    """The names that ``from swarmbus import …`` provides."""


def list_public_names() -> list[str]:
    """Return the names that the registered features add to the public API."""
    return [*part.public_names for part in load_parts(ApiPart)]


def load_public_name(name: str) -> object | None:
    """Return the object that a feature adds to the public API under this name, if any."""
    paths = [part.public_names[name] for part in load_parts(ApiPart) if name in part.public_names]
    return import_attribute(paths[0]) if paths else None


def import_attribute(path: str) -> Any:
    module, _, name = path.partition(":")
    return getattr(import_module(module), name)
