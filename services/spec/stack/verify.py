"""Parses and renders a service's ``x-verify`` key, which sets how a release verifies the service."""

from __future__ import annotations

from swarmbus.kit.model.releases import verify_settings
from swarmbus.kit.model.releases.verify_settings import VERIFY_LABEL_PREFIX, VerifySettings, format_verify_settings
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.spec.stack.scalars import parse_field
from swarmbus.spec.stack.yaml_nodes import YamlElement, dump_inline_yaml

VERIFY_KEYS = ("path", "timeout", "stable")


def read_verify_labels(element: YamlElement | None) -> dict[str, str]:
    """Return the service labels for ``x-verify``: a mapping, or only its path. Errors are collected."""
    if element is None or element.is_null:
        return {}
    if element.is_list:
        element.add_error("must be a path, none, or a mapping", hint="for example, {path: /healthz, timeout: 5m}")
        return {}
    fields = element.as_mapping(VERIFY_KEYS) if element.is_mapping else {"path": element}
    settings = VerifySettings(
        path=parse_field(fields, "path", verify_settings.parse_verify_path, None),
        timeout_s=parse_field(fields, "timeout", verify_settings.parse_verify_timeout_s, None),
        stable_s=parse_field(fields, "stable", verify_settings.parse_verify_stable_s, None),
    )
    return {VERIFY_LABEL_PREFIX + key: value for key, value in format_verify_settings(settings).items()}


def render_verify_key(spec: ServiceSpec) -> str:
    """Return the value of a service's ``x-verify`` as YAML, or an empty string if it has no settings."""
    values = format_verify_settings(verify_settings.get_verify_settings(spec))
    return dump_inline_yaml(values).replace("$", "$$") if values else ""
