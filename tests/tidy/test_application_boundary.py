"""Languages and web frameworks belong to the applications feature: releases names none, and the leader builds none."""

from __future__ import annotations

import ast
import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

LANGUAGE = re.compile(
    r"""(?x)\bGo\b|\bExpress\b|ALLOWED_HOSTS|(?i:(?<![a-z])(?:
        python(?!\ API|-workflows|3",\ "-m")|pip|django|flask|fastapi|starlette|werkzeug|gunicorn|uvicorn|sqlalchemy|alembic
        |node\.?js|p?npm|yarn|prisma|golang|ruby|rails|php|java|procfile|sqlite
    )(?![a-z]))"""
)
"""Excludes swarmbus's own Python API, and the command in a sample file of the dashboard's editor."""


def test_releases_name_no_language_or_framework() -> None:
    files = [path for path in (ROOT / "services/features/releases").rglob("*") if path.suffix in {".py", ".js", ".md"}]
    assert files
    assert [f"{path.relative_to(ROOT)}: {name}" for path in files for name in LANGUAGE.findall(path.read_text())] == []


@pytest.mark.parametrize(
    "text", ["may_run_django", "PYTHON_VERSION", "ALLOWED_HOSTS", "a Node.js server", "a Go module"]
)
def test_language_check_detects_identifiers_and_prose(text: str) -> None:
    assert LANGUAGE.search(text)


def test_release_checks_load_no_builder_planner_or_command() -> None:
    code = "import sys, swarmbus.features.applications.release_checks; print(*sys.modules)"
    modules = subprocess.check_output((sys.executable, "-c", code), text=True).split()
    assert "swarmbus.features.applications.core.log_hints" in modules
    assert [name for name in modules if re.match(r"swarmbus.*\.(builders|packages|planning|cli)\b", name)] == []


def test_deploy_command_loads_no_cryptography_or_control_api() -> None:
    code = "import sys, swarmbus.features.applications.cli.deploy; print(*sys.modules)"
    modules = subprocess.check_output((sys.executable, "-c", code), text=True).split()
    assert [name for name in modules if re.match(r"cryptography|swarmbus.*\.control\.services", name)] == []


def test_releases_interface_does_not_grow() -> None:
    """Extend an exported operation or type instead of exporting another helper."""
    files = list((ROOT / "services/features/releases/interface").rglob("[!_]*.py"))
    statements = [each for path in files for each in ast.parse(path.read_text()).body]
    assert all(
        isinstance(each, ast.Expr | ast.ImportFrom) or ast.unparse(each).startswith("__all__ =") for each in statements
    )
    imports = [each for each in statements if isinstance(each, ast.ImportFrom) and each.module != "__future__"]
    names, sources = sum(len(each.names) for each in imports), {each.module for each in imports}
    assert (len(files), names, len(sources)) == (7, 76, 35)
