"""Wraps YAML nodes with their file and line, for error messages.

Scalars are read as written (``yes`` remains the string ``yes``), and variables are interpolated as in Compose.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from io import StringIO
from typing import TYPE_CHECKING

import yaml
from msgspec import field

from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.spec.error_collector import ErrorCollector, Parse
from swarmbus.spec.stack.file_reader import FileReader
from swarmbus.spec.stack.interpolation import Substitution, UnsetVariables, interpolate
from swarmbus.spec.stack.unsupported_keys import list_extension_keys
from swarmbus.spec.suggestions import did_you_mean, find_closest_name

if TYPE_CHECKING:
    from pathlib import Path

DEPTH_MAX = 50
VALUES_MAX = 1_000_000
"""The maximum number of values in a file after aliases are expanded."""
WRITTEN_LENGTH_MAX = 256 << 10
"""The maximum length of a file for ``parse_written_nodes``, which uses the slow parser."""
WRITTEN_NODES_MAX = 10_000
"""The maximum number of keys and values for ``parse_written_nodes``. They determine the parser's time."""
RESET, OVERRIDE = "!reset", "!override"
"""Compose's merge tags. ``!reset`` removes a value, and ``!override`` replaces it without merging."""
NO_KEYS: Mapping[str, str] = {}
_TAGS = {
    RESET,
    OVERRIDE,
    *(f"tag:yaml.org,2002:{kind}" for kind in ("bool", "float", "int", "null", "str", "timestamp")),
}
"""The YAML tags that are allowed on a scalar.

The type tags make no difference, because scalars are always read as text.
"""
OWN_SIMILARITY_MIN = 0.85
"""The minimum similarity for an ``x-`` key to be reported as a probable misspelling of a swarmbus key."""
_Loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_Dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
"""The YAML loader and dumper. PyYAML's C implementation is used if it is available, because it is ten times as fast."""
_TEXT = "tag:yaml.org,2002:str"
_UNLIMITED_WIDTH = 1 << 30
_DOCKER_NUMBER = re.compile(r"[-+]?(?:0[oOxXbB][0-9a-fA-F_]+|[0-9._]+(?:[eE][-+]?[0-9]+)?)")
"""Matches text that Docker's YAML parser may read as a number. PyYAML doesn't quote all of it, such as ``1e3``."""
_VARIABLE_ENTRY = re.compile(r"\.(?:environment|args)[.\[]|^x-")
"""Matches the key path of a variable's value. Top-level extension keys often hold variables for several services."""


class Project(FrozenStruct):
    """The variables and the directory of a file that is included or extended."""

    environment: Mapping[str, str]
    base_file: str
    """Paths are relative to the directory of this file."""


class _ProjectMark(yaml.Mark):
    """A node's position and project. Merging retains marks, so one service can have values from several projects."""

    def __init__(self, mark: yaml.Mark, project: Project) -> None:
        super().__init__(mark.name, mark.index, mark.line, mark.column, None, 0)
        self.project = project


def get_project(node: yaml.Node) -> Project | None:
    """Return a node's project, or None for the files that the user passed."""
    return node.start_mark.project if isinstance(node.start_mark, _ProjectMark) else None


def get_environment(node: yaml.Node, default: Mapping[str, str]) -> Mapping[str, str]:
    project = get_project(node)
    return default if project is None else project.environment


def _set_project(node: yaml.Node, project: Project) -> None:
    if get_project(node) is not None:  # An alias refers to this node.
        return
    node.start_mark = _ProjectMark(node.start_mark, project)
    if isinstance(node, yaml.CollectionNode):
        for child in node.value:
            _set_project(child[1] if isinstance(node, yaml.MappingNode) else child, project)


