"""Records the variables that an image was built with, and compares them with an application's. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.releases.build_records import BuildVariables
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.app_variables import without_app_variables
from swarmbus.releases.core.build_arguments import hash_variable

FRONT_END_PREFIXES: Final = (
    "EXPO_PUBLIC_", "GATSBY_", "NEXT_PUBLIC_", "NG_APP_", "NUXT_ENV_", "NUXT_PUBLIC_", "PUBLIC_", "REACT_APP_", "VITE_",
    "VUE_APP_",
)  # fmt: skip  # several items per line
"""Front-end tools compile in these variables, even if a value only selects a branch and so isn't in the output."""
Values = Mapping[str, Sequence[str]]
"""The values of each variable among the processes of an image. A build receives the first."""


def collect_values(specs: Iterable[ServiceSpec], variables: Mapping[str, str]) -> Values:
    """Return the values from the stack file, or else from ``swarmctl env``. A build can't expand a template."""
    found = group_values(
        (name, "{{}}" if "{{" in value else value)
        for spec in specs
        for name, value in parse_assignments(without_app_variables(spec).task.container.env).items()
    )
    return found | {name: [value] for name, value in variables.items()}


def record_variables(values: Values, written: Iterable[str], *, has_front_end: bool) -> BuildVariables:
    """Return the record of a build whose output has the variables in ``written``."""
    prefixes = FRONT_END_PREFIXES if has_front_end else ()
    names = {*written, *(name for name in values if name.startswith(prefixes))}
    return BuildVariables(digests={name: _hash_values(name, values)[0] for name in sorted(names)}, prefixes=prefixes)


def list_changed_inputs(built: BuildVariables, values: Values) -> list[str]:
    """Return the variables for which the image would have to be built again."""
    names = {*built.digests, *(name for name in values if name.startswith(built.prefixes))}
    return sorted(name for name in names if built.digests.get(name, "") not in _hash_values(name, values))


def list_changed_arguments(built: BuildVariables, other: BuildVariables) -> list[str]:
    """Return the build arguments that determine an image, and that another application's build had otherwise."""
    changed = {name for name, _ in built.arguments.items() ^ other.arguments.items()}
    return sorted(name for name in changed if name in built.digests or name.startswith(FRONT_END_PREFIXES))


def _hash_values(name: str, values: Values) -> list[str]:
    return [hash_variable(name, value) for value in values.get(name, ())] or [""]
