"""Computes the shortest hostname that a template can produce, to reject templates that always exceed the length limit."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

HOSTNAME_MAX: Final = 64
"""The kernel's limit on hostname length."""
_ID: Final = "i" * 25
_FIELD: Final = compile_lazily(r"\{\{-?\s*(\.[\w.]+)\s*-?\}\}")


def build_sample_fields(service_name: str) -> dict[str, str]:
    """Return the shortest values of the template fields whose length is known before a task exists."""
    return {
        ".Service.Name": service_name,
        ".Service.ID": _ID,
        ".Task.ID": _ID,
        ".Task.Slot": "1",
        ".Task.Name": f"{service_name}.1.{_ID}",
        ".Node.ID": _ID,
    }


def min_hostname_length(template: str, service_name: str) -> int:
    """Return the minimum hostname length. Fields that are unknown until the task has a node count as empty."""
    known = build_sample_fields(service_name)
    filled = _FIELD.sub(lambda field: known.get(field[1], ""), template)
    return 0 if "{{" in filled else len(filled)


def format_hosts_entry(entry: str) -> str:
    """Format a container's hosts entry as ``address name``. The model also allows ``name:address``."""
    if " " in entry:
        return entry
    name, _, address = entry.partition(":")
    return f"{address} {name}"
