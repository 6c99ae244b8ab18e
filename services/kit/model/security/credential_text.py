"""Recognizes credentials in text, so that a credential that a user pasted in the wrong place is never printed.

Every command loads this module, so it imports nothing but ``re`` and compiles its patterns on first use.
"""

from __future__ import annotations

import re
from typing import Final

REDACTED: Final = "[redacted]"
_USER_CREDENTIAL: Final = "the contents of a credential file"
_FORMS: Final = (
    ("a join token", r"((?i:SWMTKN)-\d-)[0-9A-Za-z-]{16,}"),
    ("an unlock key", r"((?i:SWMKEY)-\d-)[A-Za-z0-9+/]{8,}=?"),
    ("a user token", r"((?i:SWMUSR|SWMLOC)-)[0-9A-Fa-f]{8,}"),
    ("a sign-in code", r"((?i:SWMLNK)-)[0-9A-Fa-f]{8,}"),
    ("a private key", r"(-----BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY-----)(?:[A-Za-z0-9+/=\s]|\\n){16,}"),
    # The quotes around the key are optional, because a shell may remove them.
    (_USER_CREDENTIAL, r"""(\bkey\\?["']?: ?\\?["']?)[A-Za-z0-9+/]{43}=?"""),
    # This pattern matches a base64-encoded credential, which is common in CI variables.
    (_USER_CREDENTIAL, r"(eyJ0eXBlIjoic3dhcm1idXMt)(?:[A-Za-z0-9+/=\n]|\\n)+"),
)
"""Each kind of credential with its regular expression. The first group matches the prefix that isn't secret."""
_URL_PASSWORD: Final = r"(://[^/\s:@]*:)(?!(?:\{password\}|\$password)@)[^/\s@]+(?=@)"
"""Excludes the placeholders in suggested commands: that of ``db attach --env``, and the shell variable of a recipe."""
_SHORTEST: Final = 15


def redact_credentials(text: str) -> str:
    """Return text without the secret parts of tokens, keys, credential files, and URLs, even if they are truncated."""
    if len(text) >= _SHORTEST:
        for pattern in (*(pattern for _, pattern in _FORMS), _URL_PASSWORD):
            text = re.sub(pattern, rf"\1{REDACTED}", text)
    return text


def detect_credential_kind(value: str) -> str:
    """Return the kind of credential that a value is, such as "a join token", or an empty string if it is none."""
    text = value.lstrip("\ufeff \t\r\n\"'`")
    if len(text) < _SHORTEST or not text.lower().startswith(("{", "swm", "-----", "key", "eyj")):
        return ""
    if text.startswith("{") and "swarmbus-credential" in text:
        return _USER_CREDENTIAL
    return next((kind for kind, pattern in _FORMS if re.match(pattern, text)), "")
