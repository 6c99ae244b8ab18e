"""Defines the values of a partly evaluated Python program, and the pure operations on them."""

from __future__ import annotations

import ast
import json
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any, Final, NamedTuple
from urllib.parse import SplitResult, quote, quote_plus, unquote, urlsplit

ROOT: Final = PurePosixPath("/srv/application")
"""Represents the application's directory in evaluated paths."""
SIZE_MAX: Final = 1000
"""A longer string or list is unknown."""
TRUE_VALUES: Final = frozenset({"true", "1", "yes", "on", "y", "t"})
_STRING_METHODS: Final = frozenset({
    "lower", "upper", "title", "capitalize", "casefold", "strip", "lstrip", "rstrip", "split", "rsplit", "partition",
    "rpartition", "startswith", "endswith", "removeprefix", "removesuffix", "isdigit", "splitlines",
})  # fmt: skip  # several items per line
_PLACEHOLDER: Final = re.compile(r"\{(\w*)\}|%(?:\((\w+)\))?[sd]")


class Unknown(NamedTuple):
    """Something that only running the program would reveal."""

    name: str = ""
    """The expression that produced it, with imports resolved and without arguments, such as ``flask.Flask().config``."""


class Value(NamedTuple):
    data: Any = Unknown()
    """The items of a list or dictionary are values too. A tuple or a set is represented as a list."""
    reads: frozenset[str] = frozenset()
    """The environment variables that the value was computed from."""

    @property
    def is_known(self) -> bool:
        return not isinstance(self.data, Unknown)

    @property
    def text(self) -> str:
        """The string or path, or an empty string for any other value."""
        return str(self.data) if isinstance(self.data, str | PurePosixPath) else ""

    def get(self, key: str) -> Value:
        return self.data.get(key, NONE) if isinstance(self.data, dict) else Value(reads=self.reads)

    def with_reads(self, reads: frozenset[str]) -> Value:
        return Value(self.data, self.reads | reads) if reads else self


NONE: Final = Value(None)
UNKNOWN: Final = Value()


@dataclass(eq=False)
class Scope:
    """The names in a module, a class, an instance, or a function call."""

    file: str
    name: str = ""
    outer: Scope | None = None
    names: dict[str, Value] = field(default_factory=dict)
    is_class: bool = False
    is_module: bool = False
    external_bases: frozenset[str] = frozenset()
    annotations: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, eq=False)
class Function:
    node: ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
    scope: Scope
    decorators: str = ""
    receiver: Value | None = None


class Call(NamedTuple):
    """A call of a function that isn't part of the application."""

    name: str
    args: Sequence[Value]
    keywords: Mapping[str, Value]
    file: str = ""

    def find_argument(self, position: int, *names: str) -> Value | None:
        named = (self.keywords[each] for each in names if each in self.keywords)
        return self.args[position] if 0 <= position < len(self.args) else next(named, None)

    @property
    def reads(self) -> frozenset[str]:
        return collect_reads((*self.args, *self.keywords.values()))


def walk_values(values: Iterable[Value]) -> Iterator[Value]:
    """Yield the values and their items, up to ``SIZE_MAX``, because a container can contain itself."""
    pending = list(values)
    for index, each in enumerate(pending):
        if index == SIZE_MAX:
            return
        yield each
        if isinstance(each.data, list | dict) and len(pending) < SIZE_MAX:
            pending.extend(each.data.values() if isinstance(each.data, dict) else each.data)


def collect_reads(values: Iterable[Value]) -> frozenset[str]:
    return frozenset(name for each in walk_values(values) for name in each.reads)


def wrap(data: Any, reads: frozenset[str] = frozenset()) -> Value:
    """Return the value for an ordinary Python object."""
    if isinstance(data, Value):
        return data
    if len(str(data) if isinstance(data, PurePosixPath) else data if isinstance(data, str | list) else "") > SIZE_MAX:
        return Value(reads=reads)
    if type(data) in (list, tuple, set):
        return Value([wrap(each, reads) for each in data], reads)
    if isinstance(data, dict):
        return Value({key: wrap(each, reads) for key, each in data.items()}, reads)
    return Value(data, reads)


