"""Lists the uploaded images that nodes must retain even if they have no task that uses them."""

from __future__ import annotations

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.session import RETAINED_IMAGES_MAX
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.view import StoreView

NAME_LENGTH_MAX = 512
"""No registry has an image with a longer name. This limit also keeps the list within one heartbeat reply."""


def list_retained_images(view: StoreView) -> tuple[str, ...]:
    """Return the images of services that can scale to zero, the stable images of canaries, and those of features.

    This scans all services, so each node requests the list only twice an hour.
    """
    images = set()
    for service in view.services.values():
        if service.spec.autoscale is not None and service.spec.autoscale.min_replicas == 0:
            images.add(service.spec.task.container.image)
        if get_canary_status(service) is not None and service.previous_spec is not None:
            images.add(service.previous_spec.task.container.image)
    added = (image for part in load_parts(RulesPart) for image in part.list_retained_images(view))
    listed = dict.fromkeys((*sorted(images), *added))
    valid = (image for image in listed if len(image) <= NAME_LENGTH_MAX and image.isascii())
    return tuple(filter(is_in_builtin_registry, valid))[:RETAINED_IMAGES_MAX]