class StackParseContext(FrozenStruct):
    """Parsing state that the elements of all files share."""

    reading: ErrorCollector
    environment: Mapping[str, str]
    reader: FileReader
    files: tuple[str, ...] = ()
    """The names of the merged files."""
    unset: UnsetVariables | None = None
    """If this is None, an unset variable is an error."""
    warnings: list[str] = field(default_factory=list)
    """Warnings about ignored keys, with their locations."""
    differences: list[str] = field(default_factory=list)
    """Notes about values that ``docker stack deploy`` reads differently."""
    secret_files: set[Path] = field(default_factory=set)
    """The files of secrets and environment variables."""
    substitutions: dict[str, Substitution] = field(default_factory=dict)
    """The scalars that errors must not quote, by location."""


class YamlElement(FrozenStruct):
    stack: StackParseContext
    node: yaml.Node
    path: str

    @property
    def source_location(self) -> str:
        """The file, line, and key path, for error messages."""
        mark = self.node.start_mark
        line = f"{mark.name}:{mark.line + 1}"
        return f"{line}: {self.path}" if self.path else line

    @property
    def environment(self) -> Mapping[str, str]:
        """The variables of the project that this element was written in."""
        return get_environment(self.node, self.stack.environment)

    def add_error(self, reason: str, value: object = "", hint: str = "") -> None:
        if self.is_mapping or self.is_list or not self._has_error:
            self.stack.reading.add_error(self.source_location, reason, value, hint)

    @property
    def _has_error(self) -> bool:
        """Whether the most recent error is about this element.

        If so, further errors about its value are suppressed as redundant.
        """
        last = self.stack.reading.problems[-1:]
        return bool(last) and last[0].path == self.source_location

    def warn_ignored(self, reason: str) -> None:
        """Add a warning that this element has no effect."""
        self.stack.warnings.append(f"{self.source_location} is ignored: {reason}")

    @property
    def is_null(self) -> bool:
        return isinstance(self.node, yaml.ScalarNode) and self.node.tag == "tag:yaml.org,2002:null"

    @property
    def _is_unset_or_false(self) -> bool:
        """Whether the value is null or ``false``."""
        return self.is_null or (isinstance(self.node, yaml.ScalarNode) and self.node.value.lower() == "false")

    @property
    def is_number(self) -> bool:
        """Whether YAML parses the value as an integer."""
        return isinstance(self.node, yaml.ScalarNode) and self.node.tag == "tag:yaml.org,2002:int"

    @property
    def is_mapping(self) -> bool:
        return isinstance(self.node, yaml.MappingNode)

    @property
    def is_list(self) -> bool:
        return isinstance(self.node, yaml.SequenceNode)

    def as_mapping(
        self,
        known: Iterable[str] | None = None,
        unsupported: Mapping[str, str] = NO_KEYS,
        ignored: Mapping[str, str] = NO_KEYS,
    ) -> dict[str, YamlElement]:
        """Return a mapping's values by key.

        Unknown keys other than ``x-…`` are errors. Keys in ``ignored`` cause a warning.
        """
        if self.is_null:
            return {}
        if not isinstance(self.node, yaml.MappingNode):
            self.add_error("must be a mapping", hint="use KEY: VALUE lines")
            return {}
        names = None if known is None else tuple(known)
        found: dict[str, YamlElement] = {}
        for key_node, node in self.node.value:
            key = str(key_node.value)
            name = _format_key(key)
            element = YamlElement(stack=self.stack, node=node, path=f"{self.path}.{name}" if self.path else name)
            if node.tag == RESET:
                continue
            if names is not None and key not in names:
                at_key = YamlElement(stack=self.stack, node=key_node, path=element.path)
                if key in ignored:
                    at_key.warn_ignored(ignored[key])
                elif key in unsupported and element._is_unset_or_false:
                    continue
                elif key in unsupported:
                    at_key.add_error(f"is not supported: {unsupported[key]}")
                elif key.startswith("x-"):
                    at_key._check_extension_key(key)
                else:
                    hint = did_you_mean(key, names) or "valid keys: " + ", ".join(names)
                    at_key.add_error("is an unknown key", hint=hint)
            else:
                found[key] = element
        return found

    def _check_extension_key(self, key: str) -> None:
        """Check an ``x-`` key. As in Compose, keys for other tools or for YAML anchors are ignored.

        A misplaced or removed swarmbus key is an error.
        """
        known = list_extension_keys()
        if key == "x-keep" != self.path:
            self.add_error("was removed", hint="rename it to x-pin")
        elif key in known and self.path != key:
            self.add_error("has no effect here", hint=f"move it to {known[key]}")
        elif key not in known and (suggestion := find_closest_name(key.lower(), known, OWN_SIMILARITY_MIN)):
            self.warn_ignored(f"it isn't a swarmbus extension; did you mean {suggestion}?")

    def as_list(self) -> list[YamlElement]:
        """Return the items of a list, or else this element as the only item."""
        return self.items() if self.is_list else [self]

    def items(self) -> list[YamlElement]:
        if self.is_null:
            return []
        if not isinstance(self.node, yaml.SequenceNode):
            self.add_error("must be a list", hint="use - VALUE lines")
            return []
        found = [
            YamlElement(stack=self.stack, node=node, path=f"{self.path}[{index}]")
            for index, node in enumerate(self.node.value)
        ]
        for item in found:
            if item.is_null:
                item.add_error("is empty", hint="remove it, or add a value")
        return [item for item in found if not item.is_null]

    def as_text(self) -> str:
        """Return a scalar with its variables interpolated."""
        if not isinstance(self.node, yaml.ScalarNode):
            self.add_error("must be a single value")
            return ""
        if self.node.tag not in _TAGS:
            self.add_error("has an unsupported tag", hint="remove the tag, or quote a value that starts with !")
            return ""
        text = "" if self.is_null else str(self.node.value)
        if "$" not in text:
            return text
        where, is_private = self.source_location, bool(_VARIABLE_ENTRY.search(self.path))
        inserted: dict[str, str] = {}
        try:
            filled = interpolate(
                text, self.environment, where, self.stack.unset, is_private=is_private, inserted=inserted
            )
        except InvalidArgument as error:
            if not self._has_error:
                self.stack.reading.problems += error.problems
            return ""
        if inserted:
            self.stack.substitutions[where] = Substitution(self.path, text, filled, inserted)
        return filled

    def load_file(self, path: Path, project: Project) -> YamlElement | None:
        """Return the root of the file that this element refers to. If that fails, add an error and return None."""
        try:
            node = parse_yaml(self.stack.reader.read_text(path, self.source_location), str(path))
        except InvalidArgument as error:
            self.stack.reading.problems += error.problems
            return None
        _set_project(node, project)
        return YamlElement(stack=self.stack, node=node, path="")

    def resolve_path(self, name: str, hint: str) -> Path | None:
        """Return the path for a name in this element. If the reader rejects it, add an error and return None.

        The name is relative to the first merged file, or to the element's project. ``hint`` explains how to do
        without the path.
        """
        project = get_project(self.node)
        if "\0" in name:
            self.add_error("must not contain a null character", name)
            return None
        try:
            return self.stack.reader.resolve_path(self.stack.files[0] if project is None else project.base_file, name)
        except PermissionDenied as error:
            self.add_error(error.message, name, hint)
            return None

    def parse_or_default[ValueT](self, parse: Parse[ValueT], default: ValueT) -> ValueT:
        text = self.as_text()
        return (
            default
            if self._has_error
            else self.stack.reading.parse_or_default(parse, text, self.source_location, default)
        )


