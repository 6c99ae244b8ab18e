"""Tests the names of an application's versions."""

from __future__ import annotations

from swarmbus.client.images import with_image
from swarmbus.kit.model.specs import Annotations, ServiceSpec, TaskSpec
from swarmbus.releases.workflows.deploying.deployment import SourceDeploySettings
from swarmbus.releases.workflows.stack.versions import (
    choose_image_tag,
    format_short_image,
)


def test_image_tag_is_reused_when_application_files_are_unchanged() -> None:
    name = "127.0.0.1:4250/shop:20261222-071200.3f2a91c0@sha256:" + "0" * 64
    spec = with_image(ServiceSpec(annotations=Annotations(name="web"), task=TaskSpec(driver="process")), name, ())
    assert choose_image_tag("20261222-073100", "3f2a91c0", [spec]) == "20261222-071200.3f2a91c0"
    assert choose_image_tag("20261222-073100", "99999999", [spec]) == "20261222-073100.99999999"
    assert format_short_image(name) == "shop:20261222-071200"
    assert format_short_image("nginx:1.27") == "nginx:1.27"


def test_release_source_has_image_version_if_only_timestamp_differs() -> None:
    app = SourceDeploySettings("Procfile at 20261222-071200", lambda _: ())
    tags = ["20261222-071245.3f2a91c0"]
    assert app.format_source(tags) == "Procfile at 20261222-071245"
    dirty = app._replace(source="Procfile at abc-20261222-071200", commit="abc", is_dirty=True)
    assert dirty.format_source(["abc-20261222-071245.3f2a91c0"]) == "Procfile at abc-20261222-071245"
    for reused in ("abc.3f2a91c0", "def-20261221-090000.3f2a91c0"):
        assert dirty.format_source([reused]) == dirty.source
    assert app._replace(source="Procfile at abc", commit="abc").format_source(tags) == "Procfile at abc"
    assert app.format_source([]) == app.format_source([*tags, "other.99999999"]) == app.source
