"""Validates the stack label of a written object. Stack names appear in lists and in suggested commands."""

from __future__ import annotations

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.objects import Config, Network, Object, Secret, Service, Volume, get_stack_name
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.syntax.image_names import is_stack_name
from swarmbus.kit.state.view import StoreView


def check_stack_label(view: StoreView, written: Object) -> None:
    """Raise InvalidArgument if a write gives an object an invalid stack name."""
    if not isinstance(written, Service | Secret | Config | Network | Volume):
        return
    stack = get_stack_name(written)
    if not stack or is_stack_name(stack):
        return
    tables = (view.services, view.secrets, view.configs, view.networks, view.volumes)
    stored = (each.spec for table in tables for each in table.values() if each.id == written.id)
    if all(spec.annotations.labels.get(STACK_LABEL) != stack for spec in stored):
        hint = "use up to 63 letters, digits, -, _, and ., and start with a letter or digit"
        raise InvalidArgument.at(f"annotations.labels.{STACK_LABEL}", "is not a valid stack name", stack, hint)
