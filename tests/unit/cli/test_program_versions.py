"""Tests that a service records its application's recent versions, including the previous one."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.features.releases.workflows.deploying.deployment import SourceDeploySettings
from swarmbus.features.releases.workflows.stack.versions import (
    PROGRAM,
    VERSIONS,
    build_version_labels,
    choose_image_tag,
    find_rollback_image,
    format_short_image,
    rolled_back_spec,
)
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.specs import Annotations, Platform, ServiceSpec, TaskSpec


def image(number: int) -> str:
    return f"127.0.0.1:4250/shop:v{number}@sha256:{number:064}"


def updated(spec: ServiceSpec, number: int) -> ServiceSpec:
    labels = {**spec.annotations.labels, **build_version_labels(spec, image(number))}
    return with_image(replace(spec, annotations=replace(spec.annotations, labels=labels)), image(number), ())


def test_last_three_versions_are_recorded_newest_first() -> None:
    spec = with_image(ServiceSpec(annotations=Annotations(name="web"), task=TaskSpec(driver="process")), image(1), ())
    assert build_version_labels(spec, image(1)) == {}
    with pytest.raises(NotFound, match="available versions: none"):
        find_rollback_image(spec, tag="")
    for number in (2, 3, 4):
        spec = updated(spec, number)
    assert spec.annotations.labels[VERSIONS].split() == [image(4), image(3), image(2)]
    assert find_rollback_image(spec, tag="") == image(3)
    assert find_rollback_image(spec, "v2") == image(2)
    back = with_image(spec, image(3), ())
    assert find_rollback_image(back, tag="") == image(2)
    assert updated(back, 5).annotations.labels[VERSIONS].split() == [image(5), image(3), image(4)]
    with pytest.raises(NotFound, match="no version v1; available versions: v4, v3, v2"):
        find_rollback_image(spec, "v1")


def test_rollback_restores_platforms_of_earlier_version() -> None:
    one = (Platform(os="linux", architecture="x86_64"),)
    both = (*one, Platform(os="linux", architecture="aarch64"))
    spec = with_image(ServiceSpec(annotations=Annotations(name="web"), task=TaskSpec(driver="process")), image(1), ())
    for number, platforms in ((2, one), (3, both)):
        spec = with_image(updated(spec, number), image(number), platforms)
    back = rolled_back_spec(spec, image(2))
    assert (back.task.container.image, back.task.placement.platforms) == (image(2), one)
    assert rolled_back_spec(back, image(1)).task.placement.platforms == ()
    assert rolled_back_spec(back, image(3)) == replace(spec, annotations=back.annotations)
    labels = {VERSIONS: spec.annotations.labels[VERSIONS]}
    unnoted = replace(spec, annotations=replace(spec.annotations, labels=labels))
    assert rolled_back_spec(unnoted, image(2)).task.placement.platforms == both, (
        "a version without recorded platforms must keep the current ones"
    )


def test_container_service_has_no_application_versions() -> None:
    spec = with_image(ServiceSpec(annotations=Annotations(name="web"), task=TaskSpec(driver="docker")), image(1), ())
    assert build_version_labels(spec, image(2)) == {}


def test_image_tag_is_reused_when_application_files_are_unchanged() -> None:
    name = "127.0.0.1:4250/shop:20261222-071200.3f2a91c0@sha256:" + "0" * 64
    spec = with_image(ServiceSpec(annotations=Annotations(name="web"), task=TaskSpec(driver="process")), name, ())
    assert choose_image_tag("20261222-073100", "3f2a91c0", [spec]) == "20261222-071200.3f2a91c0"
    assert choose_image_tag("20261222-073100", "99999999", [spec]) == "20261222-073100.99999999"
    newer = updated(spec, 2)
    assert choose_image_tag("20261222-073100", "3f2a91c0", [newer]) == "20261222-071200.3f2a91c0", (
        "manually reverted files must reuse their tag"
    )
    assert find_rollback_image(newer, "20261222-071200") == name
    assert format_short_image(name) == "shop:20261222-071200"
    assert format_short_image("nginx:1.27") == "nginx:1.27"


def test_label_that_identifies_application_is_kept_across_versions() -> None:
    annotations = Annotations(name="web", labels={PROGRAM: "example.org/ana/shop"})
    spec = with_image(ServiceSpec(annotations=annotations, task=TaskSpec(driver="process")), image(1), ())
    assert build_version_labels(spec, image(2))[PROGRAM] == "example.org/ana/shop"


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
