"""Tests for the platforms that a resolved image restricts a service to."""

from __future__ import annotations

import pytest

from swarmbus.client.images import with_image, with_resolved_image
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.specs import Annotations, Platform, ServiceSpec
from swarmbus.kit.model.workloads.constraints import is_platform_compatible

PLAIN = with_image(ServiceSpec(annotations=Annotations(name="web")), "shop:1", ())


@pytest.mark.parametrize(
    ("image_architecture", "node", "fits"),
    [
        ("amd64", "amd64/linux", True),
        ("amd64", "arm64/linux", False),
        ("386", "i686/linux", True),
        ("386", "arm64/linux", False),
        ("arm", "armv7l/linux", True),
        ("riscv64", "riscv64/linux", True),
    ],
)
def test_image_architecture_matches_node_architecture(image_architecture: str, node: str, fits: bool) -> None:
    found = RegistryImage(digest="sha256:1", platforms=(Platform(architecture=image_architecture, os="linux"),))
    (platform,) = with_resolved_image(PLAIN, found).task.placement.platforms
    assert is_platform_compatible(platform, node) is fits


def test_explicit_platforms_are_preserved() -> None:
    chosen = (Platform(architecture="arm64", os="linux"),)
    found = RegistryImage(digest="sha256:1", platforms=(Platform(architecture="amd64", os="linux"),))
    assert with_resolved_image(with_image(PLAIN, "shop:1", chosen), found).task.placement.platforms == chosen
