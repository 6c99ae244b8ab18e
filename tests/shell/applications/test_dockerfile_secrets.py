"""Tests that a Dockerfile's build gets secret files only if ``.dockerignore`` names them."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

import pytest

from swarmbus.cli.swarmctl import main
from swarmbus.features.applications.cluster_builds.dockerfile import client
from swarmbus.features.applications.cluster_builds.dockerfile.context_files import scan_context
from swarmbus.features.applications.cluster_builds.messages import BuildKind, BuildNeeds
from swarmbus.kit.errors import FailedPrecondition
from tests.shell.applications.test_app_variables import server  # noqa: F401
from tests.support.inputs.source_apps import write_files

pytestmark = pytest.mark.usefixtures("server")
KEY = "-----BEGIN PRIVATE KEY-----\n"
SECRET = {".env": "A=1", "api/.env": "A=1", ".env.production": "A=1", ".npmrc": "_authToken=abc", "api/id": KEY}
SECRET |= {"api/pw.txt": "abc", "settings.conf": "A=1", "shell.conf": "A=1"}
STACK = """
services: {web: {build: ., env_file: [settings.conf], secrets: [pw]}}
secrets: {pw: {file: api/../api/pw.txt}}
"""
PUBLIC = {"Dockerfile": "FROM scratch", ".env.example": "A=", "api/run": "#!/bin/sh", "fixture.pem": KEY}
DOCKER = """#!/bin/sh
[ "$1" = build ] || exit 0
for context; do :; done
cd "$context" && test -x api/run && find . -type f -printf '%P\\n' > {listing}
exit 1
"""


@pytest.mark.parametrize("where", ["local", "cluster"])
@pytest.mark.parametrize(
    ("rules", "included"),
    [("", set()), ("!.env*\n!api\n!**", set()), ("!./.env\n!api/id\n!api/pw.txt", {".env", "api/id", "api/pw.txt"})],
    ids=["default", "patterns", "paths"],
)
def test_dockerfile_gets_only_named_secret_files(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    where: str,
    rules: str,
    included: set[str],
) -> None:
    listing = tmp_path / "listing"
    app = write_files(tmp_path / "shop", SECRET | PUBLIC | {"stack.yaml": STACK, ".dockerignore": rules})
    write_files(tmp_path / "bin", {"docker": DOCKER.format(listing=listing)})
    for program in (app / "api/run", tmp_path / "bin/docker"):
        program.chmod(0o755)
    for command in ("init", "add fixture.pem .env.production .npmrc api/pw.txt"):
        subprocess.run(("git", *command.split()), cwd=app, check=True, capture_output=True)

    def start_job(
        _: object, needs: BuildNeeds, job: object, root: Path, files: Sequence[str], report: object
    ) -> NoReturn:
        assert (needs.stack, needs.kind, needs.is_trusted) == ("shop", BuildKind.DOCKERFILE, True)
        listing.write_text("\n".join(files))
        raise FailedPrecondition("the build failed")

    monkeypatch.setattr(client, "start_job", start_job)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.chdir(app)
    assert main(["stack", "deploy", "--build", where, "--env-file", "shell.conf", "-c", "stack.yaml", "shop"]) != 0
    assert set(listing.read_text().split()) & {*SECRET, *PUBLIC} == {*PUBLIC, *included}
    assert "the build doesn't get files with keys or passwords: .env" in capfd.readouterr().err


def test_builder_that_skips_own_ignore_file_gets_no_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only BuildKit reads ``Dockerfile.dockerignore``."""
    listing = tmp_path / "listing"
    files = {"stack.yaml": "services: {web: {build: .}}", ".env": "A=1", "Dockerfile.dockerignore": ".env\n*.pem"}
    app = write_files(tmp_path / "shop", PUBLIC | files)
    write_files(tmp_path / "bin", {"docker": DOCKER.format(listing=listing)})
    for program in (app / "api/run", tmp_path / "bin/docker"):
        program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.chdir(app)
    assert main(["stack", "deploy", "--build", "local", "-c", "stack.yaml", "shop"]) != 0
    assert set(listing.read_text().split()) & {".env", "api/run"} == {"api/run"}


@pytest.mark.parametrize(
    ("setting", "is_secret"),
    [
        ("extraheader = AUTHORIZATION: basic abc", True),
        ("url = https://ci:abc@example.org/shop.git", True),
        ("url = https://ghp_abc@example.org/shop.git", True),
        ("url = https://github_pat_abc@example.org/shop.git", True),
        ("url = https://glpat-abc@example.org/shop.git", True),
        (f"url = https://{'a1' * 20}@example.org/shop.git", True),
        ('[url "https://ci:abc@example.org/"]', True),
        ("url = https://ann@example.org:8443/shop.git", False),
        ("url = ssh://git@example.org:22/shop.git", False),
    ],
)
def test_dockerfile_gets_git_config_only_without_credentials(tmp_path: Path, setting: str, is_secret: bool) -> None:
    app = write_files(tmp_path / "shop", {"Dockerfile": "FROM scratch", ".git/config": f"[remote]\n\t{setting}\n"})
    assert (".git/config" in scan_context(app, app / "Dockerfile", secret_files=()).files) is not is_secret
