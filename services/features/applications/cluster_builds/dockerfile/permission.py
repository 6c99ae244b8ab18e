"""Defines the resource with which an admin lets a stack build Dockerfiles on the cluster. Only admins write resources."""

from __future__ import annotations

from hashlib import sha256
from typing import Final

from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.state.view import StoreView

KIND: Final = "swarmbus-dockerfile-builds"
KIND_SPEC: Final = ExtensionSpec(
    annotations=Annotations(name=KIND), description="the stacks that may build Dockerfiles on the cluster"
)


def create_grant_spec(stack: str) -> ResourceSpec:
    name = f"dockerfile-{stack[:36]}-{sha256(stack.encode()).hexdigest()[:12]}"  # Names are short, and ignore case.
    return ResourceSpec(annotations=Annotations(name=name), kind=KIND, payload=stack.encode())


def is_grant(resource: Resource, stack: str) -> bool:
    return resource.spec.kind == KIND and resource.spec.payload == stack.encode()


def check_dockerfiles_allowed(view: StoreView, stack: str) -> None:
    if not any(is_grant(each, stack) for each in view.resources.values()):
        raise PermissionDenied(
            f"{stack} may not build Dockerfiles on the cluster, where they are less isolated than other builds: "
            f"as an admin, run `swarmctl app allow-dockerfile {stack}`"
        )
