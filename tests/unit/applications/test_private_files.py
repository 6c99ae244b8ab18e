"""Tests that key and password files are detected, and that code that only mentions them isn't."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.features.applications.builders.sensitive_files import contains_credentials
from swarmbus.features.applications.builders.source_files import list_application_files

PEM_TEMPLATE = "-----BEGIN {} KEY-----\nMIIB\n"
KEY = PEM_TEMPLATE.format("RSA PRIVATE")


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("id_rsa", PEM_TEMPLATE.format("OPENSSH PRIVATE")),
        ("deploy", "\n" + PEM_TEMPLATE.format("PRIVATE")),
        ("site.pem", "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n" + KEY),
        ("account.json", '{"type": "service_account", "private_key": "' + KEY.replace("\n", "\\n") + '"}'),
        ("site.key", "\0\x10" + KEY),
        ("mine.ppk", "PuTTY-User-Key-File-3: ssh-ed25519"),
        ("site.P12", "x"),
        (".npmrc", "//registry.example.org/:_authToken=npm_123"),
        (".netrc", "machine example.org login ana password sesame"),
        (".pypirc", "[pypi]\nusername = ana\npassword = sesame"),
        ("credentials", "[default]\naws_secret_access_key = abc"),
        ("config.json", '{"auths": {"registry.example.org": {"auth": "YW5hOnNlc2FtZQ=="}}}'),
        ("kubeconfig.yaml", "users:\n- user:\n    client-key-data: LS0t"),
    ],
)
def test_file_containing_credentials_is_detected(tmp_path: Path, name: str, content: str) -> None:
    for encoding in "utf-8", "utf-8-sig", "utf-16":
        (tmp_path / name).write_text(content, encoding=encoding)
        assert contains_credentials(tmp_path / name), encoding


def test_npmrc_without_credentials_is_uploaded(tmp_path: Path) -> None:
    (tmp_path / ".npmrc").write_text("always-auth=true\nnode-options=--trace-warnings\n//a/:_authToken=${NPM_TOKEN}\n")
    assert list_application_files(tmp_path) == [".npmrc"]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("keys.py", f'KEY_START = "{KEY}"'),
        ("site.pem", "-----BEGIN CERTIFICATE-----\nMIIB\n"),
        ("id_rsa.pub", "ssh-rsa AAAA ana@example.org"),
        ("public.pem", PEM_TEMPLATE.format("PUBLIC")),
        (".npmrc", "registry=https://registry.example.org\n//registry.example.org/:_authToken=${NPM_TOKEN}"),
        ("config.json", '{"auth": {"mode": "none"}, "title": "shop"}'),
        ("config", "title: shop"),
        ("empty", ""),
    ],
)
def test_file_that_only_mentions_credentials_is_not_flagged(tmp_path: Path, name: str, content: str) -> None:
    (tmp_path / name).write_text(content)
    assert not contains_credentials(tmp_path / name)


def test_credential_scan_skips_symlinks_and_directories(tmp_path: Path) -> None:
    (tmp_path / "id_rsa").write_text(KEY)
    (tmp_path / "link").symlink_to("id_rsa")
    assert not contains_credentials(tmp_path / "link")
    assert not contains_credentials(tmp_path)
