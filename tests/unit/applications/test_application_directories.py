"""Tests for packaging a directory: which files are uploaded, which are rejected, and that chunks are reproducible."""

from __future__ import annotations

import json
import os
import subprocess
import tarfile
from pathlib import Path
from typing import Any

import pytest

from swarmbus.features.applications.builders import source_files as folders
from swarmbus.features.applications.builders.source_files import list_application_files, list_excluded_secret_files
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import Platform
from tests.support.inputs.source_apps import pack_application


def write(folder: Path, **files: str) -> Path:
    for name, content in files.items():
        path = folder / name.replace("__", "/").replace("_DOT_", ".")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
    return folder


def git(folder: Path, *arguments: str) -> None:
    identity = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "protocol.file.allow=always")
    subprocess.run(("git", "-C", str(folder), *identity, *arguments), check=True, capture_output=True)


def rejection(folder: Path, *include: str) -> str:
    with pytest.raises(InvalidArgument) as caught:
        list_application_files(folder, include)
    return str(caught.value)


def test_deploy_from_git_checkout_uploads_git_listed_files_except_env_files(tmp_path: Path) -> None:
    write(tmp_path, app_DOT_py="", lib__new="", dist__a="", dist__deep__b="", _DOT_gitignore="dist\n", gone="")
    write(tmp_path, _DOT_env="", _DOT_env_DOT_example="", lib___DOT_env_DOT_local="", Procfile="", stack_DOT_yaml="")
    git(tmp_path, "init", "-q")
    git(tmp_path, "add", "app.py", "gone", ".env")
    (tmp_path / "gone").unlink()
    assert list_application_files(tmp_path) == [".env.example", ".gitignore", "app.py", "lib/new"]
    assert list_application_files(tmp_path, ["dist/deep"]) == [
        ".env.example",
        ".gitignore",
        "app.py",
        "dist/deep/b",
        "lib/new",
    ]
    assert list_application_files(tmp_path / "lib") == ["new"], "a subdirectory of a checkout must use git's file list"
    write(tmp_path, dist___DOT_env="")
    assert "dist/.env" not in list_application_files(tmp_path, ["dist"])


def test_deploy_skips_private_keys_unless_explicitly_included_or_tracked_by_git(tmp_path: Path) -> None:
    key = "-----BEGIN PRIVATE KEY-----\nMIIB\n"
    write(tmp_path, app_DOT_py="", id_rsa=key, certs__site_DOT_pem=key, _DOT_env="")
    assert list_application_files(tmp_path) == ["app.py"]
    assert list_excluded_secret_files(tmp_path) == [".env", "certs/site.pem", "id_rsa"]
    assert list_application_files(tmp_path, ["certs"]) == ["app.py", "certs/site.pem"]
    assert list_excluded_secret_files(tmp_path, ["certs"]) == [".env", "id_rsa"]
    git(tmp_path, "init", "-q")
    git(tmp_path, "add", "certs")
    assert list_application_files(tmp_path) == ["app.py", "certs/site.pem"], "a file that git tracks must be included"
    assert list_excluded_secret_files(tmp_path) == [".env", "id_rsa"]
    write(tmp_path, _DOT_gitignore=".env\n")
    assert list_excluded_secret_files(tmp_path) == ["id_rsa"], "ignored files must not be reported"


def test_env_and_terraform_state_files_are_skipped_unless_explicitly_included(tmp_path: Path) -> None:
    settings = [
        "prod.env",
        "secrets.env",
        "PROD.ENV",
        "prod.env.local",
        ".env-prod",
        ".env_local",
        ".envrc",
        ".envrc.local",
        ".flaskenv",
        ".dev.vars",
        "terraform.tfstate",
        "terraform.tfstate.backup",
        "prod.auto.tfvars",
        "secrets.toml",
        "local.settings.json",
        "conf/db.env",
    ]
    ordinary = [
        "env",
        "env.py",
        "app.env.js",
        "environment.yml",
        "example.env",
        "prod.env.example",
        "secrets.py",
        "main.tf",
    ]
    (tmp_path / "conf").mkdir()
    for name in (*settings, *ordinary):
        (tmp_path / name).write_text("API_TOKEN=made-up\n")
    assert (list_application_files(tmp_path), list_excluded_secret_files(tmp_path)) == (
        sorted(ordinary),
        sorted(settings),
    )
    git(tmp_path, "init", "-q")
    git(tmp_path, "add", ".")
    assert list_application_files(tmp_path, ["conf"]) == sorted(ordinary)
    assert list_application_files(tmp_path, ["./conf/db.env"]) == sorted([*ordinary, "conf/db.env"])


