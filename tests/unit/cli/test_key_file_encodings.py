"""Tests that credentials and keys are read in the encodings that Windows programs write."""

from __future__ import annotations

import io
import sys
from pathlib import Path

import pytest

from swarmbus.cli.framework.saved_contexts import _load_contexts
from swarmbus.cli.subcommands.cluster import _read_pem_file
from swarmbus.client.credential import Credential, encode_credential, read_credential
from swarmbus.client.external_ca import read_external_ca
from swarmbus.kit.model.ids import ClusterId
from swarmbus.kit.model.security.certificates import find_certificate_problem
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.runtime.text_files import decode_text, read_input_line
from swarmbus.web.shell.app import _read_token_file

with_encodings = pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])


def encode_with_mark(text: str, encoding: str) -> bytes:
    return f"\ufeff{text}".encode(encoding)


@with_encodings
def test_credential_with_byte_order_mark_is_read(encoding: str) -> None:
    credential = Credential(
        user="zoë", role=UserRole.VIEWER, cluster_id=ClusterId("c"), ends_at=1.0, secret=b"k", roots=b"", managers=()
    )
    assert read_credential(encode_with_mark(f"{encode_credential(credential)}\r\n", encoding), "file") == credential


@with_encodings
def test_key_and_context_files_with_byte_order_mark_are_read(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "file"
    file.write_bytes(encode_with_mark("key\r\n", encoding))
    signer = read_external_ca(f"url=https://ca.example,cacert={file},authkey={file}")
    assert signer.ca_cert == _read_pem_file(str(file)) == b"key\r\n"
    assert signer.options["auth_key"] == _read_token_file(file) == "key"
    file.write_bytes(encode_with_mark('{"addresses": {"a": "b"}, "current": "a"}', encoding))
    assert _load_contexts(str(file))[:2] == ({"a": "b"}, "a")


@with_encodings
def test_input_lines_with_byte_order_mark_are_read(monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    stream = io.BufferedReader(io.BytesIO(encode_with_mark("token\r\nkey\r\n", encoding)))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(stream, encoding="utf-8"))
    assert [read_input_line().strip() for _ in range(2)] == ["token", "key"]


@pytest.mark.parametrize("text", ["a\0", "\0TOKEN=one\n", "p\0ssword1\n", "\0\0\0\0KEY=one\n"])
def test_null_byte_does_not_change_encoding(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(text.encode())), encoding="utf-8"))
    assert decode_text(text.encode()) == read_input_line() == text


def test_certificate_secret_in_utf16_is_rejected_with_its_encoding() -> None:
    assert "UTF-16" in find_certificate_problem("-----BEGIN CERTIFICATE-----\n".encode("utf-16"))
