"""Real Git repositories that push with this checkout's ``git-remote-swarmbus``."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.support.nodes.swarm import clean_environment
from tests.support.paths import ROOT


def install_helper(directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    command = (f"PYTHONPATH={ROOT}", sys.executable, "-Pm", "swarmbus.features.applications.cli.remote_helper")
    (helper := directory / "git-remote-swarmbus").write_text(f'#!/bin/sh\nexec env {shlex.join(command)} "$@"\n')
    helper.chmod(0o755)


class Repository:
    """A new repository whose remote ``swarmbus`` is an application. Its parent has the user's configuration."""

    def __init__(self, directory: Path, socket: str | Path, app: str, *, object_format: str = "sha1") -> None:
        self.directory, parent = directory, directory.parent
        directory.mkdir(exist_ok=True)
        install_helper(parent / "bin")
        (parent / "gitconfig").write_text("[user]\nname = test\nemail = test@example.org\n")
        self.environment = {
            **clean_environment(),
            "PATH": f"{parent / 'bin'}:{os.environ['PATH']}",
            "GIT_CONFIG_GLOBAL": str(parent / "gitconfig"),
            "XDG_CONFIG_HOME": str(parent / "config"),
            "SWARM_SOCKET": str(socket),
        }
        self.run(f"git init -qb main --object-format={object_format} && git remote add swarmbus swarmbus::{app}")

    def run(self, line: str, code: int = 0) -> str:
        """Run a shell command, check its exit code, and return all of its output."""
        done = subprocess.run(
            ("sh", "-ec", f"exec 2>&1; {line}"),
            cwd=self.directory,
            env=self.environment,
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout
        assert "Traceback" not in done.stdout or code, done.stdout
        return done.stdout

    def commit(self, files: Mapping[str, str]) -> str:
        """Write files, commit every change, and return the commit."""
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)
        return self.run("git add -A && git commit -q --allow-empty -m change && git rev-parse HEAD").split()[-1]
