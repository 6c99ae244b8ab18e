"""Defines what a platform manifest declares, whatever its format."""

from __future__ import annotations

from typing import NamedTuple

from swarmbus.spec.apps.needs.model import DatabaseNeed, VariableNeed


class DeclaredVariable(NamedTuple):
    name: str
    value: str = ""
    """The default, or an empty string if there is none."""
    is_generated: bool = False
    """Whether the value is a random secret."""
    is_required: bool = True


class AppManifest(NamedTuple):
    variables: tuple[DeclaredVariable, ...] = ()
    warnings: tuple[str, ...] = ()
    is_unreadable: bool = False
    """Whether an error hides all of the file's variables."""
    databases: tuple[DatabaseNeed, ...] = ()
    """The databases that the first deployment creates and attaches."""
    needs: tuple[VariableNeed, ...] = ()
    """The required variables that have no value, and those that contain the host name."""
    persistent_paths: tuple[str, ...] = ()
    """The paths whose files must outlive a task: relative to the application's directory, or absolute."""
    file: str = ""
    """The manifest's file name, or an empty string if the directory has none."""
