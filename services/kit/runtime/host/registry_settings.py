"""Selects the variables with which a node reaches package registries, so that its builds can use them too."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

PREFIX: Final = "BUILD_TASK_"
"""The agent receives the variables with this prefix, so that they don't affect the node's own requests."""
CA_VARIABLES: Final = (
    "SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "PIP_CERT", "GIT_SSL_CAINFO",
)  # fmt: skip  # several items per line
_NAMES: Final = frozenset({
    *CA_VARIABLES, "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "UV_INDEX",
    "UV_DEFAULT_INDEX", "UV_INDEX_URL", "UV_EXTRA_INDEX_URL", "UV_PYTHON_INSTALL_MIRROR", "NPM_CONFIG_REGISTRY",
    "NPM_CONFIG_DISTURL", "COREPACK_NPM_REGISTRY", "NODEJS_ORG_MIRROR", "SWARMBUS_CONDA_MIRROR", "GOPROXY", "GOSUMDB",
    "GONOPROXY", "GONOSUMDB", "GOPRIVATE",
})  # fmt: skip  # several items per line


def export_registry_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for the agent, without logins, query strings, and conda tokens."""
    return {
        PREFIX + name: value if name in CA_VARIABLES else " ".join(map(_remove_credentials, value.split()))
        for name, value in environment.items()
        if name.upper() in _NAMES
    }


def _remove_credentials(urls: str) -> str:
    # A password may contain any character, and a proxy's address may lack a scheme.
    parts = re.split(r"([,|]?\b[a-z][a-z0-9]*://)", urls)
    return "".join(re.sub(r"\?[^,|]*|/t/[^/,|]+", "", each.rpartition("@")[2]) for each in parts)
