"""Redacts sensitive values before they leave the cluster in a support bundle. This module does no I/O.

Invariant: the output never contains join tokens, credentials, keys, the contents of configs and resources, the values
of environment variables, labels, or driver options, command arguments, HTTP headers, or logins in URLs. Names, numbers,
and states are kept.
"""

from __future__ import annotations

import re
from typing import Any

from swarmbus.kit.model.languages.flatten import REDACTED, REGISTRY_AUTH

SECRET_KEYS = frozenset(
    {
        REGISTRY_AUTH,
        "data",
        "payload",
        "ca_key",
        "signing_ca_key",
        "unlock_key",
        "join_tokens",
        "certificate",
        "public_key",
        "before",
        "after",
    }
)
"""Fields that are redacted entirely."""
VALUE_KEYS = frozenset({"labels", "options", "driver_options", "volume_driver_options", "context", "metrics"})
"""Mappings whose keys are kept and whose values are redacted."""
LINE_KEYS = frozenset({"env"})
"""Fields that contain lists of ``NAME=value`` entries. The names are kept and the values are redacted."""
COMMAND_KEYS = frozenset({"command", "test"})
"""Argument lists of which only the first item (the executable, or the health check type) is kept."""
ARGUMENT_KEYS = frozenset({"args", "request_headers", "response_headers"})
"""Lists of arguments or HTTP headers that are redacted entirely."""
_LOGIN = re.compile(r"(?<=:)//[^/\s@]+@")
"""The user name and optional password in a URL such as ``https://ana:secret@ca.example``."""


def redact_secrets(value: Any, key: str = "") -> Any:
    """Return a copy of a JSON-compatible value with its secrets redacted.

    ``key`` is the name of the field that holds it.
    """
    if key in SECRET_KEYS and value:
        return REDACTED
    if key in LINE_KEYS and isinstance(value, list):
        return [f"{str(line).partition('=')[0]}={REDACTED}" for line in value]
    if key in COMMAND_KEYS and isinstance(value, list):
        return [*value[:1], *([REDACTED] if len(value) > 1 else [])]
    if key in ARGUMENT_KEYS and isinstance(value, list):
        return [REDACTED] * bool(value)
    if key in VALUE_KEYS and isinstance(value, dict):
        return dict.fromkeys(value, REDACTED)
    if isinstance(value, dict):
        return {name: redact_secrets(each, name) for name, each in value.items()}
    if isinstance(value, list):
        return [redact_secrets(each) for each in value]
    return _LOGIN.sub(f"//{REDACTED}@", value) if isinstance(value, str) else value
