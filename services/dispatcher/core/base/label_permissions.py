"""Describes an operator's permissions for a reserved label. ``permissions/reserved_labels.py`` enforces them."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum

from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.value import FrozenStruct


class LabeledObjectType(StrEnum):
    """The type of object that has a label."""

    SERVICE = "service"
    CONTAINER = "container"
    MOUNT = "mount"
    SECRET = "secret"
    CONFIG = "config"
    NETWORK = "network"


class LabelPermissions(FrozenStruct):
    """An operator's permissions for a label. By default, there are none."""

    set_on: tuple[LabeledObjectType, ...] = ()
    """The types of object on which an operator may set the label."""
    is_valid: Callable[[LabeledObjectType, Annotations], bool] = lambda target, annotations: True
    """Returns whether the object has the label in the form that a deployment writes."""
    removable: bool = False
