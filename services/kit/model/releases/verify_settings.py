"""A service's own settings for the verification of a release: the ``x-verify`` key of a stack file. Does no I/O.

The settings are stored as service labels, so they never change a task. Any client can write a label, so a malformed
value counts as unset.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import DEPLOYED_LABEL
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.syntax.value_parsing import format_duration, parse_duration_s, reject_value
from swarmbus.kit.model.value import Value

VERIFY_LABEL_PREFIX: Final = "swarmbus.verify."
NO_CHECK: Final = "none"
_PATH_CHARACTERS_MAX: Final = 1024
_DURATION_S_MAX: Final = 86400.0
DEFAULT_PATH: Final = "default"


class VerifySettings(Value):
    """The settings of one service. None selects the deployment's default."""

    path: str | None = None
    """The path to request. An empty string turns off both the request and the connection check."""
    timeout_s: float | None = None
    """The time that the service has to pass its checks."""
    stable_s: float | None = None
    """How long tasks must run without crashing."""


def get_verify_settings(spec: ServiceSpec) -> VerifySettings:
    """Return the settings in a service's labels, ignoring malformed values."""

    def read_label[ValueT](key: str, parse: Callable[[str, str], ValueT]) -> ValueT | None:
        text = spec.annotations.labels.get(VERIFY_LABEL_PREFIX + key)
        try:
            return None if text is None else parse(text, key)
        except InvalidArgument:
            return None

    return VerifySettings(
        path=read_label("path", parse_verify_path),
        timeout_s=read_label("timeout", parse_verify_timeout_s),
        stable_s=read_label("stable", parse_verify_stable_s),
    )


def find_unverifiable_paths(specs: Iterable[ServiceSpec]) -> Iterator[Problem]:
    """Yield a problem for each service whose release would succeed without the request that its settings ask for."""
    for spec in specs:
        if get_verify_settings(spec).path and not any(port.protocol is Protocol.TCP for port in spec.endpoint.ports):
            yield Problem(
                path=f"{spec.annotations.name}: x-verify",
                reason="has a path, but the service publishes no TCP port to request it from",
                hint="publish a port, or replace the path with a healthcheck",
            )


def format_verify_settings(settings: VerifySettings) -> dict[str, str]:
    """Return the settings that are set, by their keys in ``x-verify``. A label's name is the prefix and the key."""
    path = {} if settings.path is None else {"path": settings.path or NO_CHECK}
    durations = {"timeout": settings.timeout_s, "stable": settings.stable_s}
    return path | {key: format_duration(value) for key, value in durations.items() if value is not None}


def is_only_verify_change(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether two specs have different settings, and otherwise differ only in the deployment's fingerprint."""

    def select_other_labels(labels: Mapping[str, str]) -> dict[str, str]:
        return {key: labels[key] for key in labels if key != DEPLOYED_LABEL and not key.startswith(VERIFY_LABEL_PREFIX)}

    before, after = old.annotations.labels, new.annotations.labels
    return (
        {**before, DEPLOYED_LABEL: ""} != {**after, DEPLOYED_LABEL: ""}
        and select_other_labels(before) == select_other_labels(after)
        and replace(old, annotations=new.annotations) == new
    )


def parse_verify_path(text: str, where: str) -> str:
    """Parse a path, or ``none`` as an empty string. Raises InvalidArgument."""
    if text == NO_CHECK:
        return ""
    if not text.startswith("/"):
        hint = f"use a path such as /healthz, or {NO_CHECK} to skip the check"
        reject_value(where, f"must start with / or be {NO_CHECK}", text, hint)
    if not re.fullmatch(r"[!-~]+", text):
        hint = "percent-encode other characters, such as %20 for a space"
        reject_value(where, "must contain only visible ASCII characters", text, hint)
    if len(text) > _PATH_CHARACTERS_MAX:
        reject_value(where, f"is longer than {_PATH_CHARACTERS_MAX} characters", text)
    return text


def parse_verify_timeout_s(text: str, where: str) -> float:
    return _parse_limited_duration_s(text, where, 1.0)


def parse_verify_stable_s(text: str, where: str) -> float:
    return _parse_limited_duration_s(text, where, 0.0)


def _parse_limited_duration_s(text: str, where: str, minimum_s: float) -> float:
    seconds = parse_duration_s(text, where)
    if not minimum_s <= seconds <= _DURATION_S_MAX:
        reject_value(where, f"must be from {format_duration(minimum_s)} to {format_duration(_DURATION_S_MAX)}", text)
    return round(seconds, 3)


def parse_check_path(text: str | None, option: str) -> str:
    """Return the value for ``DeployOptions.check_path``. Raises InvalidArgument."""
    if text is None or text == "none":
        return ""
    if text != DEFAULT_PATH and not text.startswith("/"):
        raise InvalidArgument.at(option, "must start with /", text or "nothing", "use none to skip the request")
    return text
