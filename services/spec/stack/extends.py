"""Resolves the ``extends`` key of a service in a stack file. ``merge`` has the rules that combine the two services."""

from __future__ import annotations

from typing import TYPE_CHECKING

import yaml

from swarmbus.spec.stack.merge import merge_yaml_nodes
from swarmbus.spec.stack.yaml_nodes import Project, YamlElement, get_project

if TYPE_CHECKING:
    from pathlib import Path


class ExtendsResolver:
    """Resolves ``extends``, which bases a service on another service in the same or a different file."""

    def __init__(self, top: YamlElement) -> None:
        self._top = top

    def resolve_service(self, name: str, service: YamlElement, seen: tuple[str, ...] = ()) -> YamlElement:
        """Return a service merged over its base service. Errors are collected instead of raised."""
        extends = service.as_mapping().get("extends") if service.is_mapping else None
        if extends is None:
            return service
        identity = f"{service.node.start_mark.name}: {name}"
        if identity in seen:
            extends.add_error("forms a cycle", " → ".join((*seen, identity)))
            return _without_extends(service)
        found = self._find_base_service(extends)
        if found is None:
            return _without_extends(service)
        base_name, base = found
        base = self.resolve_service(base_name, base, (*seen, identity))
        override = _without_extends(service)
        return YamlElement(
            stack=service.stack,
            node=merge_yaml_nodes(base.node, override.node, service.stack.environment),
            path=service.path,
        )

    def _find_base_service(self, extends: YamlElement) -> tuple[str, YamlElement] | None:
        fields = extends.as_mapping(("service", "file")) if extends.is_mapping else {"service": extends}
        if "service" not in fields:
            extends.add_error("must specify a service", hint="add service: NAME")
            return None
        name = fields["service"].as_text()
        top = self._load_referenced_file(fields["file"]) if "file" in fields else self._of_same_file(extends)
        if top is None:
            return None
        services = top.as_mapping().get("services")
        base = None if services is None else services.as_mapping().get(name)
        if base is None:
            fields["service"].add_error("no such service to extend", name)
            return None
        return name, base

    def _of_same_file(self, extends: YamlElement) -> YamlElement | None:
        """Return the file that contains the ``extends`` key. Merged files count as one file."""
        if get_project(extends.node) is get_project(self._top.node):
            return self._top
        return self._load_yaml_file(extends, extends.stack.reader.resolve_path("", extends.node.start_mark.name))

    def _load_referenced_file(self, element: YamlElement) -> YamlElement | None:
        path = element.resolve_path(element.as_text(), "copy the base service into this file, and remove file:")
        return None if path is None else self._load_yaml_file(element, path)

    def _load_yaml_file(self, element: YamlElement, path: Path) -> YamlElement | None:
        return element.load_file(path, Project(environment=element.environment, base_file=str(path)))


def _get_mapping_entries(node: yaml.Node) -> list[tuple[yaml.Node, yaml.Node]]:
    return node.value if isinstance(node, yaml.MappingNode) else []


def _without_extends(element: YamlElement) -> YamlElement:
    remaining = [(key, value) for key, value in _get_mapping_entries(element.node) if key.value != "extends"]
    node = yaml.MappingNode(element.node.tag, remaining, element.node.start_mark, element.node.end_mark)
    return YamlElement(stack=element.stack, node=node, path=element.path)
