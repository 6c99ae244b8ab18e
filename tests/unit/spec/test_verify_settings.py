"""Tests the ``x-verify`` key: its forms, its labels, and what changing it does."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.reserved_labels import service_label_denial
from swarmbus.features.applications.detection.procfile import render_stack_file
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.releases.verify_settings import VerifySettings, get_verify_settings, is_only_verify_change
from swarmbus.kit.model.specs import Annotations, ServiceSpec
from swarmbus.spec.stack.file import parse_stack_files, render_merged_stack_file

FORMS = {
    "": VerifySettings(),
    "none": VerifySettings(path=""),
    "/healthz?full=$$1": VerifySettings(path="/healthz?full=$1"),
    "{path: none, stable: 0}": VerifySettings(path="", stable_s=0),
    "{timeout: 90}": VerifySettings(timeout_s=90),
    "{path: /healthz, timeout: 5m, stable: 1500ms}": VerifySettings(path="/healthz", timeout_s=300, stable_s=1.5),
}


def write_file(value: str) -> tuple[str, str]:
    return "stack.yaml", f"services:\n  web:\n    image: app\n    x-verify: {value}\n"


def parse_web(*files: tuple[str, str]) -> ServiceSpec:
    return parse_stack_files(files, "shop", {}).services[0]


@pytest.mark.parametrize(("value", "settings"), FORMS.items())
def test_verify_key_is_stored_and_survives_config_and_print(value: str, settings: VerifySettings) -> None:
    spec = parse_web(write_file(value))
    assert get_verify_settings(spec) == settings
    assert parse_web(("config", render_merged_stack_file([write_file(value)], {}))) == spec
    printed = render_stack_file("shop", ["web"], {}, 8000, {"web": spec}).replace("build: .", "image: app")
    assert get_verify_settings(parse_web(("printed", printed))) == settings


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("healthz", "x-verify: must start with / or be none"),
        ("false", "must start with / or be none"),
        ("[/healthz]", "must be a path, none, or a mapping"),
        ('"/a\\r\\nHost: b"', "only visible ASCII"),
        ("/" + "a" * 1024, "longer than 1024"),
        ("{timeout: soon}", "x-verify.timeout: is not a duration"),
        ("{timeout: 0}", "must be from 1s to 24h"),
        ("{stable: 25h}", "must be from 0s to 24h"),
        ("{timout: 5m}", "unknown key"),
        ("\n    deploy: {x-verify: none}", "has no effect here"),
    ],
)
def test_invalid_verify_key_is_rejected(value: str, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        parse_web(write_file(value))


def test_short_and_long_verify_forms_are_merged() -> None:
    short, long = write_file("/healthz"), write_file("{timeout: 5m}")
    for files in (short, long), (long, short):
        assert get_verify_settings(parse_web(*files)) == VerifySettings(path="/healthz", timeout_s=300)


def test_malformed_verify_labels_are_ignored() -> None:
    labels = {"swarmbus.verify.path": "/a b", "swarmbus.verify.timeout": "nan", "swarmbus.verify.stable": "30s"}
    assert get_verify_settings(ServiceSpec(annotations=Annotations(labels=labels))) == VerifySettings(stable_s=30)


def test_operator_can_set_and_remove_verify_labels() -> None:
    plain, checked = parse_web(write_file("")), parse_web(write_file("{path: /healthz, timeout: 5m, stable: 30s}"))
    assert not service_label_denial(checked, plain)
    assert not service_label_denial(plain, checked)


def test_verify_change_is_distinguished_from_other_changes() -> None:
    plain, checked = parse_web(write_file("")), parse_web(write_file("none"))
    assert is_only_verify_change(plain, checked)
    assert not is_only_verify_change(checked, checked)
    assert not is_only_verify_change(plain, replace(checked, task=replace(checked.task, force_update=1)))
    assert not is_only_verify_change(plain, parse_web(write_file("none\n    deploy: {labels: {a: b}}")))
