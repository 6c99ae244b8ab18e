"""Tests parsing of image references."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.syntax.image_names import (
    format_image,
    is_immutable_reference,
    parse_registry_host,
    split_image,
    with_digest,
    without_digest,
)

DIGEST = "sha256:" + "a" * 64


@pytest.mark.parametrize(
    ("image", "host", "parts"),
    [
        ("nginx", "", ("nginx", "", "")),
        ("team/app:1", "", ("team/app", "1", "")),
        ("localhost/app", "localhost", ("localhost/app", "", "")),
        ("127.0.0.1:5000/team/app", "127.0.0.1:5000", ("127.0.0.1:5000/team/app", "", "")),
        (f"reg.example:5000/app:2@{DIGEST}", "reg.example:5000", ("reg.example:5000/app", "2", DIGEST)),
        (f"nginx@{DIGEST}", "", ("nginx", "", DIGEST)),
    ],
)
def test_image_reference_splits_into_registry_repository_tag_and_digest(
    image: str, host: str, parts: tuple[str, str, str]
) -> None:
    assert (parse_registry_host(image), split_image(image)) == (host, parts)


def test_with_digest_preserves_tag() -> None:
    other = "sha256:" + "b" * 64
    for image, tagged in (("reg:5000/app", "reg:5000/app:latest"), ("app:2", "app:2"), (f"app:2@{other}", "app:2")):
        assert with_digest(image, DIGEST) == f"{tagged}@{DIGEST}"
        assert without_digest(with_digest(image, DIGEST)) == without_digest(image) == tagged


def test_digests_and_image_ids_are_exact_references() -> None:
    exact = (f"app@{DIGEST}", DIGEST, "a" * 64)
    assert [is_immutable_reference(image) for image in (*exact, "app", "a" * 12)] == [True, True, True, False, False]
    assert tuple(map(without_digest, exact)) == exact


OTHER_DIGEST = "sha256:" + "b" * 64


@pytest.mark.parametrize(
    ("image", "others", "expected"),
    [
        ("", [], ""),
        ("nginx", [], "nginx"),
        (f"reg.example:5000/app:2@{DIGEST}", [], "reg.example:5000/app:2"),
        (f"app@{DIGEST}", [], "app@aaaaaaaaaaaa"),
        (DIGEST, [], "aaaaaaaaaaaa"),
        (f"app:2@{DIGEST}", [f"app:2@{DIGEST}", f"app:3@{OTHER_DIGEST}"], "app:2"),
        (f"app:2@{DIGEST}", [f"app:2@{OTHER_DIGEST}"], "app:2@aaaaaaaaaaaa"),
        (f"app:2@{DIGEST}", ["app:2"], "app:2@aaaaaaaaaaaa"),
        (f"127.0.0.1:4252/shop/web:v1.2.3f2a91c03f2a@{DIGEST}", [], "web:v1.2"),
        (f"127.0.0.1:4250/nginx:1.27@{DIGEST}", [], "nginx:1.27"),
        (f"127.0.0.1:4250/web:1@{DIGEST}", [f"127.0.0.1:4252/a/web:1@{DIGEST}"], "127.0.0.1:4250/web:1@aaaaaaaaaaaa"),
    ],
)
def test_format_image_shows_digest_only_when_needed(image: str, others: list[str], expected: str) -> None:
    assert format_image(image, *others) == expected
