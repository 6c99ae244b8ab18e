"""Keys that read and write typed values in a node's description or a service's spec. Any package can declare one.

Values are encoded in fields that every release stores, so managers preserve those whose keys they don't have.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.objects import Node, NodeDescription
from swarmbus.kit.model.spec_edits import replace_labels, without_keys
from swarmbus.kit.model.specs import ServiceSpec

RESERVED_LABEL_PREFIX: Final = "swarmbus."
REPORT_PREFIX: Final = "Report/"


class MalformedValue(ValueError):
    """A stored value doesn't have its key's type."""


def _decode_json[ValueT](decoder: msgspec.json.Decoder[ValueT], text: str) -> ValueT:
    try:
        return decoder.decode(text)
    except (msgspec.DecodeError, RecursionError) as error:
        raise MalformedValue(str(error)) from None


class ServiceKey[ValueT]:
    """A value of a service. Changing it doesn't restart tasks.

    Only admins can write the value, unless a feature's ``reserved_labels`` lets operators write ``label``.
    """

    def __init__(self, label: str, decoder: msgspec.json.Decoder[ValueT], *, sorts_dicts: bool = True) -> None:
        assert label.startswith(RESERVED_LABEL_PREFIX), "any operator can write a label outside the reserved prefix"
        self.label = label
        self._decoder = decoder
        self._encoder = msgspec.json.Encoder(order="deterministic" if sorts_dicts else None)

    def is_set(self, spec: ServiceSpec) -> bool:
        """Return whether a service has the value, even if it is malformed."""
        return self.label in spec.annotations.labels

    def parse(self, spec: ServiceSpec) -> ValueT | None:
        """Return the value, or None if it isn't set. Raises MalformedValue."""
        text = spec.annotations.labels.get(self.label)
        return None if text is None else _decode_json(self._decoder, text)

    def read(self, spec: ServiceSpec) -> ValueT | None:
        """Return the value, or None if it is missing or malformed."""
        return self.decode(spec.annotations.labels)

    def write(self, spec: ServiceSpec, value: ValueT | None) -> ServiceSpec:
        """Return the spec with this value. None removes it."""
        others = without_keys(spec.annotations.labels, self.label)
        return replace_labels(spec, others | self.encode(value))

    def encode(self, value: ValueT | None) -> dict[str, str]:
        """Return the labels that give a new service this value."""
        return {} if value is None else {self.label: self._encoder.encode(value).decode()}

    def decode(self, labels: Mapping[str, str]) -> ValueT | None:
        if self.label in labels:
            with suppress(MalformedValue):
                return _decode_json(self._decoder, labels[self.label])
        return None


class ReportForm[ValueT](NamedTuple):
    """The encoding of a report as entries of ``EngineDescription.plugins``."""

    prefixes: tuple[str, ...]
    format: Callable[[ValueT], Iterable[str]]
    parse: Callable[[tuple[str, ...]], ValueT]
    """Receives the entries that have one of the prefixes. It must ignore malformed ones."""


class ReportKey[ValueT]:
    """A value that a node reports about itself. Only that node's agent can write it."""

    def __init__(self, form: ReportForm[ValueT]) -> None:
        self._form = form
        self._parse = lru_cache(maxsize=1024)(form.parse)

    def read(self, node: Node) -> ValueT:
        """Return the value, which is shared and must not be modified."""
        return self.decode(node.description.engine.plugins)

    def add(self, description: NodeDescription, value: ValueT) -> NodeDescription:
        """Add the value to a new description. If that exceeds its size limit, the leader drops the last values first."""
        engine = description.engine
        return replace(description, engine=replace(engine, plugins=(*engine.plugins, *self.encode(value))))

    def encode(self, value: ValueT) -> tuple[str, ...]:
        return tuple(self._form.format(value))

    def decode(self, entries: Iterable[str]) -> ValueT:
        prefixes = self._form.prefixes
        return self._parse(tuple(each for each in entries if each.startswith(prefixes)))


def declare_report[ValueT](name: str, value_type: type[ValueT], default: ValueT) -> ReportKey[ValueT]:
    """Return the key of a report. A missing, malformed, or truncated value is read as ``default``.

    The leader truncates a value of about 4,000 characters of JSON, and shorter ones in an oversized description. Each
    change is a write to the store, so round a figure that changes often, or send it in ``Heartbeat`` instead.
    """
    prefix, decoder = f"{REPORT_PREFIX}{name}/", msgspec.json.Decoder(value_type)

    def format_value(value: ValueT) -> tuple[str, ...]:
        return () if value == default else (prefix + msgspec.json.encode(value, order="deterministic").decode(),)

    def parse_value(entries: tuple[str, ...]) -> ValueT:
        try:
            return _decode_json(decoder, entries[-1].removeprefix(prefix)) if entries else default
        except MalformedValue:
            return default

    return ReportKey(ReportForm((prefix,), format_value, parse_value))
