"""Infers the packages of a Python application that has no dependency file."""

from __future__ import annotations

import ast
import sys
from pathlib import Path
from typing import Final

from swarmbus.spec.apps.needs.source_text import read_source_text
from swarmbus.spec.apps.python import parse_module
from swarmbus.spec.apps.source_tree import find_source_files

_SAME_NAMES: Final = (
    *("django", "fastapi", "flask", "flask_bcrypt", "flask_cors", "flask_login", "flask_mail", "flask_migrate"),
    *("flask_restful", "flask_sqlalchemy", "flask_wtf", "httpx", "jinja2", "markupsafe", "numpy", "pandas", "pydantic"),
    *("pymongo", "redis", "requests", "sqlalchemy", "sqlmodel", "starlette", "streamlit", "uvicorn", "werkzeug"),
    "wtforms",
)
_PACKAGES: Final = {
    **{each: each.replace("_", "-") for each in _SAME_NAMES},
    "PIL": "pillow",
    "dotenv": "python-dotenv",
    "psycopg2": "psycopg2-binary",
    "rest_framework": "djangorestframework",
    "yaml": "pyyaml",
}
"""The package of each module. Other names are never guessed, because anyone can publish a package under them."""


def list_imported_packages(directory: Path) -> tuple[list[str], list[str]]:
    """Return the packages that an application certainly imports, and the modules whose packages are unknown."""
    files = find_source_files(directory, ".py")
    modules: set[str] = set()
    for node in (x for file in files for x in ast.walk(parse_module(read_source_text(directory / file)))):
        if isinstance(node, ast.Import):
            modules.update(each.name.partition(".")[0] for each in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            modules.add(node.module.partition(".")[0])
    modules -= {part for file in files for part in file.with_suffix("").parts} | sys.stdlib_module_names
    return sorted(_PACKAGES[each] for each in modules & _PACKAGES.keys()), sorted(modules - _PACKAGES.keys())
