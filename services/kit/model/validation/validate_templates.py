"""Detects template errors in a spec before any task is created."""

from __future__ import annotations

import re
from collections.abc import Iterable

from swarmbus.kit.model import specs
from swarmbus.kit.model.problems import Problems, format_variable_name

FIELDS = (
    ".Service.ID",
    ".Service.Name",
    ".Service.Labels",
    ".Node.ID",
    ".Node.Hostname",
    ".Node.Platform.Architecture",
    ".Node.Platform.OS",
    ".Task.ID",
    ".Task.Name",
    ".Task.Slot",
    ".Task.Port",
    ".Task.Volume",
)
"""The fields that a template can use."""
HINT = f"""templates can use {", ".join(FIELDS)}; write {{{{"{{{{"}}}} for two braces"""
_FIELD = re.compile(r"\{\{-?\s*(\.[\w.]*)")


def check_container_templates(problems: Problems, path: str, container: specs.ContainerSpec) -> None:
    for name, text in _list_templated_fields(path, container):
        error = find_template_error(text)
        if error:
            problems.add(name, error, text, HINT)
    for index, entry in enumerate(container.env):
        if error := find_template_error(entry, is_private=True):
            problems.add(f"{path}.env[{index}]", error, format_variable_name(entry), HINT)


def _list_templated_fields(path: str, container: specs.ContainerSpec) -> Iterable[tuple[str, str]]:
    """Yield the path and text of each field to validate as a template, other than the variables.

    The command and arguments are skipped, because any braces in them may be meant for the application.
    """
    yield f"{path}.hostname", container.hostname
    for index, mount in enumerate(container.mounts):
        yield f"{path}.mounts[{index}].source", mount.source
        yield f"{path}.mounts[{index}].target", mount.target


def find_template_error(text: str, *, is_private: bool = False) -> str:
    """Return the error in a text that can contain templates, or an empty string. A lone ``}}`` is literal text."""
    if "{{" not in text:
        return ""
    if "}}" not in text[text.rindex("{{") :]:
        return "has an unclosed template: every {{ needs a matching }}"
    for name in _FIELD.findall(text):
        if name not in FIELDS and not name.startswith(".Service.Labels."):
            if is_private and not name.startswith((".Service.", ".Node.", ".Task.")):
                return "uses an unknown template field"
            return f"uses the unknown template field {name}"
    return ""
