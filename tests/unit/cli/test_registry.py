"""Tests for reading registry credentials from Docker's configuration."""

from __future__ import annotations

import base64
import json
import os
from pathlib import Path

import pytest

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.spec.registry import HUB, get_image_registry, load_registry_auth


@pytest.mark.parametrize(
    ("image", "registry"),
    [
        ("redis:7", HUB),
        ("library/redis", HUB),
        ("docker.io/library/redis", HUB),
        ("ghcr.io/a/b:1", "ghcr.io"),
        ("localhost/a", "localhost"),
        ("registry:5000/a", "registry:5000"),
    ],
)
def test_registry_is_derived_from_image(image: str, registry: str) -> None:
    assert get_image_registry(image) == registry


def read(encoded: str) -> dict[str, str]:
    found: dict[str, str] = json.loads(base64.urlsafe_b64decode(encoded))
    return found


def test_credentials_are_read_from_docker_config(tmp_path: Path) -> None:
    auths = {"ghcr.io": {"auth": base64.b64encode(b"ann:pa:ss").decode()}, HUB: {"identitytoken": "t"}}
    (tmp_path / "config.json").write_text(json.dumps({"auths": auths}))
    environment = {"DOCKER_CONFIG": str(tmp_path)}
    assert read(load_registry_auth("ghcr.io/x", environment)) == {
        "username": "ann",
        "password": "pa:ss",
        "serveraddress": "ghcr.io",
    }
    assert read(load_registry_auth("redis", environment))["identitytoken"] == "t"
    assert load_registry_auth("quay.io/x", environment) == ""
    assert load_registry_auth("redis", {"HOME": str(tmp_path / "nobody")}) == ""


@pytest.mark.parametrize(
    "key", ["reg.example.org:5000", "https://reg.example.org:5000", "http://reg.example.org:5000/v2/"]
)
def test_docker_config_can_identify_registry_by_url(key: str, tmp_path: Path) -> None:
    auths = {key: {"auth": base64.b64encode(b"ann:pass").decode()}}
    (tmp_path / "config.json").write_text(json.dumps({"auths": auths}), encoding="utf-8-sig")
    environment = {"DOCKER_CONFIG": str(tmp_path)}
    assert read(load_registry_auth("reg.example.org:5000/x:1", environment))["username"] == "ann"
    assert load_registry_auth("example.org/x:1", environment) == ""


def test_credential_helper_is_used_when_configured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    helper = tmp_path / "docker-credential-box"
    helper.write_text(
        "#!/bin/sh\nread name\n[ $name = ghcr.io ] || { echo credentials not found in native keychain; exit 1; }\n"
        """echo '{"Username": "ann", "Secret": "hush"}'\n"""
    )
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    (tmp_path / "config.json").write_text('{"credsStore": "box", "credHelpers": {"quay.io": "missing"}}')
    environment = {"DOCKER_CONFIG": str(tmp_path)}
    assert read(load_registry_auth("ghcr.io/x", environment))["password"] == "hush"
    assert load_registry_auth("other.io/x", environment) == ""
    with pytest.raises(FailedPrecondition, match="failed to run Docker credential helper docker-credential-missing"):
        load_registry_auth("quay.io/x", environment)


def test_unreadable_docker_config_is_reported(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{")
    with pytest.raises(FailedPrecondition, match="cannot read the Docker configuration"):
        load_registry_auth("redis", {"DOCKER_CONFIG": str(tmp_path)})
    for wrong in ('{"auths": []}', '{"auths": {"a.io": {"auth": 5}}}', "[]", '{"auths": {"a.io": {"auth": "////"}}}'):
        (tmp_path / "config.json").write_text(wrong)
        with pytest.raises(FailedPrecondition, match="cannot read the Docker configuration"):
            load_registry_auth("a.io/x", {"DOCKER_CONFIG": str(tmp_path)})
    for nothing in ('{"auths": null}', '{"auths": {"a.io": null}}', '{"auths": {"a.io": {}}, "credHelpers": null}'):
        (tmp_path / "config.json").write_text(nothing)
        assert load_registry_auth("a.io/x", {"DOCKER_CONFIG": str(tmp_path)}) == ""
