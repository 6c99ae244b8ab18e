"""Handles environment variables whose templates use secrets or configs.

An example is ``DATABASE_URL={{secret "database-url"}}``. The process driver keeps the values in memory, so it always
expands these variables. A container engine shows them in ``inspect`` and stores them on the node's disk, so a container
gets them only if its spec opts in with ``SECRET_VARIABLES_LABEL``.

Invariant: only the task's node has the values. The store, and therefore every API, has only the templates.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec, TaskSpec
from swarmbus.kit.model.syntax import template_parser
from swarmbus.kit.model.validation.template_limits import spec_template_limits

DRIVER: Final = "process"
SECRET_VARIABLES_LABEL: Final = "swarmbus.secret-variables"
"""The container label that allows secrets and configs in a container's variables, if its value is ``true``."""
_DIRECTORIES: Final = {"secret": "/run/secrets/", "config": "/"}
"""The directories in which containers find secrets and configs."""
_LISTED_MAX: Final = 500
"""The maximum length of the list of names in an error's hint, in characters."""


def allow_secret_variables(spec: ServiceSpec) -> ServiceSpec:
    """Return a spec whose variables can use its secrets and configs. A native process's spec is unchanged."""
    if are_secret_variables_allowed(spec.task):
        return spec
    container = spec.task.container
    labels = {**container.labels, SECRET_VARIABLES_LABEL: "true"}
    return replace_container(spec, labels=labels)


def are_secret_variables_allowed(task: TaskSpec) -> bool:
    return task.driver == DRIVER or task.container.labels.get(SECRET_VARIABLES_LABEL) == "true"


def select_secret_variables_label(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the container labels that a copy of a service needs for its variables."""
    return {name: value for name, value in labels.items() if name == SECRET_VARIABLES_LABEL}


def find_secret_env_templates(task: TaskSpec) -> Mapping[str, str]:
    """Return the templates, by variable name, that the task's driver expands with secrets and configs."""
    if not are_secret_variables_allowed(task):
        return {}
    variables = [entry.partition("=")[::2] for entry in task.container.env]
    budget = spec_template_limits()
    templated = {name for name, text in variables if any(find_referenced_secrets(text, budget))}
    # If a variable is set twice, the last value is used.
    return {name: text for name, text in variables if name in templated}


def find_referenced_secrets(text: str, budget: template_parser.Budget | None) -> Iterator[tuple[str, str]]:
    """Yield the type and file name of each secret and config that a template uses.

    The name is empty if it depends on the task.
    """
    if "{{" not in text or not any(noun in text for noun in _DIRECTORIES):
        return
    try:
        nodes = template_parser.parse_template(text, budget or spec_template_limits())
    except template_parser.BadTemplate:
        return  # Ignore the error here, because it is reported when the template is expanded.
    for call in template_parser.find_template_calls(nodes):
        if call.name in _DIRECTORIES:
            match call.arguments:
                case (template_parser.Literal(value=str() as name),):
                    yield call.name, name
                case _:
                    yield call.name, ""


def secret_variable_problems(problems: Problems, path: str, task: TaskSpec) -> None:
    """Report variables that use a secret or config that the service lacks, or that its driver can't keep private."""
    container = task.container
    files = {
        "secret": dict.fromkeys(secret.target.name for secret in container.secrets),
        "config": dict.fromkeys(config.target.name for config in container.configs if config.target is not None),
    }
    budget = spec_template_limits()
    listed = {noun: ", ".join(names)[:_LISTED_MAX] for noun, names in files.items()}
    for index, entry in enumerate(container.env):
        variable = entry.partition("=")[0][:_LISTED_MAX]
        for noun, name in dict.fromkeys(find_referenced_secrets(entry, budget)):
            where = f"{path}.container.env[{index}]"
            if not are_secret_variables_allowed(task):
                file = name if name.startswith("/") else f"{_DIRECTORIES[noun]}{name}"
                reason = (
                    f"uses the {noun} {name!r}, but the {task.driver} driver cannot keep a variable private to the task"
                )
                hint = (
                    f"read {file} in the application instead (many images accept the path in {variable}_FILE); or, if "
                    "`docker inspect` on the node may show the value, set x-secret-variables: true in a stack file, "
                    f"or the container label {SECRET_VARIABLES_LABEL}=true"
                )
                problems.add(where, reason, variable, hint)
            elif name and name not in files[noun]:
                known = f"it has {listed[noun]}" if files[noun] else f"it has no {noun}"
                hint = f"{known}; add it with --{noun} {name}, or to {noun}s: in a stack file"
                problems.add(where, f"uses the {noun} {name!r}, which the service does not have", variable, hint)
