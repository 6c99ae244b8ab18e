"""Names the variables of an application that change how it is built or deployed."""

from __future__ import annotations

from typing import Final

RELEASE_COMMAND: Final = "RELEASE_COMMAND"
"""The variable that acts as the release line of an application that has neither such a line nor a stack file."""
PYTHON_VERSION: Final = "PYTHON_VERSION"
"""The variable that selects the Python version of a build."""
PYTHON_PACKAGES_DATE: Final = "PYTHON_PACKAGES_DATE"
"""The variable that makes a build ignore the releases of Python packages after a date."""
PYTHON_PACKAGE_CHANGES: Final = "PYTHON_PACKAGE_CHANGES"
"""The variable with the Python packages that a build adds, replaces, or omits, separated by spaces."""
DISABLE_FROZEN_LOCKFILE: Final = "DISABLE_FROZEN_LOCKFILE"
"""The variable that lets a build continue if its lock file is outdated."""
NODE_VERSION: Final = "NODE_VERSION"
"""The variable that selects the Node.js version of a build."""
FIXED_PORT: Final = "FIXED_PORT"
"""The variable with the port in a Node.js or Python server's code, which the build replaces with that of ``PORT``."""
LISTEN_ON_ALL: Final = "LISTEN_ON_ALL_ADDRESSES"
"""The variable that makes a Node.js or Python server listen on all addresses, although its code names a loopback address."""
