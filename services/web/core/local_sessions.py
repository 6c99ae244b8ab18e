"""The sign-in codes and tokens of ``swarmctl dashboard``. They exist only in memory, so they end with the command."""

from __future__ import annotations

from swarmbus.kit.model.security.users import hash_token

LOCAL_TOKEN_PREFIX = "SWMLOC-"
CODE_TTL_S = 600.0
ENTRIES_MAX = 100
"""The maximum number of codes, and of tokens. A new one replaces the oldest."""


class LocalSessions:
    def __init__(self) -> None:
        self._codes: dict[bytes, float] = {}
        """The time at which each code expires, by its digest."""
        self._tokens: list[bytes] = []

    def add_code(self, entropy: bytes, now: float) -> str:
        """Return a new single-use code."""
        code = entropy.hex()
        self._codes[hash_token(code)] = now + CODE_TTL_S
        if len(self._codes) > ENTRIES_MAX:
            del self._codes[next(iter(self._codes))]
        return code

    def redeem(self, code: str, entropy: bytes, now: float) -> str | None:
        """Return a new token, or None if the code is unknown, used, or expired."""
        if self._codes.pop(hash_token(code), now) <= now:
            return None
        token = LOCAL_TOKEN_PREFIX + entropy.hex()
        self._tokens = [*self._tokens, hash_token(token)][-ENTRIES_MAX:]
        return token

    def is_valid(self, token: str) -> bool:
        return token.isascii() and hash_token(token) in self._tokens

    def has_ended(self, digest: bytes) -> bool:
        return digest not in self._tokens

    def revoke(self, token: str) -> None:
        self._tokens = [each for each in self._tokens if each != hash_token(token)]
