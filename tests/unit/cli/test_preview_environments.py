"""Tests that a preview environment shares nothing that belongs to the original stack."""

from __future__ import annotations

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL, StackEnd, expiry_label_value
from swarmbus.releases.workflows.previews.previews import convert_to_preview, find_preview_volumes
from swarmbus.spec.stack.file import StackFile, parse_stack_files

COPY = "site-pr-7"
FILE = """
services:
  web:
    image: x
    ports: ["80:8000", "53:53/udp", {target: 9000, published: 443, x-ingress: {host: "${SITE:-site.example}"}}]
    volumes: ["data:/data", "logs:/logs", "/srv/site:/srv", "shared:/shared"]
    secrets: [key, lent]
    configs: [file]
    networks: [default, proxy]
volumes: {data: {name: "${DATA:-site_data}"}, logs: {}, shared: {external: true}}
secrets: {key: {content: a}, lent: {external: true}}
configs: {file: {content: a}}
networks: {proxy: {external: true}}
"""


def read(stack: str, text: str = FILE, **variables: str) -> StackFile:
    return parse_stack_files([("stack.yaml", text)], stack, variables)


def running(file: StackFile) -> list[Service]:
    return [Service(id=ServiceId(each.annotations.name), spec=each) for each in file.services]


def copied(file: StackFile, *existing: str, original: str = FILE) -> StackFile:
    keys = [VolumeKey(engine="docker", name=name) for name in existing]
    end = StackEnd(stack=file.name, at=1e9, volumes=find_preview_volumes(file, keys, None))
    return convert_to_preview(file, running(read("site", original)), keys, end)


def test_preview_environment_sets_expiry_only_on_objects_that_it_creates() -> None:
    file = copied(read(COPY, SITE="pr-7.example", DATA=f"{COPY}_data"))
    (web,) = file.services
    labels = [web.annotations.labels]
    labels += [each.spec.annotations.labels for each in file.networks if each.spec is not None]
    labels += [each.labels for each in file.payloads if each.data is not None]
    assert [each[EXPIRY_LABEL] for each in labels] == [expiry_label_value(COPY)] * 4
    assert not any(each.labels for each in file.payloads if each.data is None)


def test_preview_gets_dynamic_ports_except_for_ports_routed_by_hostname() -> None:
    file = copied(read(COPY, SITE="pr-7.example", DATA=f"{COPY}_data"))
    assert [port.published_port for port in file.services[0].endpoint.ports] == [0, 0, 443]
    assert any("80 of site-pr-7_web, 53 of site-pr-7_web" in each for each in file.remarks)


def test_preview_is_rejected_when_it_reuses_volume_or_hostname_of_original_stack() -> None:
    with pytest.raises(InvalidArgument) as raised:
        copied(read(COPY))
    volume, host = raised.value.problems
    assert (volume.value, host.value) == ("site_data", "site.example")
    assert 'name: "${SITE_DATA_VOLUME:-site_data}"' in volume.hint
    assert f"SITE_DATA_VOLUME={COPY}_site_data" in volume.hint
    assert '"${SITE:-site.example}"' in host.hint
    assert f"SITE={COPY}.site.example" in host.hint


@pytest.mark.parametrize("kind", ["secrets", "configs", "networks"])
def test_preview_is_rejected_when_it_defines_object_of_original_stack(kind: str) -> None:
    content = "" if kind == "networks" else ", content: a"
    text = f"services: {{web: {{image: x, {kind}: [a]}}}}\n{kind}: {{a: {{name: site_a{content}}}}}"
    with pytest.raises(InvalidArgument, match="would be the same"):
        copied(read(COPY, text))


def test_preview_is_rejected_when_traefik_label_reuses_host_of_original_stack() -> None:
    text = """
services:
  web: {image: x, deploy: {labels: {traefik.http.routers.web.rule: "Host(`${SITE:-site.example}`)"}}}
"""
    with pytest.raises(InvalidArgument, match="site_web already serves"):
        copied(read(COPY, text), original=text)
    assert copied(read(COPY, text, SITE="pr-7.example"), original=text).services


def test_preview_warns_about_objects_and_host_paths_that_it_shares_with_original_stack() -> None:
    output = "\n".join(copied(read(COPY, SITE="pr-7.example", DATA=f"{COPY}_data")).remarks)
    assert "volume shared, network proxy, secret lent" in output
    assert f"{COPY}_web writes to /srv/site on its node, which site_web also mounts" in output


def test_preview_volumes_still_expire_after_redeployment() -> None:
    file = read(COPY, SITE="pr-7.example", DATA=f"{COPY}_data")
    first = find_preview_volumes(file, [VolumeKey(engine="docker", name=f"{COPY}_logs")], None)
    assert first == (f"docker/{COPY}_data",)
    output = "\n".join(copied(file, f"{COPY}_logs").remarks)
    assert f"existed before {COPY}, and is not removed when it expires: volume {COPY}_logs" in output
    keys = [VolumeKey(engine="docker", name=f"{COPY}_{name}") for name in ("logs", "data")]
    assert find_preview_volumes(file, keys, StackEnd(stack=COPY, at=0.0, volumes=first)) == first


def test_preview_expiry_covers_per_slot_volumes_but_not_other_templated_volume_names() -> None:
    text = """
services:
  db: {image: x, volumes: ["a:/a", "b:/b"]}
volumes: {a: {name: "site-pr-7_{{.Task.Slot}}"}, b: {name: "site-pr-7_{{.Node.Hostname}}"}}
"""
    volumes = find_preview_volumes(read(COPY, text), [], None)
    assert volumes == (f"docker/{COPY}_*",)
    end = StackEnd(stack=COPY, at=0.0, volumes=volumes)
    assert [
        name
        for name in ("1", "12", "x", "1x")
        if end.includes_volume(VolumeKey(engine="docker", name=f"{COPY}_{name}"))
    ] == [
        "1",
        "12",
    ]
