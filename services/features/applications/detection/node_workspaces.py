"""Finds the members of an npm, Yarn, pnpm, or Bun workspace, and the workspace that a directory belongs to."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import yaml

from swarmbus.features.applications.detection.go import GO_MOD
from swarmbus.features.applications.detection.node import LOCK_FILES, PACKAGE_JSON, NodePackage, read_node_package
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES
from swarmbus.features.applications.detection.source_tree import read_optional_text
from swarmbus.kit.errors import InvalidArgument

PNPM_WORKSPACE: Final = "pnpm-workspace.yaml"


def read_workspace_members(root: Path) -> dict[str, NodePackage]:
    """Return the members of the workspace in a directory, by relative path. Raises InvalidArgument."""
    patterns = package.workspaces if (package := read_node_package(root)) else ()
    with suppress(yaml.YAMLError, TypeError, KeyError):  # pnpm reports an invalid file.
        patterns = tuple(map(str, yaml.safe_load(read_optional_text(root / PNPM_WORKSPACE))["packages"]))
    paths: set[str] = set()
    for pattern in patterns:
        with suppress(ValueError):
            files = root.glob(posixpath.normpath(f"{pattern.removeprefix('!')}/{PACKAGE_JSON}").lstrip("/"))
            parents = (each.parent.relative_to(root) for each in files)
            found = {str(each) for each in parents if each.name and {"node_modules", ".."}.isdisjoint(each.parts)}
            paths = paths - found if pattern.startswith("!") else paths | found
    return {path: member for path in sorted(paths) if (member := read_node_package(root / path))}


def find_enclosing_workspace(directory: Path) -> tuple[Path, str] | None:
    """Return the root of the workspace that installs a directory's packages, and the directory's path in it."""
    directory = directory.resolve()
    own_files = (".git", *LOCK_FILES, *DEPENDENCY_FILES, GO_MOD)
    if not (directory / PACKAGE_JSON).is_file() or any((directory / name).exists() for name in own_files):
        return None
    for root in directory.parents:
        with suppress(InvalidArgument):
            if (member := str(directory.relative_to(root))) in read_workspace_members(root):
                return root, member
        if (root / ".git").exists():
            break
    return None


def sort_with_dependencies(members: Mapping[str, NodePackage], selected: Iterable[str]) -> list[str]:
    """Return the paths of the selected members, each after the members that it depends on."""
    ordered: list[str] = []
    visited: set[str] = set()

    def visit(path: str) -> None:
        if path not in visited:
            visited.add(path)
            for other in (other for other, each in members.items() if members[path].depends_on(each.name)):
                visit(other)
            ordered.append(path)

    for path in selected:
        visit(path)
    return ordered
