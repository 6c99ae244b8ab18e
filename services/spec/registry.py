"""Reads the registry credentials that ``docker login`` stored, for ``--with-registry-auth``.

As in Docker, they come from ``config.json`` in ``$DOCKER_CONFIG`` or ``~/.docker``, or from the credential helper that
this file specifies.
"""

from __future__ import annotations

import base64
import json
import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec import Struct, field

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.security.stored_logins import HUB_ADDRESS, encode_auth
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.image_names import parse_registry_host
from swarmbus.kit.runtime.text_files import read_text

HUB = HUB_ADDRESS
HELPER_TIMEOUT_S = 30.0
_TOKEN_USER = "<token>"


class _RegistryAuthEntry(Struct, frozen=True):
    auth: str | None = None
    identitytoken: str | None = None


class _DockerConfigFile(Struct, frozen=True):
    auths: dict[str, _RegistryAuthEntry | None] | None = None
    helpers: dict[str, str] | None = field(default=None, name="credHelpers")
    store: str | None = field(default=None, name="credsStore")


def get_image_registry(image: str) -> str:
    host = parse_registry_host(image)
    return HUB if host in {"", "docker.io", "index.docker.io"} else host


def load_registry_auth(image: str, environment: Mapping[str, str] = os.environ) -> str:
    """Return the encoded credentials that an engine needs to pull ``image``, or "" if Docker has none."""
    registry = get_image_registry(image)
    config = _load_docker_config(environment)
    helper = (config.helpers or {}).get(registry) or config.store
    auth = (
        run_credential_helper(helper, registry)
        if helper
        else _decode_auth_entry(_find_auth_entry(config.auths or {}, registry))
    )
    return encode_auth(registry, auth) if auth else ""


def add_registry_auth(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with registry credentials for its image, or unchanged if Docker has none."""
    container = spec.task.container
    auth = load_registry_auth(container.image) if container.image else ""
    return replace_container(spec, registry_auth=auth) if auth else spec


def _load_docker_config(environment: Mapping[str, str]) -> _DockerConfigFile:
    directory = environment.get("DOCKER_CONFIG") or Path(environment.get("HOME", "")) / ".docker"
    path = Path(directory) / "config.json"
    try:
        return msgspec.json.decode(read_text(path), type=_DockerConfigFile)
    except FileNotFoundError:
        return _DockerConfigFile()
    # ValueError includes msgspec's ValidationError, whose message has the position of the problem.
    except (OSError, ValueError) as error:
        raise FailedPrecondition(f"cannot read the Docker configuration {path}: {error}") from None


def _find_auth_entry(auths: Mapping[str, _RegistryAuthEntry | None], registry: str) -> _RegistryAuthEntry:
    """Return the entry for a registry. Older logins use a URL as the key, instead of the host name."""
    by_host = {re.sub(r"^https?://", "", key).partition("/")[0]: entry for key, entry in auths.items()}
    return auths.get(registry) or by_host.get(registry) or _RegistryAuthEntry()


def _decode_auth_entry(entry: _RegistryAuthEntry) -> dict[str, str]:
    if entry.identitytoken:
        return {"identitytoken": entry.identitytoken}
    try:
        user, _, password = base64.b64decode(entry.auth or "").decode().partition(":")
    except ValueError:
        raise FailedPrecondition(
            "cannot read the Docker configuration: invalid credentials; run `docker login` again"
        ) from None
    return {"username": user, "password": password} if user else {}


def run_credential_helper(helper: str, registry: str) -> dict[str, str]:
    """Return a helper's credentials for a registry, which are empty if it has none. Raises FailedPrecondition."""
    executable = f"docker-credential-{helper}"
    try:
        result = subprocess.run(
            [executable, "get"], input=registry, capture_output=True, text=True, timeout=HELPER_TIMEOUT_S, check=False
        )
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        raise FailedPrecondition(f"failed to run Docker credential helper {executable}: {error}") from None
    if result.returncode:
        if "not found" in result.stdout:
            return {}
        raise FailedPrecondition(
            f"Docker credential helper {executable} failed: {(result.stdout or result.stderr).strip()}"
        )
    try:
        response = json.loads(result.stdout)
        username, secret = response["Username"], response["Secret"]
    except ValueError, KeyError, TypeError:
        raise FailedPrecondition(f"Docker credential helper {executable} printed an invalid response") from None
    if not (username or secret):  # Some helpers respond like this instead of failing.
        return {}
    return {"identitytoken": secret} if username == _TOKEN_USER else {"username": username, "password": secret}
