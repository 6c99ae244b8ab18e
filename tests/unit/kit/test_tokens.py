"""Tests join tokens: SwarmKit's format, the CA bundle digest, and errors that never reveal the token."""

from __future__ import annotations

import hashlib

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.security.tokens import (
    DIGEST_DIGITS,
    SECRET_DIGITS,
    build_join_token,
    compute_root_ca_digest,
    parse_token,
    tokens_match,
)

BUNDLE = b"-----BEGIN CERTIFICATE-----\nabc\n-----END CERTIFICATE-----\n"


def test_join_token_has_swarmkit_format() -> None:
    prefix, version, digest, secret = build_join_token(compute_root_ca_digest(BUNDLE), bytes(range(16))).split("-")
    assert (prefix, version) == ("SWMTKN", "1")
    assert (len(digest), len(secret)) == (DIGEST_DIGITS, SECRET_DIGITS)


def test_join_token_digest_covers_entire_ca_bundle() -> None:
    assert int(compute_root_ca_digest(BUNDLE), 36) == int.from_bytes(hashlib.sha256(BUNDLE).digest(), "big")
    assert compute_root_ca_digest(BUNDLE) != compute_root_ca_digest(BUNDLE + BUNDLE)


def test_join_token_secret_is_zero_padded() -> None:
    token = parse_token(build_join_token(compute_root_ca_digest(BUNDLE), bytes(16)))
    assert token.secret == "0" * SECRET_DIGITS


def test_join_token_round_trips() -> None:
    text = build_join_token(compute_root_ca_digest(BUNDLE), b"\xff" * 16)
    assert str(parse_token(f"  {text}\n")) == text


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "must have the form"),
        ("SWMTKN-1-abc", "must have the form"),
        (f"OTHER-1-{'a' * 50}-{'b' * 25}", "must have the form"),
        (f"SWMTKN-2-{'a' * 50}-{'b' * 25}", "version"),
        (f"SWMTKN-1-{'a' * 49}-{'b' * 25}", "digest has 49 characters"),
        (f"SWMTKN-1-{'a' * 50}-{'b' * 24}", "secret has 24 characters"),
        (f"SWMTKN-1-{'A' * 50}-{'b' * 25}", "other than 0-9 and a-z"),
        (f"SWMTKN-1-{'a' * 50}-{'é' * 25}", "other than 0-9 and a-z"),
    ],
)
def test_malformed_join_token_error_gives_reason_and_hides_secret(text: str, reason: str) -> None:
    with pytest.raises(InvalidArgument, match=reason) as caught:
        parse_token(text)
    assert "b" * 10 not in str(caught.value)
    assert caught.value.problems[0].hint


def test_empty_join_token_never_matches() -> None:
    assert not tokens_match("", "")
    assert tokens_match("x", "x")
    assert not tokens_match("x", "y")
