"""Tests what the client sends for a Dockerfile's build on the cluster."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.features.applications.cluster_builds.dockerfile.client import create_job
from swarmbus.features.applications.cluster_builds.dockerfile.context_files import scan_context
from swarmbus.features.applications.workflows.source import app_stack_file
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.apps.app import App
from swarmbus.spec.stack.build import DockerfileOptions
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES
from tests.support.inputs.source_apps import write_files
from tests.support.running import run_async

FILES = (".log", "a.pem", "src/.log", "src/b.pem", "src/lib/c.py")


@pytest.mark.parametrize(
    ("rules", "ignored"),
    [
        ("# .log\n.\n", ""),
        ("\ufeff /.log \r\n*.pem", ".log a.pem"),
        ("**/.log", ".log src/.log"),
        ("**.pem", "a.pem src/b.pem"),
        ("./src/\n!src/lib/*.py", "src/.log src/b.pem"),
        ("!src/lib\nsrc/**", "src/.log src/b.pem src/lib/c.py"),
        ("*\n! src\n*/[a-b].pe?", ".log a.pem src/b.pem"),
    ],
)
def test_dockerignore_excludes_files(tmp_path: Path, rules: str, ignored: str) -> None:
    write_files(tmp_path, dict.fromkeys(FILES, "") | {".dockerignore": rules})
    listed = scan_context(tmp_path, tmp_path / "Dockerfile", secret_files=()).files
    assert [each for each in FILES if each not in listed] == ignored.split()


@pytest.mark.parametrize(
    ("files", "build", "uses_dockerfile"),
    [({"index.html": ""}, "auto", False), ({"index.html": ""}, "prefer-cluster", True), ({}, "auto", True)],
)
def test_dockerfile_is_detected_without_local_docker_unless_native_default_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], build: str, uses_dockerfile: bool
) -> None:
    monkeypatch.setattr(app_stack_file, "which", lambda _: None)
    monkeypatch.setattr(app_stack_file, "fetch_app", AsyncMock(return_value=App()))
    context = Mock(client=AsyncMock())
    context.client.nodes.list.return_value = [Mock(description=Mock(drivers=("docker",)))]
    for each in (context.client.services, context.client.configs, context.client.secrets, context.client.releases):
        each.list.return_value = ()
    write_files(tmp_path, files | {"Dockerfile": "FROM scratch"})
    found = run_async(app_stack_file.find_stack_file(context, tmp_path, "shop", build=build))
    assert (found.file == "Dockerfile") == uses_dockerfile


def test_context_uses_ignore_file_of_dockerfile_and_follows_no_link(tmp_path: Path) -> None:
    write_files(tmp_path, {".dockerignore": "[", "web.dockerignore": "*ignore"})
    (tmp_path / "empty").mkdir()
    (tmp_path / "link").symlink_to("..")
    assert scan_context(tmp_path, tmp_path / "web", secret_files=()).files == ["empty", "link"]
    with pytest.raises(InvalidArgument, match="dockerignore:1"):
        scan_context(tmp_path, tmp_path / "Dockerfile", secret_files=())


@pytest.mark.parametrize("flag", ["--network=host", "--security=insecure", "--mount=id=key,type=ssh"])
def test_unsupported_run_flag_is_reported_with_line(tmp_path: Path, flag: str) -> None:
    text = f"FROM scratch\nRUN echo {flag}\nrun --mount=type=cache,target=/c \\\n  {flag} true\n"
    with pytest.raises(InvalidArgument, match=f"Dockerfile:3.*{flag}"):
        create_job(DockerfileOptions(context=write_files(tmp_path, {"Dockerfile": text})), no_cache=False)


@pytest.mark.parametrize("key", ["network: host", "ssh: [default]", "privileged: true", "additional_contexts: {a: ..}"])
def test_build_key_with_host_access_is_rejected(tmp_path: Path, key: str) -> None:
    sources = [(str(tmp_path / "stack.yaml"), f"services:\n  web:\n    build:\n      {key}\n")]
    with pytest.raises(InvalidArgument, match="cannot access its host"):
        parse_stack_files(sources, "shop", {}, reader=LOCAL_FILES)
