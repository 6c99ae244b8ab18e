"""The registry login in a spec. Only admins can read it, so specs are compared and recorded without it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.image_names import parse_registry_host, split_image

_HUB_HOSTS: Final = frozenset({"docker.io", "index.docker.io"})


def get_login(spec: ServiceSpec) -> str:
    return spec.task.container.registry_auth


def with_login(spec: ServiceSpec, login: str) -> ServiceSpec:
    if get_login(spec) == login:
        return spec
    return replace_container(spec, registry_auth=login)


def without_login(spec: ServiceSpec) -> ServiceSpec:
    return with_login(spec, "")


def get_login_host(image: str) -> str:
    """Return the host to which an engine sends an image's login, or an empty string for Docker Hub."""
    first, slash, _ = image.partition("/")
    host = first if slash and first != first.lower() else parse_registry_host(image)  # No repository has capitals.
    return "" if host in _HUB_HOSTS else host


def is_same_registry(one: ServiceSpec, other: ServiceSpec) -> bool:
    return get_login_host(one.task.container.image) == get_login_host(other.task.container.image)


def find_repository_login(image: str, specs: Iterable[ServiceSpec]) -> str:
    """Return the login of the first spec that has one for an image's repository, or an empty string."""
    repository = split_image(image)[0]
    logins = (get_login(each) for each in specs if split_image(each.task.container.image)[0] == repository)
    return next(filter(None, logins), "")
