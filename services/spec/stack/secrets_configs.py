"""Parses a stack file's secrets and configs and their use by services, and builds their specs.

Services refer to them by full name until ``resolve_secret_and_config_ids`` fills in the IDs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.security.secret_fingerprints import (
    compute_fingerprint,
    with_fingerprint,
)
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    DriverConfig,
    FileTarget,
    SecretReference,
    SecretSpec,
)
from swarmbus.kit.model.validation.validate import validate_config_spec, validate_secret_spec
from swarmbus.kit.model.value import Value
from swarmbus.spec.stack.scalars import get_text_or_empty, parse_file_mode, parse_name_and_external, read_labels
from swarmbus.spec.stack.yaml_nodes import YamlElement

TOP_KEYS = ("name", "file", "environment", "content", "external", "labels", "template_driver")
DRIVER_KEYS = ("driver", "driver_opts")
"""Additional keys for secrets."""
USE_KEYS = ("source", "target", "uid", "gid", "mode")
GOLANG = "golang"


class StackSecretOrConfig(Value):
    """A secret or config that is defined in a stack file."""

    noun: str
    """The object type: ``secret`` or ``config``."""
    name: str
    """The object's name in the cluster."""
    data: bytes | None = None
    """The object's content, or None for an external object."""
    labels: dict[str, str] = {}
    templating: str = ""
    driver: DriverConfig = DriverConfig()
    """The secret driver that supplies the value on each node, as an alternative to ``data``."""


def parse_secrets_or_configs(
    noun: str, element: YamlElement | None, stack: str, label: str
) -> dict[str, StackSecretOrConfig]:
    """Return the secrets or configs by the names that the file's services use."""
    if element is None:
        return {}
    return {key: _parse_secret_or_config(noun, key, value, stack, label) for key, value in element.as_mapping().items()}


def _parse_secret_or_config(noun: str, key: str, element: YamlElement, stack: str, label: str) -> StackSecretOrConfig:
    fields = element.as_mapping((*TOP_KEYS, *DRIVER_KEYS) if noun == "secret" else TOP_KEYS)
    name, external = parse_name_and_external(key, element, fields, stack)
    if external:
        return StackSecretOrConfig(noun=noun, name=name)
    driver = _parse_secret_driver(fields)
    sources = [source for source in ("file", "environment", "content") if source in fields]
    if driver.name and sources:
        fields[sources[0]].add_error("can't be combined with driver", hint="remove one of them")
    elif not driver.name and len(sources) != 1:
        element.add_error("must have exactly one of file, environment, or content", hint="or set external: true")
    before = len(element.stack.reading.problems)
    data = _load_content(noun, fields, sources[0]) if sources and not driver.name else b""
    labels = {**read_labels(fields.get("labels")), label: stack}
    templating = get_text_or_empty(fields.get("template_driver"))
    if templating not in {"", GOLANG}:
        fields["template_driver"].add_error("is not a valid value", templating, f"use {GOLANG}")
    payload = StackSecretOrConfig(noun=noun, name=name, data=data, labels=labels, templating=templating, driver=driver)
    if (sources or driver.name) and len(element.stack.reading.problems) == before:
        for problem in validate_secret_or_config(payload):
            element.add_error(f"{problem.path} {problem.reason}", problem.value, problem.hint)
    return payload


def validate_secret_or_config(payload: StackSecretOrConfig) -> tuple[Problem, ...]:
    """Return the validation errors that the cluster would report when creating a secret or config."""
    if payload.noun == "config":
        return validate_config_spec(build_config_spec(payload))
    annotations = Annotations(name=payload.name, labels=payload.labels)
    return validate_secret_spec(SecretSpec(annotations=annotations, data=payload.data or b"", driver=payload.driver))


def _parse_secret_driver(fields: Mapping[str, YamlElement]) -> DriverConfig:
    name = get_text_or_empty(fields.get("driver"))
    options = fields["driver_opts"].as_mapping() if "driver_opts" in fields else {}
    if options and not name:
        fields["driver_opts"].add_error("require a driver", hint="add driver:")
    return DriverConfig(name=name, options={key: value.as_text() for key, value in options.items()})


def _load_content(noun: str, fields: Mapping[str, YamlElement], source: str) -> bytes:
    element = fields[source]
    given = element.as_text()
    if source == "content":
        return given.encode()
    if source == "environment":
        if given not in element.environment:
            element.add_error("the variable is not set", given)
        return element.environment.get(given, "").encode()
    path = element.resolve_path(given, "put the data in content:, or create the object first and set external: true")
    if path is not None and noun == "secret":
        element.stack.secret_files.add(path)
    try:
        return b"" if path is None else element.stack.reader.read_bytes(path)
    except OSError as error:
        element.add_error(f"cannot be read: {error.strerror}", given)
        return b""


def parse_secret_references(
    element: YamlElement | None, known: Mapping[str, StackSecretOrConfig]
) -> tuple[SecretReference, ...]:
    """Parse a service's secrets. Each ID is the secret's name until ``resolve_secret_and_config_ids`` runs."""
    return tuple(
        SecretReference(secret_id=SecretId(used.name), secret_name=used.name, target=target)
        for used, target in _parse_service_references(element, known, lambda source: source)
    )


def parse_config_references(
    element: YamlElement | None, known: Mapping[str, StackSecretOrConfig], driver: str
) -> tuple[ConfigReference, ...]:
    """Parse a service's configs. Each ID is the config's name until ``resolve_secret_and_config_ids`` runs.

    As in Compose, a container's configs are under ``/`` by default. A native process has a separate config directory.
    """
    root = "" if driver == "process" else "/"
    return tuple(
        ConfigReference(config_id=ConfigId(used.name), config_name=used.name, target=target)
        for used, target in _parse_service_references(element, known, lambda source: f"{root}{source}")
    )


def _parse_service_references(
    element: YamlElement | None, known: Mapping[str, StackSecretOrConfig], default_target: Callable[[str], str]
) -> Iterable[tuple[StackSecretOrConfig, FileTarget]]:
    if element is None:
        return
    for item in element.items():
        fields = item.as_mapping(USE_KEYS) if item.is_mapping else {"source": item}
        source = get_text_or_empty(fields.get("source"))
        if source not in known:
            item.add_error("is not in the file", source, "define it at the top level")
            continue
        target = FileTarget(
            name=get_text_or_empty(fields.get("target")) or default_target(source),
            uid=get_text_or_empty(fields.get("uid")) or "0",
            gid=get_text_or_empty(fields.get("gid")) or "0",
            mode=parse_file_mode(fields.get("mode"), 0o444),
        )
        yield known[source], target


def build_secret_spec(payload: StackSecretOrConfig, salt: bytes) -> SecretSpec:
    assert payload.data is not None, "external secrets aren't created"
    annotations = Annotations(name=payload.name, labels=payload.labels)
    spec = SecretSpec(annotations=annotations, data=payload.data, templating=payload.templating, driver=payload.driver)
    return spec if payload.driver.name else with_fingerprint(spec, compute_fingerprint(payload.data, salt))


def build_config_spec(payload: StackSecretOrConfig) -> ConfigSpec:
    assert payload.data is not None, "external configs aren't created"
    annotations = Annotations(name=payload.name, labels=payload.labels)
    return ConfigSpec(annotations=annotations, data=payload.data, templating=payload.templating)
