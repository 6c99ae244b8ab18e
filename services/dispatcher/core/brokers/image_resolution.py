"""Chooses a node whose container engine resolves an image tag to a digest, and validates the result.

These functions are pure.
"""

from __future__ import annotations

from collections.abc import Collection

from swarmbus.kit.errors import Details, ErrorReason, FailedPrecondition
from swarmbus.kit.messages.images import ImageResult, RegistryImage
from swarmbus.kit.messages.registry_logins import LoginCheck
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.syntax.image_names import is_digest
from swarmbus.kit.state.view import StoreView

ENGINE = "docker"


def choose_resolver_node(view: StoreView, connected: Collection[NodeId]) -> NodeId:
    """Return the node whose container engine queries the registry.

    The choice is deterministic, so that deployments get consistent results. Only managers are candidates, because the
    request includes a user's registry credentials and the result determines what runs on every node. Workers aren't
    trusted with either. Raises FailedPrecondition if no manager has an engine.
    """
    nodes = map(view.nodes.get, connected)
    engines = [each.id for each in nodes if each and each.role is Role.MANAGER and ENGINE in each.description.drivers]
    if not engines:
        raise FailedPrecondition("no manager has a Docker engine that can query the registry")
    return min(engines)


def parse_resolved_image(reply: ImageResult) -> RegistryImage:
    """Return the image that a node resolved.

    Raises FailedPrecondition if the node found no image or returned an invalid digest. The digest is validated because
    it becomes part of the image name.
    """
    if reply.found is None:
        reason = ErrorReason.IMAGE_MISSING if reply.is_missing else ""
        raise FailedPrecondition(reply.error, Details(reason=reason, local_digests=reply.local_digests))
    if not is_digest(reply.found.digest):
        raise FailedPrecondition("the queried node returned an invalid image digest")
    return reply.found


def parse_login_check(registry: str, reply: ImageResult) -> LoginCheck:
    """Return the result of a login check. Raises FailedPrecondition if the registry rejected the login."""
    if reply.is_login_rejected:
        message = f"{registry} rejected the login, so it is not stored: {reply.error}"
        raise FailedPrecondition(message, Details(reason=ErrorReason.LOGIN_REJECTED))
    return LoginCheck(problem=reply.error)