def test_gitignore_applies_outside_checkout(tmp_path: Path) -> None:
    write(tmp_path, _DOT_gitignore="*.log\n!keep.log\n/data/\n", lib___DOT_gitignore="local.py\n")
    write(tmp_path, a_DOT_log="", keep_DOT_log="", data__a="", lib__data__a="", lib__local_DOT_py="", local_DOT_py="")
    (tmp_path / ":odd é.log").write_text("")
    assert list_application_files(tmp_path) == [".gitignore", "keep.log", "lib/.gitignore", "lib/data/a", "local.py"]
    assert "data/a" in list_application_files(tmp_path, ["data"])
    assert not (tmp_path / ".git").exists()


def test_virtual_environment_with_any_name_is_skipped(tmp_path: Path) -> None:
    write(tmp_path, app_DOT_py="", env__pyvenv_DOT_cfg="", env__bin__activate="", environs__a="")
    (tmp_path / "env/bin/python").symlink_to("/usr/bin/python3")
    assert list_application_files(tmp_path) == ["app.py", "environs/a"]
    git(tmp_path, "init", "-q")
    assert list_application_files(tmp_path) == ["app.py", "environs/a"]


def test_dotenv_variant_is_uploaded_when_explicitly_included(tmp_path: Path) -> None:
    write(tmp_path, app_DOT_py="", _DOT_env="", _DOT_env_DOT_production="")
    assert list_application_files(tmp_path, ["."]) == ["app.py"]
    assert list_application_files(tmp_path, [".env.production", ".env"]) == [".env.production", "app.py"]


def test_deployment_files_of_workspace_members_are_not_uploaded(tmp_path: Path) -> None:
    write(tmp_path, package_DOT_json='{"workspaces": ["web"]}', web__package_DOT_json="{}", docs__stack_DOT_yaml="")
    write(tmp_path, web__stack_DOT_yaml="", web__Procfile="")
    assert list_application_files(tmp_path) == ["docs/stack.yaml", "package.json", "web/package.json"]
    assert "package.json" in list_application_files(write(tmp_path, package_DOT_json="invalid"))


def test_directory_with_only_procfile_can_be_deployed(tmp_path: Path) -> None:
    assert list_application_files(write(tmp_path, Procfile="web: serve")) == ["Procfile"]


def test_cluster_credentials_are_skipped(tmp_path: Path) -> None:
    write(tmp_path, app_DOT_py='PREFIX = "SWMTKN-1-"', ci='{"type":"swarmbus-credential","user":"ci"}')
    write(tmp_path, token=f"SWMTKN-1-{'a' * 50}-{'b' * 25}\n", unlock=f"SWMKEY-1-{'A' * 43}\n")
    assert list_excluded_secret_files(tmp_path) == ["ci", "token", "unlock"]


def test_submodule_is_included_once_fetched(tmp_path: Path) -> None:
    inner, outer, clone = tmp_path / "inner", tmp_path / "outer", tmp_path / "clone"
    for each in (inner, outer):
        write(each, a="1")
        git(each, "init", "-q")
        git(each, "add", "a")
        git(each, "commit", "-qm", "a")
    git(outer, "submodule", "add", "-q", str(inner), "sub")
    git(outer, "commit", "-qm", "b")
    assert list_application_files(outer) == [".gitmodules", "a", "sub/a"]
    git(tmp_path, "clone", "-q", str(outer), str(clone))
    assert "git submodule update --init" in rejection(clone)


def test_deploy_outside_git_uploads_everything_except_dependency_and_cache_directories(tmp_path: Path) -> None:
    write(tmp_path, app_DOT_py="", node_modules__a="", _DOT_venv__b="", sub__venv__c="")
    (tmp_path / "sub/__pycache__").mkdir()
    (tmp_path / "sub/__pycache__/d.pyc").write_text("")
    assert list_application_files(tmp_path) == ["app.py"]
    assert list_application_files(tmp_path, ["node_modules"]) == ["app.py", "node_modules/a"]


