"""Implements ``--filter KEY=VALUE`` for all lists. Values of the same key are ORed, and different keys are ANDed.

Each object type defines its keys and how to get an object's values for them. ``id`` and ``name`` match by prefix,
except that network and volume names match by substring, as in Docker. A label matches by its key or by ``KEY=VALUE``.
All other keys match the whole value, ignoring case.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from swarmbus.cli.formatting.tables import format_task_name
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_list_output_flags,
    add_no_resolve_flag,
    add_repeatable_flag,
    did_you_mean,
)
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Node, Service, Task
from swarmbus.kit.model.specs import format_mode
from swarmbus.kit.model.states import Membership, Role, TaskState

type Keys[ItemT] = Mapping[str, Callable[[ItemT], Iterable[str]]]
"""Maps each filter key to a function that returns an object's values for it."""

PREFIX_KEYS = frozenset({"id", "name"})
_STATES = tuple(state.name.lower() for state in TaskState)
VALUES: Mapping[str, tuple[str, ...]] = {
    "role": tuple(role.value for role in Role),
    "membership": tuple(membership.value for membership in Membership),
    "archived": ("true", "false"),
    "pinned": ("yes", "no", "old"),
    "state": _STATES,
    "desired-state": _STATES,
}
"""The valid values of each filter key that has a fixed set of them.

Any other value is rejected, because printing an empty list for a mistyped value would be misleading.
"""


def make_list_flags_adder(*keys: str) -> Callable[[CommandParser], None]:
    """Return a function that adds the list flags to a parser, including ``--filter`` with these keys."""

    def add_flags(parser: CommandParser) -> None:
        add_list_output_flags(parser)
        add_filter_flag(parser, keys)

    return add_flags


def add_filter_flag(parser: CommandParser, keys: Iterable[str]) -> None:
    help_text = f"filter the output; KEY is one of {', '.join(keys)} (repeatable)"
    add_repeatable_flag(parser, "-f", "--filter", metavar="KEY=VALUE", help=help_text)
    parser.declare_multivalued("--filter")


def list_name_suffixes(name: str) -> tuple[str, ...]:
    """Return all suffixes of a name, so that a prefix match on them is a substring match on the name."""
    return tuple(name[start:] for start in range(len(name)))


def build_label_filter_values(labels: Mapping[str, str]) -> tuple[str, ...]:
    """Return the filter values for labels: each key, and each ``key=value`` pair."""
    return (*labels, *(f"{key}={value}" for key, value in labels.items()))


def apply_filters[ItemT](items: Iterable[ItemT], filters: Sequence[str], keys: Keys[ItemT]) -> tuple[ItemT, ...]:
    """Return the items that match the filters. Raises UsageError for an invalid filter."""
    wanted: dict[str, list[str]] = {}
    for text in filters:
        key, equals, value = text.partition("=")
        if not equals or not value:
            raise UsageError(f"--filter must have the form KEY=VALUE: {text}", f"keys are {', '.join(keys)}")
        if key not in keys:
            raise UsageError(f"unknown --filter key {key!r}", did_you_mean(key, keys) or f"keys are {', '.join(keys)}")
        possible = VALUES.get(key, (value.lower(),))
        if value.lower() not in possible:
            hint = did_you_mean(value, possible) or f"values are {', '.join(possible)}"
            raise UsageError(f"invalid value {value!r} for --filter {key}", hint)
        wanted.setdefault(key, []).append(value)
    return tuple(item for item in items if all(_matches_filter(key, keys[key](item), wanted[key]) for key in wanted))


def _matches_filter(key: str, candidates: Iterable[str], values: Iterable[str]) -> bool:
    if key in PREFIX_KEYS:
        return any(candidate.startswith(value) for candidate in candidates for value in values)
    if key.endswith("label"):
        return not set(values).isdisjoint(candidates)
    return not {value.lower() for value in values}.isdisjoint(candidate.lower() for candidate in candidates)


SERVICE_KEYS: Keys[Service] = {
    "id": lambda service: (service.id,),
    "name": lambda service: (service.name,),
    "label": lambda service: build_label_filter_values(service.spec.annotations.labels),
    "mode": lambda service: (format_mode(service.spec.mode), format_mode(service.spec.mode).replace(" ", "-")),
}
NODE_KEYS: Keys[Node] = {
    "id": lambda node: (node.id,),
    "name": lambda node: (node.name,),
    "label": lambda node: build_label_filter_values(node.description.engine.labels),
    "node.label": lambda node: build_label_filter_values(node.spec.annotations.labels),
    "membership": lambda node: (node.spec.membership.value,),
    "role": lambda node: (node.role.value,),
    "archived": lambda node: (str(node.status.archived),),
}
TASK_KEYS = ("id", "name", "node", "state", "desired-state")


def build_task_filter_keys(services: Mapping[ServiceId, str], nodes: Mapping[NodeId, str]) -> Keys[Task]:
    """Return the filter keys for tasks. Task names are built from the service and node names."""
    return {
        "id": lambda task: (task.id,),
        "name": lambda task: (format_task_name(task, services.get(task.service_id, task.service_id), nodes),),
        "node": lambda task: (task.node_id or "", nodes.get(task.node_id, "") if task.node_id else ""),
        "state": lambda task: (task.status.state.name,),
        "desired-state": lambda task: (task.desired_state.name,),
    }


def add_task_list_flags(parser: CommandParser) -> None:
    add_list_output_flags(parser)
    add_filter_flag(parser, TASK_KEYS)
    add_no_resolve_flag(parser)
