"""Join tokens, in SwarmKit's format: ``SWMTKN-1-<digest of the root bundle>-<secret>``, with both parts in base 36.

The digest covers the entire PEM bundle as it's stored and sent, so that an attacker can't append a root CA in transit.
"""

from __future__ import annotations

import hashlib
import hmac

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.value import Value

PREFIX = "SWMTKN"
VERSION = "1"
DIGEST_DIGITS = 50
SECRET_DIGITS = 25
SECRET_BYTES = 16
_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyz"
_FORM = f"{PREFIX}-{VERSION}-<{DIGEST_DIGITS} characters>-<{SECRET_DIGITS} characters>"


class Token(Value):
    """The parts of a join token."""

    digest: str
    """Identifies the root CA that the joining node must verify."""
    secret: str
    """Determines the node's role. Only the CA process knows which role it grants."""

    def __str__(self) -> str:
        return f"{PREFIX}-{VERSION}-{self.digest}-{self.secret}"


def compute_root_ca_digest(bundle: bytes) -> str:
    """Return the digest of a PEM root bundle, as it appears in tokens."""
    return _encode_base36(hashlib.sha256(bundle).digest(), DIGEST_DIGITS)


def build_join_token(digest: str, entropy: bytes) -> str:
    """Return a join token for the root CA with this digest. ``entropy`` must be 16 new random bytes."""
    assert len(entropy) == SECRET_BYTES, "a join secret requires 16 bytes"
    return str(Token(digest=digest, secret=_encode_base36(entropy, SECRET_DIGITS)))


def parse_token(text: str) -> Token:
    """Parse a join token. Raises InvalidArgument, whose message never includes the token."""
    parts = text.strip().split("-")
    if len(parts) != 4 or parts[0] != PREFIX:
        raise _malformed_token_error(f"the token must have the form {_FORM}")
    _, version, digest, secret = parts
    if version != VERSION:
        raise _malformed_token_error(
            f"the token's version is {version[:8]!r}, but this swarmbus supports version {VERSION}"
        )
    for name, part, length in (("digest", digest, DIGEST_DIGITS), ("secret", secret, SECRET_DIGITS)):
        if len(part) != length:
            raise _malformed_token_error(f"the token's {name} has {len(part)} characters instead of {length}")
        if any(c not in _DIGITS for c in part):
            raise _malformed_token_error(f"the token's {name} has characters other than 0-9 and a-z")
    return Token(digest=digest, secret=secret)


def tokens_match(presented: str, expected: str) -> bool:
    """Compare two tokens in constant time. An empty token never matches."""
    equal = hmac.compare_digest(presented.encode(), expected.encode())
    return equal and bool(expected)


def _malformed_token_error(reason: str) -> InvalidArgument:
    hint = "copy the entire token from `swarmctl cluster inspect` on a manager"
    return InvalidArgument.at("join_token", f"not a join token: {reason}", hint=hint)


def _encode_base36(data: bytes, digits: int) -> str:
    number = int.from_bytes(data, "big")
    text = ""
    while number:
        number, digit = divmod(number, 36)
        text = _DIGITS[digit] + text
    return text.rjust(digits, "0")
