"""Prints, as JSON, everything that programs can use in the swarmbus on ``PYTHONPATH``, which can be the previous release.

``roots`` has the exported names, the parts of the clients, and the protocol's methods. They refer to ``classes``, which
describes every class that a program can reach from them. Hidden aliases are omitted.
"""

import argparse
import dataclasses
import enum
import functools
import importlib
import inspect
import json
import re
import sys
import typing
from pathlib import Path

import msgspec

import swarmbus

SOURCE = Path(sys.argv[1], "services")
PACKAGE = "swarmbus"
PROTOCOL_METHODS = ("__aenter__", "__aiter__", "__call__", "__enter__", "__getitem__", "__iter__", "__len__")
classes = {}


def load(name):
    return importlib.import_module(f"{PACKAGE}.{name}")


def is_own(kind):
    return isinstance(kind, type) and kind.__module__.partition(".")[0] == PACKAGE


@functools.cache
def find_unimported(name):
    """Return the class that a module imports only for type checkers."""
    messages = (module for key, module in sorted(sys.modules.items()) if key.startswith(f"{PACKAGE}.kit.messages."))
    return next((getattr(owner, name) for owner in (swarmbus, *messages) if hasattr(owner, name)), None)


def list_classes(annotation, module):
    """Describe the classes that an annotation mentions, and return their keys."""
    if isinstance(annotation, str):
        found = []
        for name in re.findall(r"[A-Za-z_][\w.]*", annotation):
            value = sys.modules.get(module)
            for attribute in name.split("."):
                value = getattr(value, attribute, None)
            value = value or find_unimported(attribute)
            found += [] if isinstance(value, str) else list_classes(value, module)
        return found
    if is_own(annotation):
        return [describe_class(annotation)]
    inner = (typing.get_origin(annotation), *typing.get_args(annotation))
    return [key for each in inner if each and not isinstance(each, str) for key in list_classes(each, module)]


def describe_default(value):
    is_simple = value is None or isinstance(value, bool | int | float | str)
    return getattr(value, "value", value) if is_simple else "..."


def describe_function(function):
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name not in ("self", "cls")]
    named = [each for each in parameters if each.kind not in (each.VAR_KEYWORD, each.VAR_POSITIONAL)]
    inner = inspect.unwrap(function)
    return {
        "positional": [each.name for each in named if each.kind is not each.KEYWORD_ONLY],
        "required": [each.name for each in named if each.default is each.empty],
        "defaults": {each.name: describe_default(each.default) for each in named if each.default is not each.empty},
        "variadic": [each.kind.name for each in parameters if each not in named],
        "is_async": inspect.iscoroutinefunction(function),
        "types": list_classes(getattr(inner, "__annotations__", {}).get("return"), inner.__module__),
    }


def describe_value(value):
    if isinstance(value, property):
        return {"types": describe_function(value.fget)["types"]}
    if inspect.isfunction(value) or inspect.ismethod(value):
        return describe_function(value)
    if isinstance(value, enum.Enum):
        return {"value": value.value}
    return {"types": list_classes(value, "") if not isinstance(value, str) else []}


def is_public(owner, name):
    """0.5.0 lists its aliases in ``_old_names``."""
    return name in PROTOCOL_METHODS or not (name.startswith("_") or name in getattr(owner, "_old_names", {}))


def describe_class(kind):
    key = f"{kind.__module__}.{kind.__qualname__}"
    if key in classes:
        return key
    classes[key] = entry = {"name": kind.__name__, "bases": [base.__name__ for base in kind.__mro__[1:]]}
    names = {name for base in kind.__mro__ if is_own(base) for name in vars(base)}
    members = {name: describe_value(getattr(kind, name, None)) for name in names if is_public(kind, name)}
    for base in filter(is_own, reversed(kind.__mro__)):
        for name, annotation in inspect.get_annotations(base).items():
            if not name.startswith("_"):
                members[name] = {"types": list_classes(annotation, base.__module__)}
    entry["members"] = members
    entry["abstract"] = sorted(set(members) & set(vars(kind))) if vars(kind).get("_is_protocol") else []
    if issubclass(kind, msgspec.Struct):
        config = kind.__struct_config__
        wire_names = dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
        entry["wire"] = {wire: members.get(name, {}) for name, wire in wire_names.items()}
        entry["wire_required"] = [each.encode_name for each in msgspec.structs.fields(kind) if each.required]
        entry["tag"], entry["is_array"] = config.tag, config.array_like
    if issubclass(kind, msgspec.Struct) or dataclasses.is_dataclass(kind) or inspect.isfunction(kind.__init__):
        entry["constructor"] = describe_function(kind)
    return key