def is_scalar(value: Value) -> bool:
    return value.data is None or isinstance(value.data, str | int | float | PurePosixPath)


def join_text(parts: Sequence[Value], separator: str = "") -> Value:
    """Concatenate values. An unknown part becomes a question mark, so that a URL's scheme remains visible."""
    if parts and not parts[0].is_known:
        return Value(reads=collect_reads(parts))
    return wrap(separator.join(str(each.data) if is_scalar(each) else "?" for each in parts), collect_reads(parts))


def format_text(template: Value, args: Sequence[Value], keywords: Mapping[str, Value]) -> Value:
    """Apply ``str.format`` or the ``%`` operator."""
    parts, position, remaining = [], 0, iter(args)
    for found in _PLACEHOLDER.finditer(template.text):
        key = found[1] or found[2]
        numbered = {str(index): each for index, each in enumerate(args)}
        argument = keywords.get(key, numbered.get(key, UNKNOWN)) if key else next(remaining, UNKNOWN)
        parts += [Value(template.text[position : found.start()]), argument]
        position = found.end()
    return join_text([*parts, Value(template.text[position:], template.reads)])


def apply_operator(operator: ast.operator, left: Value, right: Value) -> Value:
    reads = left.reads | right.reads
    match operator, left.data, right.data:
        case ast.Add(), str(), _:
            return join_text((left, right))
        case ast.Add(), list(), list():
            return wrap(left.data + right.data, reads)
        case ast.Add(), list(), Unknown():
            return wrap([*left.data, right], reads)
        case ast.BitOr(), dict(), dict():
            return Value(left.data | right.data, reads)
        case ast.Div(), PurePosixPath(), str() | PurePosixPath():
            return wrap(left.data / right.data, reads)
        case ast.Mod(), str(), dict():
            return format_text(left, (), right.data)
        case ast.Mod(), str(), _:
            return format_text(left, right.data if isinstance(right.data, list) else [right], {})
        case _:
            return Value(reads=collect_reads((left, right)))


def compare(operator: ast.cmpop, left: Value, right: Value) -> Value:
    reads, is_negated = left.reads | right.reads, isinstance(operator, ast.NotEq | ast.IsNot | ast.NotIn)
    if not left.is_known or not right.is_known:
        return Value(reads=reads)
    if isinstance(operator, ast.Eq | ast.NotEq | ast.Is | ast.IsNot) and (is_scalar(left) or is_scalar(right)):
        return Value((left.data == right.data) != is_negated, reads)
    if isinstance(operator, ast.In | ast.NotIn) and is_scalar(left):
        if isinstance(right.data, list):
            return Value(any(left.data == each.data for each in right.data) != is_negated, reads)
        if isinstance(right.data, dict) or (isinstance(right.data, str) and isinstance(left.data, str)):
            return Value((left.data in right.data) != is_negated, reads)
    return Value(reads=reads)


def read_attribute(value: Value, name: str) -> Value | None:
    """Return a data attribute of a path or a parsed URL, or None for any other attribute."""
    if isinstance(value.data, PurePosixPath) and name in {"parent", "parents", "name"}:
        return wrap(list(value.data.parents) if name == "parents" else getattr(value.data, name), value.reads)
    if isinstance(value.data, SplitResult) and name in {"scheme", "netloc", "hostname", "path", "username", "password"}:
        return Value(getattr(value.data, name), value.reads)
    return None


