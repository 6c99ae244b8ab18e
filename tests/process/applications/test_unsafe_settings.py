"""Deploys a Django site whose settings fall back to development values, and follows the printed commands."""

from __future__ import annotations

import re
import secrets
import shlex
from functools import partial
from pathlib import Path

from tests.process.applications.test_deployment_hints import DJANGO, NEEDS_PYTHON, environment
from tests.process.applications.test_detected_applications import deploy, node, pytestmark
from tests.support.inputs.source_apps import write_files
from tests.support.nodes.swarm import SwarmNode, run_swarmctl

__all__ = ["environment", "node", "pytestmark"]
SETTINGS = """import os
SECRET_KEY = os.environ.get("SECRET_KEY", "hunter2")
DEBUG = os.environ.get("DEBUG", "True") == "True"
ALLOWED_HOSTS = os.environ.get("SITE_HOSTS", "").split()
ROOT_URLCONF = "shop.urls"
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
"""


@NEEDS_PYTHON
def test_debug_mode_is_issue_until_printed_command_has_run(
    node: SwarmNode, tmp_path: Path, environment: dict[str, str]
) -> None:
    files = DJANGO | {"shop/settings.py": SETTINGS, "requirements.txt": "django\ngunicorn"}
    directory = write_files(tmp_path / "unsafe", files)
    swarmctl = partial(run_swarmctl, "-s", node.control_socket)

    def follow_last_line(output: str) -> str:
        command = re.fullmatch(r"  hint: run `swarmctl (.*)`", output.splitlines()[-1])[1]
        issue = swarmctl("why", "unsafe").stdout
        assert "DEBUG = True" in issue
        assert command in issue
        assert "hunter2" not in issue + output
        return command.replace("$(openssl rand -hex 32)", secrets.token_hex())

    rejected = deploy(node, directory, code=1, **environment)
    assert "is not safe to expose" in rejected
    assert rejected.splitlines()[-1].startswith("    swarmctl deploy --setup")
    assert "SITE_HOSTS=" in swarmctl("why", "unsafe").stdout
    # The host alone makes the release succeed.
    host = f"SITE_HOSTS={node.remote_api.partition(':')[0]}"
    unsafe = swarmctl("env", "set", "unsafe", host, "--stable=0s")
    fixed = swarmctl(*shlex.split(follow_last_line(unsafe.stderr)), "--stable=0s")
    assert (unsafe.returncode, fixed.returncode) == (0, 0)
    assert "WARNING" not in fixed.stderr
    assert "DEBUG" not in swarmctl("why", "unsafe").stdout
