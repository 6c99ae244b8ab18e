"""Lints the JavaScript in services/ with ``deno lint``. `make lint` runs ``python -m tests.tidy.javascript [FILE...]``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.support.paths import ROOT

BROWSER_GLOBALS = (
    "document",
    "getComputedStyle",
    "getSelection",
    "history",
    "Node",
    "requestAnimationFrame",
    "ResizeObserver",
)
"""Deno defines most web APIs but not the DOM, and its linter has no setting for globals. Add a name when you use it."""


def find_problems(files: Sequence[Path]) -> list[str]:
    """Return syntax errors, undefined names, and violations of Deno's recommended rules, which cover unused code."""
    command = [Path(sys.executable).with_name("deno"), "lint", "--no-config", "--json", "--rules-include=no-undef"]
    with tempfile.TemporaryDirectory() as cache:
        environment = {**os.environ, "DENO_DIR": cache, "DENO_NO_UPDATE_CHECK": "1"}
        done = subprocess.run([*command, *files], env=environment, stdout=subprocess.PIPE, check=False)
    report = json.loads(done.stdout)
    allowed = {f"{name} is not defined" for name in BROWSER_GLOBALS}
    problems = [f"{error['file_path']}: {error['message']}" for error in report["errors"]]
    for each in report["diagnostics"]:
        if each["message"] not in allowed:
            location = f"{each['filename'].removeprefix('file://')}:{each['range']['start']['line']}"
            problems.append(f"{location}: {each['message']} ({each['code']})")
    return problems


if __name__ == "__main__":
    files = [Path(name) for name in sys.argv[1:]] or sorted(ROOT.glob("services/**/*.js"))
    sys.exit("\n".join(find_problems(files)) or 0)
