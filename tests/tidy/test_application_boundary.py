"""Languages and web frameworks belong to the applications feature: releases names none, and the leader builds none."""

from __future__ import annotations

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
    files = [path for path in (ROOT / "services/releases").rglob("*") if path.suffix in {".py", ".js", ".md"}]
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
