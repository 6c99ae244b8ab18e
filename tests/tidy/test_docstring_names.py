"""Checks that the docstrings name only classes that exist."""

from __future__ import annotations

import ast
import builtins
import re

from tests.tidy.test_project_conventions import ROOT, python_files

CLASS_NAME = re.compile(r"\b(?:[A-Z][a-z]+){2,}\b|(?<=``)[A-Z][a-z]+(?=``)")
"""A name in CamelCase, or a capitalized word that is marked as code."""
EXTERNAL = {
    "GitHub", "MarkupSafe", "MessagePack", "OpenTelemetry", "SwarmKit", "WebSocket",
    "CanRemoveMember", "IsTaskDirty",  # SwarmKit functions
    "ControlMaster", "EnvironmentFile", "FileDescriptorStoreMax", "PrivateTmp",  # ssh and systemd settings
    "DelegateSubgroup",  # a systemd setting
    "JavaScript", "TypeScript",
}  # fmt: skip  # several items per line


def test_docstrings_name_only_existing_classes() -> None:
    known, mentions = {*dir(builtins), *EXTERNAL}, []
    for path in python_files("services"):
        source = path.read_text()
        code = source.splitlines()
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Expr(value=ast.Constant(value=str(text)), lineno=first, end_lineno=int(last)):
                    mentions += [(f"{path.relative_to(ROOT)}:{first}", name) for name in CLASS_NAME.findall(text)]
                    code[first - 1 : last] = [""] * (last - first + 1)
        known.update(re.findall(r"\w+", "\n".join(code)))
    stale = [f"{where}: {name}" for where, name in mentions if known.isdisjoint({name, name.removesuffix("s")})]
    assert stale == [], "fix these names, or add those of other projects to EXTERNAL"
