"""The part of a feature that declares its bus methods, with the permissions of each."""

from __future__ import annotations

from enum import Enum
from typing import Any, ClassVar

from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.messages.method import Call
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.value import FrozenStruct


class StackAccess(Enum):
    """Whether a user who is limited to certain stacks may call a method."""

    DENIED = "denied"
    OWN_STACK = "own stack"
    """The gateway requires that the request's ``stack`` field names one of the user's stacks."""
    CHECKED_BY_HANDLER = "checked by handler"
    """The gateway forwards the request, and the feature's handler must check the stack."""


class FeatureMethod(FrozenStruct):
    """A method and its permissions. By default, no user may call it."""

    call: Call[Any, Any]
    role: UserRole | None = None
    """The lowest role that may call the method over the remote API."""
    stack_access: StackAccess = StackAccess.DENIED
    is_serialized: bool = False
    """Whether the leader handles one such request at a time."""
    is_self_authorizing: bool = False
    """Whether the method's handler checks the caller, instead of the leader's rules for each written object."""
    writes_services: bool = False
    """Whether the method needs the locks of a service's update, and likewise waits for the gateways."""


class MethodsPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "methods"

    methods: tuple[FeatureMethod, ...]


def list_feature_methods() -> tuple[FeatureMethod, ...]:
    return tuple(*part.methods for part in load_parts(MethodsPart))
