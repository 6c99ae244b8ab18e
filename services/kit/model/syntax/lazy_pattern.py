"""Regular expressions that are compiled on first use.

Compiling a pattern takes about as long as importing a small module, and a command uses few of those that it imports.
"""

from __future__ import annotations

import re
from typing import cast


class _LazyPattern:
    def __init__(self, pattern: str, flags: int) -> None:
        self._arguments = (pattern, flags)

    def __getattr__(self, name: str) -> object:
        value = getattr(re.compile(*self._arguments), name)
        setattr(self, name, value)
        return value


def compile_lazily(pattern: str, flags: int = 0) -> re.Pattern[str]:
    """Return an object with the methods of the compiled pattern. The functions of ``re`` don't accept it."""
    return cast("re.Pattern[str]", _LazyPattern(pattern, flags))
