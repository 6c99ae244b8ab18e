"""Tests the changes of the dashboard's service form that affect more than one value."""

from __future__ import annotations

from typing import Any

import pytest

from swarmbus import service_spec
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.spec.flags.swarm import ObjectIdsByName
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.web.core.form_changes import parse_form_request
from swarmbus.web.core.service_form import apply_form_changes
from swarmbus.web.core.service_stack_file import format_stack_file
from swarmbus.web.core.spec_changes import diff_service_specs

SITE = "published=443,target=1,basic-auth=users"


def build(*ports: str, **options: str) -> ServiceSpec:
    labels = {f"swarmbus.ingress.{key[1:].replace('_', '.')}": value for key, value in options.items()}
    return service_spec("web", image="a", ports=ports, labels=labels)


def apply(spec: ServiceSpec | None, changes: dict[str, Any]) -> ServiceSpec:
    service = None if spec is None else Service(id=ServiceId("s"), spec=spec)
    return apply_form_changes(service, parse_form_request({"changes": changes}).changes, ObjectIdsByName())


def set_targets(*targets: str | None) -> dict[str, Any]:
    return {"ports": [{"at": at, "cells": target and [None, target, None]} for at, target in enumerate(targets)]}


@pytest.mark.parametrize(
    ("old", "changes", "new"),
    [
        (build("81:1", "82:2", p1_rate="5"), set_targets("2", "1"), build("81:2", "82:1", p2_rate="5")),
        (build("81:1", "82:1", p1_rate="5"), set_targets("2"), build("81:2", "82:1", p1_rate="5", p2_rate="5")),
        (build("81:1", "82:2", p1_rate="5"), set_targets(None), build("82:2")),
        (
            build(SITE, "53:1/udp", p1_host="a.test", p1_tls="auto"),
            {"reach": "site", "host": "b.test, c.test"},
            build(SITE, "53:1/udp", p1_host="b.test,c.test", p1_tls="auto"),
        ),
        (
            build(f"{SITE},host=a.test,tls-secret=own"),
            {"reach": "site", "certificate": "tls=auto"},
            build(f"{SITE},host=a.test,tls=auto"),
        ),
        (
            build("published=443,target=2,http", "published=81,target=1,basic-auth=users"),
            {"reach": "site", "host": "a.test", "inside": "1"},
            build("published=443,target=2,http", f"{SITE},host=a.test,tls=auto"),
        ),
    ],
)
def test_edited_port_keeps_its_options(old: ServiceSpec, changes: dict[str, Any], new: ServiceSpec) -> None:
    assert apply(old, changes) == new


def test_port_edit_is_rejected_when_its_labels_would_change_another_port() -> None:
    with pytest.raises(InvalidArgument, match="belongs to another port"):
        apply(build("81:1", "82:2", p1_rate="5"), set_targets("2"))


@pytest.mark.parametrize("mode", [{"sizing": "auto", "canary": "5%:manual"}, {"life": "often", "zone": "Asia/Tokyo"}])
def test_equivalent_stack_file_gives_same_settings(mode: dict[str, str]) -> None:
    fields = {"name": "web", "image": "a", "Entry point": "sh -c", "command": "'echo $A'", "Memory limit": "123456789"}
    site = {"reach": "site", "host": "a.test"} if "sizing" in mode else {}
    spec = apply(None, {**fields, **site, **mode, "env": [{"cells": ["A", "no\n$B"]}]})
    (parsed,) = parse_stack_files([("f.yaml", format_stack_file(spec, {}))], "s", {}).services
    lost = [each["field"] for each in diff_service_specs(spec, parsed) if each["before"]]
    assert lost == ["Name"]