class _NamedTextStream(StringIO):
    """A text stream with a file name, which PyYAML records in the position of every node."""

    def __init__(self, content: str, name: str) -> None:
        super().__init__(content)
        self.name = name


def parse_yaml(content: str, name: str) -> yaml.Node:
    """Parse a YAML file and return its root node. Raises InvalidArgument for invalid YAML.

    The position (mark) of every node includes the file name.
    """
    invalid_char = yaml.SafeLoader.NON_PRINTABLE.search(content)
    if invalid_char is not None:
        location = f"{name}:{content.count(chr(10), 0, invalid_char.start()) + 1}"
        raise InvalidArgument.at(location, f"is not valid YAML: it contains the character {invalid_char[0]!r}")
    loader = _Loader(_NamedTextStream(content, name))
    try:
        node = loader.get_single_node()
        if node is None:
            raise InvalidArgument.at(name, "is empty")
        _resolve_merge_keys(node, {})
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        lines = content.rstrip().split("\n")
        number = len(lines) if mark is None else min(mark.line + 1, len(lines))
        reason = f"is not valid YAML: {_describe_yaml_error(error)}"
        hint = _suggest_yaml_fix("\n".join(lines[max(0, number - 2) : number]))
        raise InvalidArgument.at(f"{name}:{number}", reason, hint=hint) from None
    except (yaml.YAMLError, RecursionError) as error:
        raise InvalidArgument.at(name, f"is not valid YAML: {error}") from None
    finally:
        loader.dispose()
    return node


