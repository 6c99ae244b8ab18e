"""Finds the remedy for a native module that node-gyp fails to compile."""

from __future__ import annotations

import re
from typing import Final

from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.features.applications.special_variables import NODE_VERSION

_PACKAGE: Final = re.compile(r"gyp ERR! cwd \S*node_modules/((?:@[\w.-]+/)?[\w.-]+)")
_MODERN_GYP_MAJOR: Final = 16
"""The first version of Node.js whose node-gyp runs on Python 3.11 and later."""
_SAFE_MAJOR: Final = 20
_REMEDIES: Final = (
    (
        r"No module named 'distutils'",
        "its node-gyp needs Python's setuptools on this computer; run `sudo apt install python3-setuptools` or "
        "`python3 -m pip install setuptools`",
    ),
    (
        r"not found: make|(?:g\+\+|c\+\+|cc): (?:No such file|(?i:command )?not found)|find any Python|No Xcode or CLT",
        "install a C++ compiler, make, and Python on this computer; on Debian or Ubuntu, run "
        "`sudo apt install build-essential python3`",
    ),
    (
        r"gyp ERR! stack .*(?:ENOTFOUND|EAI_AGAIN|ETIMEDOUT|ECONNREFUSED)",
        "node-gyp can't download the Node.js headers; set HTTPS_PROXY, or set npm_config_disturl to a mirror",
    ),
    (
        r"\.h: No such file or directory|\.h' file not found",
        "install the development package that has the missing header on this computer",
    ),
)


def format_version_remedy(major: int) -> str:
    return format_env_hint(f"{NODE_VERSION}={major}")


def list_native_module_remedies(output: str, node_major: int) -> list[str]:
    """Return the remedy for a failed installation, if its output shows that a native module didn't compile."""
    if "gyp ERR!" not in output:
        return []
    name = found[1] if (found := _PACKAGE.search(output)) else "a native module"
    major = _SAFE_MAJOR if node_major < _MODERN_GYP_MAJOR else (node_major - 1) // 2 * 2  # Even versions are LTS.
    other = f"it may not compile with Node.js {node_major}; upgrade the package, or {format_version_remedy(major)}"
    is_version_error = node_major < _MODERN_GYP_MAJOR or re.search(r"v8::|'v8'|\b(?:v8[\w-]*|nan\w*)\.h", output)
    default = other if is_version_error else "see the compiler's error above"
    remedy = next((remedy for pattern, remedy in _REMEDIES if re.search(pattern, output)), default)
    return [f"{name} has no prebuilt binary that could be downloaded, and failed to compile: {remedy}"]
