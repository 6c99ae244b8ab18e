"""Generates docs/reference/python-client.md from ``swarmbus.__all__``, with signatures and docstrings from the source."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from enum import Enum
from functools import cache
from importlib import import_module
from typing import Any

from swarmbus import public
from tests.tidy import blocking_stub
from tests.tidy.reference_pages import RENDERED, WIDTH_MAX, page, table

Function = ast.FunctionDef | ast.AsyncFunctionDef


def python_api_page() -> str:
    """Return the reference for every public name."""
    exported = {name: getattr(public, name) for name in public.__all__}
    clients = [exported.pop("Client"), exported.pop("BlockingClient")]
    values = [value for _, value in sorted(exported.items())]
    classes = [value for value in values if inspect.isclass(value)]
    exceptions = [value for value in classes if issubclass(value, Exception)]
    parts = [
        "# Python client API",
        f"{RENDERED} For examples, see [Python workflows](python-workflows.md).",
        "Import the clients, functions, exceptions, and data types from `swarmbus`, as in `from swarmbus import Client`.",
        "## Clients",
        *(part for client in clients for part in _class_section(client.__name__, client, fields=False)),
        "## Client attributes",
        "Each attribute of a client groups the methods for one object type. `BlockingClient` has the same attributes"
        " and methods, which you call without `await`.",
        *_client_attributes(),
        "## Functions",
    ]
    for function in values:
        if not inspect.isclass(function):
            parts += [f"### {function.__name__}", *_function_section(_parse(function), function.__name__)]
    parts.append("## Exceptions")
    parts += [part for value in exceptions for part in _class_section(value.__name__, value)]
    parts.append("## Data types")
    parts += [part for value in classes if value not in exceptions for part in _class_section(value.__name__, value)]
    return page(parts)


def _client_attributes() -> Iterator[str]:
    modules = [import_module(name) for name in blocking_stub.MODULES]
    classes = {
        name: value
        for module in modules
        for name, value in inspect.getmembers(module, inspect.isclass)
        if value.__module__ == module.__name__
    }
    for attribute, class_name in public.Client.__annotations__.items():
        yield from _class_section(f"client.{attribute}", classes[class_name], fields=False)
    yield from _class_section("ExecSession", classes["ExecSession"])


def _class_section(title: str, cls: type, *, fields: bool = True) -> Iterator[str]:
    node = _parse(cls)
    yield f"### {title}"
    yield from _docstring(node)
    if issubclass(cls, Exception):
        yield f"Base class: `{cls.__mro__[1].__name__}`."
    if issubclass(cls, Enum):
        yield "Members: " + ", ".join(f"`{member.name}`" for member in cls) + "."
    bodies = [_parse(base).body for base in reversed(cls.__mro__) if base.__module__.startswith("swarmbus.")]
    rows = {row[0]: row for body in bodies for row in _field_rows(body)} if fields else {}
    if rows:
        yield table(("Field", "Type", "Default", "Description"), rows.values())
    methods = {each.name: each for body in bodies for each in body if isinstance(each, Function)}
    for name, method in methods.items():
        if name == "__init__" and cls.__name__.endswith("Client"):
            yield "The constructor has this signature:"
            yield from _function_section(method, title)
        elif not name.startswith("_") and (method.name in vars(cls) or not issubclass(cls, Exception)):
            yield f"#### `{title}.{name}`"
            yield from _function_section(method, name)


def _field_rows(body: list[ast.stmt]) -> Iterator[tuple[str, str, str, str]]:
    for statement, following in zip(body, [*body[1:], None], strict=True):
        if not isinstance(statement, ast.AnnAssign):
            continue
        name, annotation = ast.unparse(statement.target), ast.unparse(statement.annotation)
        if name.startswith("_") or annotation.startswith("ClassVar"):
            continue
        default = f"`{ast.unparse(statement.value)}`" if statement.value else ""
        match following:
            case ast.Expr(value=ast.Constant(value=str(text))):
                description = " ".join(text.replace("``", "`").split())
            case _:
                description = ""
        yield f"`{name}`", f"`{annotation.replace(' | ', '` or `')}`", default, description


def _function_section(node: Function, name: str) -> Iterator[str]:
    returns = f" -> {ast.unparse(node.returns)}" if node.returns and node.name != "__init__" else ""
    if any(ast.unparse(decorator) == "property" for decorator in node.decorator_list):
        signature = name + returns.replace(" ->", ":")
    else:
        arguments = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(node.args))
        signature = f"{'async ' if isinstance(node, ast.AsyncFunctionDef) else ''}{name}({arguments}){returns}"
    yield _code_block(signature)
    yield from _docstring(node)


def _docstring(node: Function | ast.ClassDef) -> Iterator[str]:
    """Yield the docstring as Markdown paragraphs, lists, and code blocks."""
    for paragraph in (ast.get_docstring(node) or "").replace("``", "`").split("\n\n"):
        if paragraph.startswith((">>>", "    ")):
            lines = re.sub(r" *# doctest:.*", "", textwrap.dedent(paragraph)).splitlines()
            yield "\n".join(_code_block(re.sub(r"^(>>>|\.\.\.) ?", "", line)) for line in lines)
        elif paragraph:
            yield from (" ".join(item.split()) for item in re.split(r"\n(?=- )", paragraph))


def _code_block(line: str) -> str:
    """Indent a line of code, and wrap it only after a comma."""
    unbreakable = re.sub(r"(?<!,) ", "\0", line)
    wrapped = textwrap.fill(
        unbreakable, WIDTH_MAX, initial_indent="    ", subsequent_indent=" " * 12, break_on_hyphens=False
    )
    return wrapped.replace("\0", " ")


@cache
def _parse(value: Any) -> Any:
    """Return the syntax tree of a class or function definition."""
    module = ast.parse(inspect.getsource(import_module(value.__module__)))
    return next(node for node in module.body if getattr(node, "name", None) == value.__name__)
