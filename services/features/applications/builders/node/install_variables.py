"""Selects the variables that can affect the installation of packages, so that other variables don't repeat it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

_TOOL_SETTING: Final = re.compile(
    r"(?i)(NPM|YARN|NODE|COREPACK|GYP|CMAKE|CARGO|PKG_CONFIG|LD|PRISMA|PUPPETEER|PLAYWRIGHT|SHARP|MONGOMS)_.*"
    r"|CI|CC|CXX|CPATH|LIBRARY_PATH|PYTHON|(C|CXX|CPP|LD|RUST)FLAGS"
    r"|(.*_)?(SKIP|DOWNLOAD|(POST)?INSTALL|BIN|BINARY|BINARIES|MIRROR|CDNURL|LICENSE)(_.*)?"
)
_PACKAGE_WITH_SCRIPT: Final = re.compile(r'node_modules/((?:@[^"/]+/)?[^"/]+)": ?\{[^{}]*"hasInstallScript"')


def select_install_variables(env: Mapping[str, str], lock: str, settings: str) -> tuple[str, ...]:
    """Return the names of tools' variables, those in the settings, and those of a package with an install script."""
    # The lock files of Yarn and npm 6 don't record which packages have a script.
    scripted = " ".join(_PACKAGE_WITH_SCRIPT.findall(lock)) if '"node_modules/' in lock else lock
    packages = set(re.findall(r"[A-Z\d]+", scripted.upper()))
    named = set(re.findall(r"\w+", settings))
    return tuple(x for x in env if _TOOL_SETTING.fullmatch(x) or x in named or x.upper().partition("_")[0] in packages)
