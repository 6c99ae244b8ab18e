"""The registry logins that the cluster stores for itself or for a stack. Each is a system secret.

The secret's name is derived from the registry and the stack, and its data has the format of
``ContainerSpec.registry_auth``. It has no stack label, so deployments neither prune nor remove it.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Iterator
from typing import Final

from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.security.registry_logins import get_login_host
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.model.status.remedy import Remedy, swarmctl
from swarmbus.kit.model.syntax.image_names import is_stack_name, parse_registry_host
from swarmbus.kit.model.value import Value

HUB: Final = "docker.io"
HUB_ADDRESS: Final = "https://index.docker.io/v1/"
"""The name of Docker Hub in an engine's credentials and in Docker's configuration."""
REGISTRY_LABEL: Final = "swarmbus.registry"
LOGIN_STACK_LABEL: Final = "swarmbus.registry.stack"
SYSTEM_SECRET_LABEL: Final = "swarmbus.alert"
"""Marks logins and recovery keys as the cluster's own: the dashboard omits them, and only admins can set the label."""
LOGIN_PURPOSE: Final = "holds a registry login"
AUTH_BYTES_MAX: Final = 32 * 1024
_SECRET_NAME: Final = re.compile(r"registry-login-[0-9a-f]{32}")
_HOST: Final = re.compile(r"(?:[a-z0-9](?:[a-z0-9.-]{0,251}[a-z0-9])?|\[[0-9a-f:]{2,39}\])(?::([1-9][0-9]{0,4}))?")


class RegistryLogin(Value):
    """A stored registry login, without its password."""

    registry: str
    """The registry's host and optional port. Docker Hub is ``docker.io``."""
    stack: str = ""
    """The stack whose services use the login. Empty means every service."""
    username: str = ""
    updated_at: float = 0.0


def get_image_registry(image: str) -> str:
    """Return the registry whose logins apply to an image."""
    return get_login_host(image).lower() or HUB


def parse_registry(server: str) -> str:
    """Return the registry that an argument of ``docker login`` names. Raises InvalidArgument."""
    host = re.sub(r"^https?://", "", server.lower()).partition("/")[0] if server else HUB
    found = _HOST.fullmatch(host)
    if found is None or int(found[1] or 0) > 65535 or not parse_registry_host(f"{host}/"):
        hint = "use the part of the image's name before the first slash, such as ghcr.io or registry.example.org:5000"
        displayed = "" if "@" in server else server  # A URL can have a password.
        raise InvalidArgument.at("registry", "must be a host name with a dot or a port", displayed, hint)
    return get_image_registry(f"{host}/")


def format_login_command(image: str, stack: str) -> Remedy:
    """Return the command that stores a login for a service's image."""
    flags = ("--stack", stack) if stack else ()
    return swarmctl("registry login", get_image_registry(image), *flags)


def get_server_address(registry: str) -> str:
    return HUB_ADDRESS if registry == HUB else registry


def encode_auth(registry: str, credentials: dict[str, str]) -> str:
    """Return credentials in the format of ``ContainerSpec.registry_auth``."""
    text = json.dumps({**credentials, "serveraddress": get_server_address(registry)})
    return base64.urlsafe_b64encode(text.encode()).decode()


def decode_auth(auth: str) -> dict[str, str]:
    """Reverse ``encode_auth``. The result is empty if ``auth`` is malformed."""
    try:
        found = json.loads(base64.urlsafe_b64decode(auth + "=="))
    except ValueError, RecursionError:
        return {}
    items = found.items() if isinstance(found, dict) else ()
    return {key.lower(): value for key, value in items if isinstance(value, str) and value}


def find_login_problems(stack: str, auth: str) -> Iterator[Problem]:
    """Validate a login. The problems never include the credentials."""
    if stack and not is_stack_name(stack):
        yield Problem(path="stack", reason="is not a valid stack name", value=stack)
    if len(auth) > AUTH_BYTES_MAX:
        yield Problem(path="password", reason=f"is too long: an encoded login can have {AUTH_BYTES_MAX} bytes")
        return
    credentials = decode_auth(auth)
    username = credentials.get("username", "")
    if len(username) > 255 or ":" in username or not username.isprintable():
        yield Problem(path="username", reason="must be at most 255 printable characters, without a colon")
    if credentials.keys().isdisjoint({"identitytoken", "registrytoken"}):
        missing = (name for name in ("username", "password") if name not in credentials)
        yield from (Problem(path=name, reason="must not be empty") for name in missing)


def build_login_secret_name(registry: str, stack: str) -> str:
    return f"registry-login-{hashlib.sha256(f'{stack}/{registry}'.encode(errors='replace')).hexdigest()[:32]}"


def is_login_secret_name(name: str) -> bool:
    return _SECRET_NAME.fullmatch(name.lower()) is not None


def build_login_secret(registry: str, stack: str, auth: str) -> SecretSpec:
    labels = {REGISTRY_LABEL: registry, LOGIN_STACK_LABEL: stack, SYSTEM_SECRET_LABEL: ""}
    annotations = Annotations(name=build_login_secret_name(registry, stack), labels=labels)
    return SecretSpec(annotations=annotations, data=encode_auth(registry, decode_auth(auth)).encode())


def get_login_scope(secret: Secret) -> tuple[str, str] | None:
    """Return the registry and stack of a login, or None for any other secret. Only admins can set these labels."""
    labels = secret.spec.annotations.labels
    scope = labels.get(REGISTRY_LABEL, ""), labels.get(LOGIN_STACK_LABEL, "")
    return scope if scope[0] and not secret.superseded_by and secret.name == build_login_secret_name(*scope) else None


def get_secret_auth(secret: Secret) -> str:
    """Return a login's credentials. An admin can rotate the secret to any data, which must not break a request."""
    registry = secret.spec.annotations.labels.get(REGISTRY_LABEL, "")
    return encode_auth(registry, decode_auth(secret.spec.data[: 2 * AUTH_BYTES_MAX].decode(errors="replace")))