def test_all_unsupported_files_are_listed_together_in_one_error(tmp_path: Path) -> None:
    write(tmp_path, big_DOT_bin="version https://git-lfs.github.com/spec/v1\noid sha256:00\n")
    (tmp_path / "inside").symlink_to("big.bin")
    (tmp_path / "etc").symlink_to("/etc")
    (tmp_path / "up").symlink_to("../other")
    os.mkfifo(tmp_path / "pipe")
    message = rejection(tmp_path)
    assert "inside" not in message
    for expected in (
        "big.bin: was not fetched by Git LFS",
        "etc: is a symlink that points outside",
        "up: is a symlink that points outside",
        "pipe: is not a regular file",
    ):
        assert expected in message
    assert "x-include: is not in the build context" in rejection(tmp_path, "../other")
    assert "there are no files" in rejection(write(tmp_path / "empty", _DOT_env=""))


def test_application_size_and_file_count_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, data__a="x" * 3000, b="x")
    monkeypatch.setattr(folders, "BYTES_MAX", 2000)
    monkeypatch.setattr(folders, "FILES_MAX", 1)
    message = rejection(tmp_path)
    assert "Largest entries: data" in message
    assert "the application has 2 files, but the limit is 1" in message


def chunks(folder: Path) -> list[str]:
    return packed(folder)[0]


def packed(folder: Path, **pythons: Path) -> tuple[list[str], Any]:
    """Return an application's chunks, and its description of them."""
    with (
        pack_application(folder, pythons=pythons) as program,
        program.open_archive() as file,
        tarfile.open(fileobj=file) as archive,
    ):
        contents = archive.extractfile("manifest.json")
        assert contents is not None
        image = json.load(contents)[0]
        config = archive.extractfile(image["Config"])
        assert config is not None
        assert len(set(archive.getnames())) == len(archive.getnames())
        return list(image["Layers"]), json.load(config)["program"]


def test_upload_chunks_are_reproducible_and_changing_one_file_changes_one_chunk(tmp_path: Path) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    for number in range(60):
        for each in (one, other):
            write(each, **{f"f{number:02}": str(number) * 30_000})
    os.utime(other / "f01", (1, 1))
    with pack_application(one) as first, pack_application(other) as second:
        assert first.image_id == second.image_id
    before = chunks(one)
    assert len(before) > 3
    (other / "f30").write_text("changed")
    after = chunks(other)
    assert len(set(before) ^ set(after)) == 2
    (other / "f30").chmod(0o755)
    assert chunks(other) != after


def test_multi_architecture_package_shares_common_layers(tmp_path: Path) -> None:
    app = write(tmp_path / "app", run="")
    own, other = write(tmp_path / "own", bin__python="x"), write(tmp_path / "other", bin__python="y")
    layers, alone = packed(app, x86_64=own)
    assert alone == {"app": [digest(layers[0])], "python": [digest(layers[1])]}, (
        "the format must be readable by nodes of all versions"
    )
    layers, both = packed(app, x86_64=own, aarch64=other)
    assert both == [
        {"architecture": "x86_64", **alone},
        {**alone, "architecture": "aarch64", "python": [digest(layers[2])]},
    ]
    assert len(layers) == 3
    with pack_application(app, pythons={"x86_64": own, "aarch64": other}) as program:
        assert [each.architecture for each in program.platforms] == ["x86_64", "aarch64"]


def digest(path: str) -> str:
    return path.removeprefix("blobs/").replace("/", ":")


def test_compiled_executable_restricts_platforms(tmp_path: Path) -> None:
    write(tmp_path, script="#!/bin/sh\n")
    (tmp_path / "script").chmod(0o755)
    assert platforms(tmp_path) == ()
    head = bytearray(b"\x7fELF\x02\x01" + bytes(14))
    head[18] = 183
    (tmp_path / "server").write_bytes(head)
    (tmp_path / "server").chmod(0o755)
    assert platforms(tmp_path) == (Platform(os="linux", architecture="arm64"),)


def platforms(folder: Path) -> tuple[Platform, ...]:
    with pack_application(folder) as program:
        return program.platforms


def test_override_files_are_uploaded_only_if_included(tmp_path: Path) -> None:
    for name in "index.html", "stack.prod.yaml", "compose.override.yml":
        (tmp_path / name).write_text("text")
    assert list_application_files(tmp_path) == ["index.html"]
    assert list_application_files(tmp_path, ["stack.prod.yaml"]) == ["index.html", "stack.prod.yaml"]
