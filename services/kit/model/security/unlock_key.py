"""The unlock key's text format, as in SwarmKit: ``SWMKEY-1-`` followed by 32 bytes in unpadded base64."""

from __future__ import annotations

import base64
import binascii

from swarmbus.kit.errors import InvalidArgument

PREFIX = "SWMKEY-1-"
KEY_BYTES = 32


def format_unlock_key(key: bytes) -> str:
    """Format a key as text, or return an empty string if there is no key."""
    return f"{PREFIX}{base64.b64encode(key).decode().rstrip('=')}" if key else ""


def parse_unlock_key(text: str) -> bytes:
    """Parse an unlock key. Raises InvalidArgument, whose message never includes the key."""
    text = text.strip()
    if not text.startswith(PREFIX):
        raise _malformed_key_error(f"the key must start with {PREFIX}")
    encoded = text.removeprefix(PREFIX)
    try:
        key = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
    except binascii.Error, ValueError:
        raise _malformed_key_error("the key is incomplete or contains invalid characters") from None
    if len(key) != KEY_BYTES:
        raise _malformed_key_error(f"the key has {len(key)} bytes instead of {KEY_BYTES}")
    return key


def _malformed_key_error(reason: str) -> InvalidArgument:
    hint = "to show the key, run `swarmctl cluster unlock-key` on a running manager"
    return InvalidArgument.at("unlock_key", f"not an unlock key: {reason}", hint=hint)
