"""Merges stack files with the projects that they ``include``.

An included project has its own directory and variables. As in Compose, the including file can override its objects.
Every file is read through the ``FileReader``, so an uploaded file can't include anything.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial, reduce
from typing import TYPE_CHECKING

import yaml
from msgspec.structs import replace

from swarmbus.spec.stack.extends import ExtendsResolver
from swarmbus.spec.stack.interpolation import Variables
from swarmbus.spec.stack.merge import merge_yaml_nodes
from swarmbus.spec.stack.unsupported_keys import TOP
from swarmbus.spec.stack.variables import read_env_file
from swarmbus.spec.stack.yaml_nodes import Project, YamlElement

if TYPE_CHECKING:
    from pathlib import Path

SECTIONS = ("services", "volumes", "networks", "secrets", "configs")
TOP_KEYS = ("version", "name", "include", *SECTIONS)
INCLUDE_KEYS = ("path", "project_directory", "env_file")
INCLUDED_FILES_MAX = 200
"""The maximum number of files that a stack includes. A file counts each time that it is included."""
_REMOTE = re.compile(r"[A-Za-z][\w+.-]*://|git@[^/]+:")
_NO_FILES_HINT = "copy its content into this file, or deploy with swarmctl from your computer"


def merge_files(files: Sequence[YamlElement]) -> YamlElement:
    """Merge the root elements of files. Later files override earlier ones."""
    merge = partial(merge_yaml_nodes, environment=files[0].stack.environment)
    return replace(files[0], node=reduce(merge, (each.node for each in files)))


class IncludeResolver:
    """Resolves ``include`` for one stack. The first entry with an error raises InvalidArgument, because the objects
    that are then missing would cause misleading errors.
    """

    def __init__(self) -> None:
        self._file_count = 0

    def resolve(self, files: Iterable[YamlElement], ancestors: tuple[Path, ...] = ()) -> YamlElement:
        """Merge the root elements of a project's files, each over the objects that it includes."""
        layers = []
        for file in files:
            if file.is_mapping and (include := file.as_mapping().get("include")):
                sections: dict[str, dict[str, YamlElement]] = {}
                for entry in include.items():
                    _add_objects(sections, self._load_project(entry, ancestors))
                file.stack.reading.raise_if_errors()
                layers.append(_to_mapping(file, {key: _to_mapping(file, each) for key, each in sections.items()}))
            layers.append(file)
        return merge_files(layers)

    def _load_project(self, entry: YamlElement, ancestors: tuple[Path, ...]) -> YamlElement:
        reading = entry.stack.reading
        fields = entry.as_mapping(INCLUDE_KEYS) if entry.is_mapping else {"path": entry}
        paths = _resolve_paths(fields.get("path"))
        if not paths and not reading.problems:
            entry.add_error("must specify a path", hint="add path: FILE")
        self._file_count += len(paths)
        if self._file_count > INCLUDED_FILES_MAX:
            entry.add_error(f"exceeds the limit of {INCLUDED_FILES_MAX} included files", hint="combine some of them")
        reading.raise_if_errors()
        project = _read_project(entry, fields, paths[0][1].parent)
        files = [file for item, path in paths if (file := item.load_file(path, project))]
        reading.raise_if_errors()
        chain = (*ancestors, paths[0][1].resolve())
        if chain[-1] in ancestors:
            cycle = " → ".join(each.name for each in chain[chain.index(chain[-1]) :])
            entry.add_error("forms a cycle", cycle, "remove one of these includes")
            reading.raise_if_errors()
        return self.resolve(files, chain)


def _resolve_paths(element: YamlElement | None) -> list[tuple[YamlElement, Path]]:
    """Return the paths in a scalar or a list, each with its element."""
    if element is None or element.is_null:
        return []
    found = []
    for item in element.as_list():
        if _REMOTE.match(name := item.as_text()):  # The URL isn't quoted, because it can contain a token.
            item.add_error("is a remote URL, which is not supported", hint="download the file, and use its path")
        elif path := item.resolve_path(name, _NO_FILES_HINT):
            found.append((item, path))
    return found


def _read_project(entry: YamlElement, fields: Mapping[str, YamlElement], directory: Path) -> Project:
    """Return an entry's project. The including project's variables take precedence over the entry's env files."""
    if given := fields.get("project_directory"):
        directory = given.resolve_path(given.as_text(), _NO_FILES_HINT) or directory
    stack, default = entry.stack, directory / ".env"
    paths = _resolve_paths(fields.get("env_file"))
    if not paths and stack.reader.is_file(default):
        paths = [(entry, default)]
    found: dict[str, str] = {}
    for item, path in paths:
        where = item.source_location
        stack.secret_files.add(path)
        found |= read_env_file(
            stack.reader, path, where, entry.environment, stack.reading, unset=stack.unset, earlier=found
        )
    return Project(environment=Variables(entry.environment, found), base_file=str(default))


def _add_objects(sections: dict[str, dict[str, YamlElement]], top: YamlElement) -> None:
    """Add a project's objects. Merging two unrelated services that are both named ``db`` would mix their data."""
    fields, extensions = top.as_mapping(TOP_KEYS, TOP), ExtendsResolver(top)
    for section in (each for each in SECTIONS if each in fields):
        known = sections.setdefault(section, {})
        for name, written in fields[section].as_mapping().items():
            element = extensions.resolve_service(name, written) if section == "services" else written
            if name not in known or not known[name].as_mapping():
                known[name] = element
            elif element.as_mapping() and not _is_same_object(known[name], element):
                hint = "rename one of them, or merge the two files with path: [FIRST, SECOND]"
                element.add_error(f"conflicts with {known[name].source_location}", hint=hint)


def _is_same_object(one: YamlElement, other: YamlElement) -> bool:
    if _to_value(one) != _to_value(other):
        return False
    if one.as_mapping().keys().isdisjoint(("build", "env_file", "file", "label_file", "volumes")):
        return True
    # The same relative path is another file in another directory.
    return len({path.resolve() for each in (one, other) if (path := each.resolve_path(".", _NO_FILES_HINT))}) == 1


def _to_value(element: YamlElement) -> object:
    if element.is_mapping:
        return {key: _to_value(each) for key, each in element.as_mapping().items()}
    return list(map(_to_value, element.items())) if element.is_list else element.as_text()


def _to_mapping(file: YamlElement, entries: Mapping[str, YamlElement]) -> YamlElement:
    marks = (file.node.start_mark, file.node.end_mark)
    pairs = [(yaml.ScalarNode("tag:yaml.org,2002:str", key, *marks), each.node) for key, each in entries.items()]
    return replace(file, node=yaml.MappingNode("tag:yaml.org,2002:map", pairs, *marks))
