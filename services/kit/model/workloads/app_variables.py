"""Adds the variables of ``swarmctl env`` to an application's services.

In a service, the variables follow the stack file's entries, because the last entry with a name takes precedence. A
label lists their names, so that removing a variable restores the stack file's value.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import replace_container, replace_labels
from swarmbus.kit.model.specs import ServiceSpec

PROGRAM: Final = "swarmbus.program"
"""The label that identifies the application that a service was built from."""
VARIABLES_LABEL: Final = "swarmbus.env"
"""The label that lists the names of the variables that a service got from its application, separated by spaces."""
GENERATED_LABEL: Final = "swarmbus.env.generated"
"""The label that lists the names of a service's generated secrets, separated by spaces."""
LISTEN_HOST: Final = "LISTEN_HOST"
"""The variable with the address on which a native process accepts its gateway, and no other host if possible."""
RELEASE: Final = "release"
"""The name of the job that runs before the other processes of each version."""


def is_app_process(spec: ServiceSpec) -> bool:
    """Return whether ``swarmctl deploy`` built a service from the application's source, unlike a database."""
    return PROGRAM in spec.annotations.labels


def has_app_process(services: Iterable[Service]) -> bool:
    """Return whether a stack with these services is an application."""
    return any(is_app_process(each.spec) for each in services)


def get_app_variables(spec: ServiceSpec) -> dict[str, str]:
    """Return the variables that a spec has from its application's record, as templates."""
    names = spec.annotations.labels.get(VARIABLES_LABEL, "").split()
    return {name: value for name, _, value in (x.partition("=") for x in spec.task.container.env) if name in names}


def without_app_variables(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with only the variables that its stack file sets."""
    labels = dict(spec.annotations.labels)
    names = set(labels.pop(VARIABLES_LABEL, "").split())
    last = {entry.partition("=")[0]: index for index, entry in enumerate(spec.task.container.env)}
    added = {index for name, index in last.items() if name in names}
    env = tuple(entry for index, entry in enumerate(spec.task.container.env) if index not in added)
    return _with_labels_and_env(spec, labels, env)


def with_app_variables(spec: ServiceSpec, variables: Mapping[str, str]) -> ServiceSpec:
    """Return the spec with these variables instead of its earlier ones. The values aren't expanded as templates."""
    return with_variable_templates(spec, {name: escape_template(value) for name, value in variables.items()})


def with_variable_templates(spec: ServiceSpec, templates: Mapping[str, str]) -> ServiceSpec:
    """Return the spec with the result of ``get_app_variables`` for another."""
    spec = without_app_variables(spec)
    if not templates:
        return spec
    names = sorted(templates)
    added = (f"{name}={templates[name]}" for name in names)
    labels = {**spec.annotations.labels, VARIABLES_LABEL: " ".join(names)}
    return _with_labels_and_env(spec, labels, (*spec.task.container.env, *added))


def escape_template(text: str) -> str:
    """Return the template that expands to this text."""
    return text.replace("{{", '{{"{{"}}')


def _with_labels_and_env(spec: ServiceSpec, labels: dict[str, str], env: tuple[str, ...]) -> ServiceSpec:
    return replace_labels(replace_container(spec, env=env), labels)


Changes = Mapping[str, str | None]
"""The new value of each variable, or None to remove the variable."""


def is_same_origin(one: str, other: str) -> bool:
    """Return whether two origin labels have the same repository and subdirectory, or the same host and directory."""
    return any(a and a == b for a, b in zip(split_origin_label(one), split_origin_label(other), strict=True))


def split_origin_label(label: str) -> tuple[str, str]:
    """Split an origin label into its repository, which may be empty, and its location (HOST:PATH).

    The two are distinguished by ``:/``, which occurs only in a location.
    """
    first, _, rest = label.partition(" ")
    return ("", label) if ":/" in first or not rest else (first, rest)