class WrittenNode:
    """A YAML node with its position in the text, for edits that retain the rest. An alias is a node of its own."""

    def __init__(self, start: int, end: int) -> None:
        self.start, self.end = start, end
        self.text = ""
        self.children: list[WrittenNode] = []
        self.target: WrittenNode | None = None
        """The node that an alias refers to."""
        self.is_mapping = self.is_flow = False
        self.entries: dict[str, WrittenNode] = {}
        """A mapping's values by key, including those that it merges."""

    @property
    def resolved(self) -> WrittenNode:
        return self.target or self

    @property
    def pairs(self) -> list[tuple[WrittenNode, WrittenNode]]:
        """A mapping's own keys and values."""
        return list(zip(self.children[::2], self.children[1::2], strict=True)) if self.is_mapping else []


def parse_written_nodes(content: str) -> list[WrittenNode]:
    """Return the root node of each document. Raises InvalidArgument for invalid, very large, or very deep YAML."""
    if len(content) > WRITTEN_LENGTH_MAX:
        raise InvalidArgument(f"the file is longer than {WRITTEN_LENGTH_MAX} characters")
    parents, anchors, budget = [WrittenNode(0, 0)], dict[str, WrittenNode](), VALUES_MAX
    count = 0
    try:
        for event in yaml.parse(content, yaml.SafeLoader):  # The C parser's positions depend on its version.
            if isinstance(event, yaml.CollectionEndEvent):
                budget -= _collect_entries(parents.pop(), budget)
            elif isinstance(event, yaml.NodeEvent) and event.start_mark and event.end_mark:
                if (count := count + 1) > WRITTEN_NODES_MAX:
                    raise InvalidArgument(f"the file has more than {WRITTEN_NODES_MAX} keys and values")
                node = WrittenNode(event.start_mark.index, event.end_mark.index)
                parents[-1].children.append(node)
                if isinstance(event, yaml.AliasEvent):
                    node.target = anchors.get(event.anchor or "")
                elif event.anchor:
                    anchors[event.anchor] = node
                if isinstance(event, yaml.ScalarEvent):
                    node.text = event.value
                elif isinstance(event, yaml.CollectionStartEvent):
                    node.is_mapping, node.is_flow = isinstance(event, yaml.MappingStartEvent), bool(event.flow_style)
                    parents.append(node)
            if len(parents) > DEPTH_MAX:
                raise InvalidArgument(f"the file is nested deeper than {DEPTH_MAX} levels")
    except yaml.MarkedYAMLError as error:
        line = f" in line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise InvalidArgument(f"the file is not valid YAML: {_describe_yaml_error(error)}{line}") from None
    except yaml.YAMLError as error:
        raise InvalidArgument(f"the file is not valid YAML: {error}") from None
    return parents[0].children


