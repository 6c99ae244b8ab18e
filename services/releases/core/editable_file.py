"""Prepares a recorded stack file for editing: sets its images, and finds the variables whose values aren't recorded.

Invariant: only the text of an image changes. Comments, anchors, and the layout stay as they were written.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry, without_digest
from swarmbus.spec.stack.interpolation import list_optional_variables
from swarmbus.spec.stack.yaml_nodes import WrittenNode, parse_written_nodes

_PASSES: Final = 3
"""An edit to an anchored value also changes the services that refer to it, which the next pass corrects."""
_TEXT_LENGTH_MAX: Final = 400
_PROPERTIES: Final = re.compile(r"(?:[&!]\S*\s+(?:#.*\n\s*)*)*")
_PLAIN_IMAGE: Final = re.compile(r"[A-Za-z0-9][\w./:@-]*\w")


class _Edit(NamedTuple):
    start: int
    end: int
    text: str


class _Service(NamedTuple):
    node: WrittenNode
    image: WrittenNode | None
    """The scalar that sets the image, which other services can share."""
    spec: ServiceSpec

    @property
    def wanted(self) -> str:
        """The image to write. A deployment that doesn't resolve unchanged tags retains the digest."""
        image = self.spec.task.container.image
        needs_digest = self.spec.task.driver != "docker" or is_in_builtin_registry(image)
        return image if needs_digest or (self.image and "@" in self.image.text) else without_digest(image)

    @property
    def is_correct(self) -> bool:
        text = "" if self.image is None else self.image.text
        is_same_tag = "@" not in text and without_digest(text) == self.wanted
        return is_same_tag or text == self.spec.task.container.image


def set_images(file: str, specs: Mapping[str, ServiceSpec]) -> tuple[str, list[str]]:
    """Return a file with the images of ``specs``, by the services' keys, and the keys for which that failed."""
    specs = {name: spec for name, spec in specs.items() if spec.task.container.image}
    try:
        edited, services = file, _find_services(file, specs)
        for _ in range(_PASSES):
            if not (edits := set(_list_edits(edited, list(services.values())))):
                break
            for edit in sorted(edits, reverse=True):
                edited = edited[: edit.start] + edit.text + edited[edit.end :]
            services = _find_services(edited, specs)
    except InvalidArgument:
        return file, sorted(specs)
    return edited, sorted(name for name, each in services.items() if not each.is_correct)


def list_replaced_variables(file: str, edited: str, specs: Mapping[str, ServiceSpec]) -> list[tuple[str, str]]:
    """Return each image with a variable that ``set_images`` has replaced, and the image that took its place."""
    if file == edited:
        return []
    before, after = _find_services(file, specs), _find_services(edited, specs)
    images = ((each.image, after[name].image) for name, each in before.items() if name in after)
    texts = ((old.text, new.text) for old, new in images if old and new and old.text != new.text)
    return sorted({(old[:_TEXT_LENGTH_MAX], new[:_TEXT_LENGTH_MAX]) for old, new in texts if "$" in old})


def describe_unreadable(file: str) -> str:
    """Return the reason that ``set_images`` can't read a file, or an empty string."""
    try:
        parse_written_nodes(file)
    except InvalidArgument as error:
        return error.message
    return ""


def find_defaulted_variables(file: str) -> list[str]:
    """Return the names of the variables that a deployment without an environment replaces without an error."""
    try:
        pending, names = list(parse_written_nodes(file)) if "$" in file else [], set[str]()
    except InvalidArgument:
        return sorted(set(list_optional_variables(file)))
    while pending:
        node = pending.pop()
        names.update(list_optional_variables(node.text))
        pending += node.children
    return sorted(names)


def _find_services(file: str, specs: Mapping[str, ServiceSpec]) -> dict[str, _Service]:
    """Return the services whose images the file names. Later documents override earlier ones."""
    found: dict[str, _Service] = {}
    built: set[str] = set()
    for document in parse_written_nodes(file):
        services = document.entries.get("services")
        for name, node in ({} if services is None else services.resolved.entries).items():
            keys = node.resolved.entries
            if "build" in keys:
                built.add(name)
            if name in specs and ("image" in keys or ("extends" in keys and name not in found)):
                found[name] = _Service(node, keys["image"].resolved if "image" in keys else None, specs[name])
    return {name: each for name, each in found.items() if name not in built}


def _list_edits(file: str, services: Sequence[_Service]) -> Iterator[_Edit]:
    wanted: dict[WrittenNode | None, set[str]] = {}
    for each in services:
        wanted.setdefault(each.image, set()).add(each.wanted)
    for service in (each for each in services if not each.is_correct):
        node, image = service.node, service.wanted
        own = next((value for key, value in node.pairs if key.text == "image"), None)
        if service.image is not None and len(wanted[service.image]) == 1:
            yield _replace_value(file, service.image, image)
        elif own is not None:
            yield _replace_value(file, own, image)
        elif node.target is not None:
            yield _Edit(node.start, node.end, f"{{<<: {file[node.start : node.end]}, image: {_quote(image, '')}}}")
        else:
            at = node.children[0].start
            separator = ", " if node.is_flow else "\n" + " " * (at - file.rfind("\n", 0, at) - 1)
            yield _Edit(at, at, f"image: {_quote(image, '')}{separator}")


def _replace_value(file: str, node: WrittenNode, image: str) -> _Edit:
    written = file[node.start : node.end].rstrip()
    properties = _PROPERTIES.match(written)
    skipped = properties.end() if properties else 0
    return _Edit(node.start + skipped, node.start + len(written), _quote(image, written[skipped : skipped + 1]))


def _quote(image: str, style: str) -> str:
    """Return an image as a scalar, in the quotes that the file had there. An operator can choose any text as an image."""
    if not _PLAIN_IMAGE.fullmatch(image):
        return json.dumps(image.replace("$", "$$"))
    return f"{style}{image}{style}" if style in {"'", '"'} else image
