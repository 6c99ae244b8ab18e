"""Generates the blocking client's type stub from the source of the async client."""

from __future__ import annotations

import ast
import inspect
import subprocess
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

from ruff.__main__ import find_ruff_bin

from swarmbus.client.api_part import ApiPart
from swarmbus.kit.features import load_parts

FOLDER = Path(__file__).parents[2] / "services" / "client"
PAGE = FOLDER / "blocking.pyi"
CORE_MODULES = (
    "backups",
    "clusters",
    "extensions",
    "images",
    "task_exec",
    "issues",
    "networks",
    "nodes",
    "secrets_configs",
    "quotas",
    "operations",
    "registries",
    "services",
    "sessions",
    "tasks",
    "users",
    "volumes",
    "releases",
)
MODULES = (
    *(f"swarmbus.client.{name}" for name in CORE_MODULES),
    *(path.partition(":")[0] for part in load_parts(ApiPart) for path in part.client_attributes.values()),
)
"""The modules that define the client's attributes."""
HEAD = '''"""Rendered from the async client: `make docs` rewrites it."""

{imports}

{classes}
'''
CLIENT = """class BlockingClient:
    def __init__(
        self, socket: str | Path | None = None, *, timeout_s: float = TIMEOUT_S, bus: Callable[[], Bus] | None = None
    ) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...
    def close(self) -> None: ...
"""
ITERATORS = ("AsyncGenerator", "AsyncIterator")


def render() -> str:
    """Return the stub."""
    modules = [ast.parse(_read_source(name)) for name in (*MODULES, "swarmbus.client.client")]
    kinds = {node.name: node for module in modules for node in module.body if isinstance(node, ast.ClassDef)}
    client = kinds.pop("Client")
    nouns = {ast.unparse(each.target): ast.unparse(each.annotation) for each in _nouns(client)}
    exported = [name for name in kinds if name in nouns.values() or name == "ExecSession"]
    classes = [_class(kinds[name], exported) for name in exported]
    calls = (line for line in _calls(client, exported) if " def close(" not in line)
    fields = (f"    {noun}: Blocking{kind}\n" for noun, kind in nouns.items())
    classes.append(
        "".join((*CLIENT.splitlines(keepends=True)[:1], *fields, *CLIENT.splitlines(keepends=True)[1:], *calls))
    )
    body = "\n".join(classes)
    stub = HEAD.format(imports="\n".join(_imports(modules, body)), classes=body.rstrip())
    for command in (["check", "--fix", "--quiet", "--select=I,F401"], ["format"]):
        ruff = [find_ruff_bin(), *command, f"--stdin-filename={PAGE}", "-"]
        stub = subprocess.run(ruff, input=stub, capture_output=True, text=True, check=True).stdout
    return stub


def _nouns(client: ast.ClassDef) -> Iterator[ast.AnnAssign]:
    return (node for node in client.body if isinstance(node, ast.AnnAssign))


def _class(kind: ast.ClassDef, exported: list[str]) -> str:
    attributes = [
        f"    {ast.unparse(node.target).removeprefix('self.')}: {ast.unparse(node.annotation)}\n"
        for node in ast.walk(kind)
        if isinstance(node, ast.AnnAssign)
        and ast.unparse(node.target).startswith("self.")
        and "._" not in ast.unparse(node)
    ]
    return f"class Blocking{kind.name}:\n" + "".join((*attributes, *_calls(kind, exported)))


def _calls(kind: ast.ClassDef, exported: list[str]) -> Iterator[str]:
    for node in kind.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not node.name.startswith("_"):
            assert node.returns is not None
            returned = ast.unparse(node.returns)
            for iterator in ITERATORS:
                returned = returned.replace(iterator, "Iterator").replace(", None]", "]")
            decorators = [ast.unparse(each) for each in node.decorator_list]
            if "asynccontextmanager" in decorators:
                inner = returned.removeprefix("Iterator[").removesuffix("]")
                returned = f"AbstractContextManager[{'Blocking' * (inner in exported)}{inner}]"
            if "property" in decorators:
                yield "    @property\n"
            yield f"    def {node.name}({ast.unparse(node.args)}) -> {returned}: ...\n"


def _imports(modules: list[ast.Module], body: str) -> Iterator[str]:
    """Yield the import statements for the names that the stub uses."""
    used = {node.id for node in ast.walk(ast.parse(body)) if isinstance(node, ast.Name)}
    found = {
        "AbstractContextManager": "contextlib",
        "Bus": "swarmbus.kit.bus.api",
        "Callable": "collections.abc",
        "Iterator": "collections.abc",
        "LoopThread as LoopThread": "swarmbus.client.loop_thread",
        "TIMEOUT_S": "swarmbus.client.client",
    }
    for module in modules:
        for node in ast.walk(module):
            if isinstance(node, ast.ImportFrom) and node.module:
                for alias in node.names:
                    if (alias.asname or alias.name) in used:
                        name = alias.name if alias.asname is None else f"{alias.name} as {alias.asname}"
                        found.setdefault(name, node.module)
            if isinstance(node, ast.Assign) and node in module.body and module is not modules[-1]:
                for target in node.targets:
                    if isinstance(target, ast.Name) and target.id in used:
                        found.setdefault(target.id, _defining_module(target.id))
    for name in sorted(found):
        yield f"from {found[name]} import {name}"


def _defining_module(constant: str) -> str:
    """Return the module that defines a constant."""
    return next(name for name in MODULES if f"\n{constant} = " in _read_source(name))


def _read_source(module: str) -> str:
    return inspect.getsource(import_module(module))