def _collect_entries(node: WrittenNode, budget: int) -> int:
    """Set the entries of a complete node, and return the number of merged values, which must fit in ``budget``."""
    count = 0
    for key, value in node.pairs:
        if key.text != "<<":
            node.entries[key.resolved.text] = value
            continue
        for source in [value] if value.resolved.is_mapping else value.resolved.children:
            count += len(node.entries) + len(source.resolved.entries)
            if count > budget:
                raise InvalidArgument(f"the file merges more than {VALUES_MAX} values")
            node.entries = {**source.resolved.entries, **node.entries}
    return count


def _describe_yaml_error(error: yaml.MarkedYAMLError) -> str:
    """Return an error without its line's text, or its alias, anchor, or tag, which can be an unquoted password."""
    return re.sub(r"""(alias|anchor|handle) ['"].*""", r"\1", str(error.problem or error.context))


def _format_key(key: str) -> str:
    """Return a key for a message. A misplaced ``NAME=value`` can be read as a key."""
    name, equals, _ = key.partition("=")
    return f"{name}=…" if equals else name


def _suggest_yaml_fix(lines: str) -> str:
    """Return a hint for common YAML errors in these lines."""
    if "\xa0" in lines:
        return "the line has a non-breaking space, as in text copied from a web page: retype it"
    if re.search(r"^ *\t", lines, re.MULTILINE):
        return "indent with spaces, not with tabs"
    return "remove the Markdown code fences (```)" if re.search("^```", lines, re.MULTILINE) else ""


def dump_yaml(element: YamlElement, *, interpolates: bool, is_unicode: bool) -> str:
    """Serialize an element as YAML. If ``interpolates`` is set, variables are interpolated and their errors collected.

    Shared nodes are copied, so the output has no anchors and is easier to read. Non-ASCII characters are escaped unless
    ``is_unicode`` is set.
    """

    def copy_and_interpolate(node: yaml.Node, path: str) -> yaml.Node:
        match node:
            case yaml.MappingNode():
                remaining = [(key, value) for key, value in node.value if value.tag != RESET]
                if path.startswith(".services.") and path.endswith(".depends_on"):
                    remaining = [(key, _with_default_condition(value)) for key, value in remaining]
                pairs = [
                    (
                        _copy_scalar_with_text(key, key.value),
                        copy_and_interpolate(value, f"{path}.{_format_key(key.value)}"),
                    )
                    for key, value in remaining
                ]
                return yaml.MappingNode("tag:yaml.org,2002:map", pairs)
            case yaml.SequenceNode():
                items = [copy_and_interpolate(value, f"{path}[{index}]") for index, value in enumerate(node.value)]
                return yaml.SequenceNode("tag:yaml.org,2002:seq", items)
            case yaml.ScalarNode() if interpolates:
                text = YamlElement(stack=element.stack, node=node, path=path.removeprefix(".")).as_text()
                return _copy_scalar_with_text(node, text.replace("$", "$$"))
            case _:
                return _copy_scalar_with_text(node, node.value)

    node = copy_and_interpolate(element.node, element.path)
    text = str(yaml.serialize(node, Dumper=_Dumper, allow_unicode=is_unicode, width=_UNLIMITED_WIDTH))
    if is_unicode and "\\U" in text:  # Fall back to the Python dumper, because the C dumper escapes emoji.
        return str(yaml.serialize(node, Dumper=yaml.SafeDumper, allow_unicode=True, width=_UNLIMITED_WIDTH))
    return text


def _with_default_condition(dependency: yaml.Node) -> yaml.Node:
    """Return an entry of ``depends_on`` with a condition, which Compose requires, and a merged list doesn't have."""
    if not isinstance(dependency, yaml.MappingNode) or any(key.value == "condition" for key, _ in dependency.value):
        return dependency
    marks = (dependency.start_mark, dependency.end_mark)
    pair = tuple(yaml.ScalarNode(_TEXT, each, *marks) for each in ("condition", "service_started"))
    return yaml.MappingNode(dependency.tag, [pair, *dependency.value], *marks)


