"""Stack labels, patterns, and names. The name of an object in a stack is prefixed with the stack's name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.model.syntax.wildcards import matches_wildcards

STACK_LABEL: Final = "com.docker.stack.namespace"
"""The label that identifies the stack of a service, network, secret, or config.

This is Docker's label, so Docker's tools recognize it.
"""

DEPLOYED_LABEL = "swarmbus.deployed"
"""The label with a hash of the spec that a service was last deployed with."""
SHARED_LABEL: Final = "swarmbus.shared"
"""The label that shares a network, secret, config, or volume with stacks that don't own it.

Its value is a comma-separated list of the stacks whose services can use the object. It affects only users who are
limited to stacks.
"""
MIGRATED_LABEL_PREFIX: Final = "swarmbus.migrated."
"""Precedes a stack's name in the label of each node on whose host that stack was migrated from Docker Swarm."""
_PATTERN = re.compile(r"[A-Za-z0-9*?][A-Za-z0-9_.*?-]{0,62}")


def is_stack_pattern(text: str) -> bool:
    """Return whether text is a valid stack name, or a pattern with ``*`` and ``?``."""
    return _PATTERN.fullmatch(text) is not None


def matches_any_stack(stack: str, patterns: Iterable[str]) -> bool:
    return bool(stack) and any(matches_wildcards(pattern, stack) for pattern in patterns)


def may_access_stack(stack: str, permitted: Sequence[str]) -> bool:
    """Return whether a user's limit to certain stacks includes a stack. A user without a limit has no patterns."""
    return not permitted or matches_any_stack(stack, permitted)


def check_stack_access(stack: str, permitted: Sequence[str]) -> None:
    if not may_access_stack(stack, permitted):
        raise PermissionDenied(f"you have access only to {', '.join(permitted)}, not to stack {stack}")


def get_allowed_stack_patterns(labels: Mapping[str, str]) -> tuple[str, ...]:
    """Return the stacks and patterns whose services can use an object with these labels."""
    return tuple(part.strip() for part in labels.get(SHARED_LABEL, "").split(",") if part.strip())


def name_in_stack(name: str, labels: Mapping[str, str]) -> str:
    """Remove the prefix of the stack in a service's labels from a name. Other names are unchanged."""
    stack = labels.get(STACK_LABEL, "")
    return name.removeprefix(f"{stack}_") if stack else name
