"""Tests the stack file that the dashboard's editor starts from."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.specs import Annotations, ContainerSpec, ServiceSpec, TaskSpec
from swarmbus.releases.core.editable_file import (
    describe_unreadable,
    find_defaulted_variables,
    list_replaced_variables,
    set_images,
)

DIGEST = "@sha256:" + "a" * 64


def running(**images: str) -> dict[str, ServiceSpec]:
    return {
        name: ServiceSpec(
            annotations=Annotations(name=name), task=TaskSpec(driver="docker", container=ContainerSpec(image=image))
        )
        for name, image in images.items()
    }


@pytest.mark.parametrize(
    "template",
    [
        "# café 🙂\nservices:\n  web:\n    image: %s  # ${TAG}\n    ports: [80]\n",
        "\ufeffservices:\r\n  web:\r\n    image: %s\r\n",
        'services: {web: {image: "%s", ports: [80]}}',
        "services:\n  web:\n    image: !override &i '%s'\n  job: {image: *i}\n",
        "x-app: &app\n  image: %s\nservices:\n  web:\n    <<: *app\n  job: {<<: [*app]}\n",
        "x-image: &i %s\nservices:\n  web: &web {image: *i}\n  job: *web\n",
        "services: {web: {image: base}}\n---\n---\nservices:\n  web:\n    image: %s\n---\nservices: {web: {init: true}}\n",
    ],
)
@pytest.mark.parametrize("written", ["shop:${TAG:-1}", "shop:1"])
def test_only_image_text_changes(template: str, written: str) -> None:
    specs = running(web=f"shop:4{DIGEST}", job=f"shop:4{DIGEST}")
    assert set_images(template % written, specs) == (template % "shop:4", [])


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("web: {<<: *a}\n  job:\n    <<: *a", "web: {<<: *a}\n  job:\n    image: shop:4\n    <<: *a"),
        ("web: *a\n  job: *a", "web: *a\n  job: {<<: *a, image: shop:4}"),
        ("job: {image: &i shop:1}\n  web: {image: *i}", "job: {image: &i shop:4}\n  web: {image: shop:1}"),
        ("web: *a\n  job: {extends: web}", "web: *a\n  job: {image: shop:4, extends: web}"),
        ("job:\n    image: >-\n      shop:1\n    init: true", "job:\n    image: shop:4\n    init: true"),
        (f"job: {{image: shop:4@sha256:{'b' * 64}}}", f"job: {{image: shop:4{DIGEST}}}"),
        ("job: {image: shop:1, build: .}", "job: {image: shop:1, build: .}"),
    ],
)
def test_service_gets_its_own_image(before: str, after: str) -> None:
    head = "x-app: &a {image: shop:1}\nservices:\n  "
    assert set_images(head + before, running(web="shop:1", job=f"shop:4{DIGEST}")) == (head + after, [])


def test_implied_tag_is_not_written() -> None:
    file = "services: {web: {image: nginx}}"
    assert set_images(file, running(web=f"nginx:latest{DIGEST}")) == (file, [])


def test_image_cannot_add_keys_to_file() -> None:
    edited, _ = set_images("services: {web: {image: a}}", running(web="x, privileged: true, y:z"))
    assert edited == 'services: {web: {image: "x, privileged: true, y:z"}}'


@pytest.mark.parametrize("file", ["services: [", "[" * 5000, "a: b\n" * 100_000], ids=["invalid", "deep", "large"])
def test_unreadable_file_is_unchanged_and_reported(file: str) -> None:
    assert set_images(file, running(web="shop:4")) == (file, ["web"])


def test_variables_that_may_be_unset_are_found() -> None:
    file = "# ${COMMENT:-1}\na: ['${LOG:-info}', '$${SHELL:-sh}', '${NEEDED}', '${KEY:?}', '${EXTRA+x}']\n"
    assert find_defaulted_variables(file) == ["EXTRA", "LOG"]
    assert find_defaulted_variables("[ ${LOG-info}") == ["LOG"]


def test_file_with_too_many_values_is_unchanged_and_explained() -> None:
    file = "services: {web: {image: shop:1}}\nx-list: [%s]"
    assert describe_unreadable(file % "a") == ""
    large = file % ("a," * 120_000)
    assert set_images(large, running(web="shop:4")) == (large, ["web"])
    assert describe_unreadable(large) == "the file has more than 10000 keys and values"


def test_replaced_variables_are_listed() -> None:
    file = "services:\n  web:\n    image: hello:${TAG:-1}\n  job:\n    image: job:1\n"
    specs = running(web="hello:2", job="job:2")
    assert list_replaced_variables(file, set_images(file, specs)[0], specs) == [("hello:${TAG:-1}", "hello:2")]