def dump_inline_yaml(value: object) -> str:
    """Serialize a mapping or list in flow style, with every string on one line."""

    def represent_text(dumper: yaml.SafeDumper, text: str) -> yaml.Node:
        return dumper.represent_scalar(_TEXT, text, style=None if text.isprintable() else '"')

    class InlineDumper(yaml.SafeDumper):
        pass

    InlineDumper.add_representer(str, represent_text)
    return yaml.dump(value, Dumper=InlineDumper, default_flow_style=True, sort_keys=False, width=VALUES_MAX).strip()


def _copy_scalar_with_text(node: yaml.Node, text: str) -> yaml.ScalarNode:
    assert isinstance(node, yaml.ScalarNode), "mappings and sequences are handled by the caller"
    tag, style = _TEXT if node.tag == OVERRIDE else node.tag, node.style
    is_written_plain = text == node.value and style == ""
    if not text.replace("\n", "").isprintable():  # Only this style can escape the other kinds of line break.
        style = '"'
    elif style == ">":  # The dumpers don't fold indented lines correctly.
        style = "|"
    elif tag == _TEXT and not (style or is_written_plain) and _DOCKER_NUMBER.fullmatch(text):
        style = "'"
    return yaml.ScalarNode(tag, text, style=style)


def _resolve_merge_keys(node: yaml.Node, sizes: dict[int, int], ancestors: tuple[int, ...] = ()) -> int:
    """Resolve YAML merge keys (``<<``) recursively, and return the number of values in the node with aliases expanded.

    ``ancestors`` has the IDs of the enclosing nodes. A mapping's own keys override merged ones, and earlier merged
    mappings override later ones. Duplicate keys are rejected.
    """
    if isinstance(node, yaml.ScalarNode):
        return 1
    if id(node) in ancestors:
        raise yaml.MarkedYAMLError(
            problem="an alias refers to a node that contains the alias", problem_mark=node.start_mark
        )
    if id(node) in sizes:
        return sizes[id(node)]
    if len(ancestors) > DEPTH_MAX:
        raise yaml.YAMLError(f"the document is nested deeper than {DEPTH_MAX} levels")
    within = (*ancestors, id(node))
    if isinstance(node, yaml.MappingNode):
        for _, value in node.value:
            _resolve_merge_keys(value, sizes, within)
        node.value = _merge_mapping_entries(node)
    values = [value for _, value in node.value] if isinstance(node, yaml.MappingNode) else node.value
    size = 1 + sum(_resolve_merge_keys(value, sizes, within) for value in values)
    if size > VALUES_MAX:
        problem = f"nested aliases expand to more than {VALUES_MAX} values"
        raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark)
    sizes[id(node)] = size
    return size


def _merge_mapping_entries(node: yaml.MappingNode) -> list[tuple[yaml.Node, yaml.Node]]:
    own: dict[str, tuple[yaml.Node, yaml.Node]] = {}
    merged: dict[str, tuple[yaml.Node, yaml.Node]] = {}
    for key, value in node.value:
        if key.tag == "tag:yaml.org,2002:merge":
            merged = {**_get_merge_key_entries(value), **merged}
        elif not isinstance(key, yaml.ScalarNode):
            raise yaml.MarkedYAMLError(problem="a mapping key must be a scalar", problem_mark=key.start_mark)
        elif key.value in own:
            problem = f"duplicate key {_format_key(key.value)!r}"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
        else:
            own[key.value] = (key, value)
    return list({**merged, **own}.values())


def _get_merge_key_entries(node: yaml.Node) -> dict[str, tuple[yaml.Node, yaml.Node]]:
    """Return the entries that a merge key adds, from one mapping or a list of mappings."""
    found: dict[str, tuple[yaml.Node, yaml.Node]] = {}
    for source in node.value if isinstance(node, yaml.SequenceNode) else [node]:
        if not isinstance(source, yaml.MappingNode):
            raise yaml.MarkedYAMLError(problem="the merge key << requires a mapping", problem_mark=source.start_mark)
        found = {**{str(key.value): (key, value) for key, value in source.value}, **found}
    return found