def describe_parts(path, client):
    """Return the objects that a client has as attributes, such as ``services``."""
    names = {*dir(client), *dir(swarmbus.Client), *swarmbus.Client.__annotations__}
    parts = {
        name: getattr(client, name)
        for name in names - {*PROTOCOL_METHODS}
        if is_public(client, name) and hasattr(client, name)
    }
    return {f"{path}.{name}": {"types": list_classes(type(part), "")} for name, part in parts.items()}


def describe_python_api():
    roots = {}
    for path, module in (("swarmbus", load("public")), ("drivers.api", load("agent.drivers.api"))):
        roots |= {
            f"{path}.{name}": describe_value(getattr(module, name))
            for name in module.__all__
            if is_public(module, name)
        }
    blocking = swarmbus.BlockingClient("/nonexistent.sock")
    roots |= describe_parts("Client()", swarmbus.Client("/nonexistent.sock"))
    roots |= describe_parts("BlockingClient()", blocking)
    blocking.close()
    return roots


def describe_protocol():
    return {
        method.name: {
            "kind": type(method).__name__,
            "roles": sorted(method.roles),
            **{
                part: list_classes(getattr(method, part), "")
                for part in ("request", "reply", "item")
                if hasattr(method, part)
            },
        }
        for method in load("kit.messages.registry").METHODS
    }


def describe_parser(name, parser):
    """Return the arguments of a command and its subcommands. Positional arguments are named by their index."""
    commands = {name: {}}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, inner in action.choices.items():
                commands |= describe_parser(f"{name} {word}", inner)
            continue
        for flag in action.option_strings or [f"#{sum(each.startswith('#') for each in commands[name])}"]:
            choices = None if action.choices is None else sorted(map(str, action.choices))
            commands[name][flag] = {"nargs": action.nargs, "choices": choices, "is_required": action.required}
    return commands


def describe_commands():
    registry = load("cli.framework.command_registry")
    commands = describe_parser("supervisor", load("cli.supervisor").build_argument_parser())
    for group in registry.list_command_groups():
        for command in group.load_commands():
            parser = registry.build_command_parser(group, command)
            for name in (command.name, *command.aliases):
                path = f"swarmctl {group.name}" + ("" if name == group.name else f" {name}")
                commands |= describe_parser(path, parser)
    return commands


def describe_exit_codes():
    kinds = {
        "swarmctl": load("cli.framework.exit_codes").CommandExitCode,
        "supervisor": load("kit.lifecycle.exit_codes").ExitCode,
    }
    return {program: {each.name: each.value for each in kind} for program, kind in kinds.items()}


def list_names():
    """Return the settings, environment variables, and HTTP routes."""
    names = set()
    for path in (*SOURCE.glob("*/config.py"), *SOURCE.glob("features/*/config.py")):
        module = load(".".join(path.relative_to(SOURCE).with_suffix("").parts))
        for kind in vars(module).values():
            if is_own(kind) and kind.__module__ == module.__name__:
                fields = getattr(kind, "__struct_fields__", ())
                names |= {f"variable SWARMBUS_{field.upper()}" for field in fields}
                names |= {f"setting {field}" for field in fields if path.parent.name == "supervisor"}
    text = "".join(path.read_text() for path in SOURCE.rglob("*.py"))
    names |= {f"variable {name}" for name in re.findall(r"SWARM(?:BUS|CTL)?_[A-Z_]+", text)}
    names |= {f"route {method} {path}" for method, path in re.findall(r'\(\s*"([A-Z]{3,6})",\s+"(/[^"]*)",', text)}
    return sorted(names)


assert Path(load("kit.errors").__file__).resolve().is_relative_to(SOURCE.resolve()), "imported another version"
surface = {
    "methods": describe_protocol(),  # This comes first, because it imports the modules for ``find_unimported``.
    "roots": describe_python_api(),
    "names": list_names(),
    "commands": describe_commands(),
    "exit_codes": describe_exit_codes(),
}
json.dump({**surface, "classes": classes}, sys.stdout, default=repr)