def call_method(owner: Value, call: Call) -> Value:
    """Call a method of a string, a path, a list, or a dictionary."""
    reads = owner.reads | call.reads
    plain = [tuple(x.text for x in each.data) if isinstance(each.data, list) else each.data for each in call.args]
    match owner.data, call.name, plain:
        case str(), "format", _:
            return format_text(owner, call.args, call.keywords)
        case str(), "join", [_] if isinstance(call.args[0].data, list):
            return join_text(call.args[0].data, owner.data)
        case str(), "replace", [str(old), str(new), *_] if old and len(new) < 100:
            return wrap(owner.data.replace(old, new), reads)
        case str(), name, _ if name in _STRING_METHODS and all(each.is_known for each in call.args):
            return _apply(getattr(owner.data, name), plain, reads)
        case PurePosixPath(), "joinpath", _:
            return _apply(owner.data.joinpath, plain, reads)
        case _, "resolve" | "absolute" | "as_posix" | "unicode_string" | "get_secret_value" | "encode", _:
            return owner
        case list(), "append" | "add" | "insert" | "extend", [*_, _] if len(owner.data) < SIZE_MAX:
            last = call.args[-1]
            owner.data.extend(last.data if call.name == "extend" and isinstance(last.data, list) else [last])
            return NONE
        case dict(), _, _:
            return _call_dictionary_method(owner, call)
        case _:
            return Value(reads=reads)


def _call_dictionary_method(owner: Value, call: Call) -> Value:
    key, default = call.find_argument(0) or UNKNOWN, call.find_argument(1) or NONE
    match call.name:
        case "get" | "pop" if is_scalar(key):
            return wrap(owner.data.get(key.data, default))
        case "setdefault" if is_scalar(key):
            return wrap(owner.data.setdefault(key.data, default))
        case "update" | "from_mapping":
            owner.data.update(key.data if isinstance(key.data, dict) else {}, **call.keywords)
            return NONE
        case "copy":
            return Value(dict(owner.data), owner.reads)
        case "items" | "keys" | "values":
            return wrap(list(getattr(owner.data, call.name)()), owner.reads)
        case _:
            return Value(reads=owner.reads | call.reads)


def _parse_boolean(text: str) -> bool:
    if text.lower() not in TRUE_VALUES | {"false", "0", "no", "off", "n", "f"}:
        raise ValueError(text)
    return text.lower() in TRUE_VALUES


def _parse_literal(text: str) -> Any:
    return {"True": True, "False": False}[text] if text.isalpha() else json.loads(text)


_FUNCTIONS: Final[Mapping[str, Callable[..., Any]]] = {
    "str": str,
    "int": int,
    "bool": bool,
    "len": len,
    "fspath": str,
    "SecretStr": str,
    "loads": json.loads,
    "literal_eval": _parse_literal,
    "eval": _parse_literal,
    "strtobool": _parse_boolean,
    "str2bool": _parse_boolean,
    "urlparse": urlsplit,
    "urlsplit": urlsplit,
    "quote": quote,
    "quote_plus": quote_plus,
    "unquote": unquote,
    "Path": PurePosixPath,
    "PurePath": PurePosixPath,
    "join": posixpath.join,
    "dirname": posixpath.dirname,
    "abspath": posixpath.normpath,
    "realpath": posixpath.normpath,
    "normpath": posixpath.normpath,
}


def call_function(call: Call) -> Value:
    """Call a pure function of the standard library. The result of any other function is unknown."""
    name, first = call.name.rpartition(".")[2], call.find_argument(0)
    if name in _FUNCTIONS and all(map(is_scalar, call.args)):
        return _apply(_FUNCTIONS[name], [each.data for each in call.args], call.reads)
    if call.name == "dict" and (first is None or isinstance(first.data, dict)):
        return Value({**(first.data if first else {}), **call.keywords})
    if call.args and isinstance(items := call.args[-1].data, list):
        if name in {"list", "tuple", "set", "frozenset", "sorted", "filter"}:
            return Value(list(items), call.args[-1].reads)
        if name in {"all", "any"} and all(each.is_known for each in items):
            return Value((all if name == "all" else any)(each.data for each in items), call.reads)
    return Value(Unknown(f"{call.name}()"[-100:]), call.reads)


def _apply(function: Callable[..., Any], args: Sequence[Any], reads: frozenset[str]) -> Value:
    try:
        return wrap(function(*args), reads)
    except (TypeError, ValueError, LookupError, AttributeError, OverflowError):
        return Value(reads=reads)
