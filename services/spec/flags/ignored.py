"""Finds the flags of ``service create`` and ``service update`` that have no effect on the service.

Most checks apply each flag on its own and compare specs, so they also cover flags that are added later:

- A removal flag that doesn't change the old spec has nothing to remove.
- Any other flag that would still change the resulting spec was overridden.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from typing import Any, Final

from swarmbus.kit.model import parsing
from swarmbus.kit.model.specs import Replicated, ServiceSpec, is_job
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.syntax.flatten import to_json_value
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.flags.checking_parser import find_unset_variables, format_missing_removal
from swarmbus.spec.flags.service import apply_flags_unchecked
from swarmbus.spec.flags.swarm import ObjectIdsByName

_NOT_REAPPLIED: Final = frozenset({"env_file", "replicas"})
"""Flags that are meant to be overridden: by ``--env``, and by ``--max-concurrent``."""
_COMMAND_OPTIONS: Final = frozenset({"service", "socket", "rollback", "detach", "quiet", "timeout", "stable", "json"})
"""The arguments that control the command, and not the spec."""
_SINGLE_FIELDS: Final = frozenset(
    {"type", "source", "src", "target", "dst", "destination", "published", "protocol", "mode", "name", "uid", "gid"}
)
"""The fields of a comma-separated value that take one value."""
_STRUCTURED_FLAGS: Final = ("mount_add", "publish_add", "secret_add", "config_add", "network_add")

_INACTIVE_SETTINGS: Final[tuple[tuple[tuple[str, ...], Callable[[ServiceSpec], bool], str], ...]] = (
    (
        ("--restart-delay", "--restart-max-attempts", "--restart-window", "--restart-backoff", "--restart-jitter"),
        lambda spec: spec.task.restart.condition is RestartCondition.NONE,
        "with --restart-condition none",
    ),
    (("--restart-window",), lambda spec: not spec.task.restart.max_attempts, "without --restart-max-attempts"),
    (("--restart-delay-max",), lambda spec: spec.task.restart.backoff_factor == 1, "without --restart-backoff"),
    (
        ("--update-", "--rollback-"),
        is_job,
        "on a job, which has no rolling updates",
    ),
    (
        ("--rebalance",),
        lambda spec: spec.rebalance and not isinstance(spec.mode, Replicated),
        "unless --mode is replicated",
    ),
    (
        ("--health-",),
        lambda spec: (
            (check := spec.task.container.health_check) is not None
            and (check.test == ("NONE",) or (not check.test and spec.task.driver == "process"))
        ),
        "without --health-cmd, --health-tcp, or --health-http",
    ),
    (("--resolve-image",), lambda spec: spec.task.driver != "docker", "unless the driver is docker"),
    (
        ("--with-registry-auth",),
        lambda spec: not spec.task.container.registry_auth,
        "without credentials for the image's registry: run `docker login`",
    ),
)
"""Flags whose settings are stored but unused, with the condition and its description. A final dash marks a prefix."""


def find_ignored_flags(
    old: ServiceSpec | None, new: ServiceSpec, flags: argparse.Namespace, known: ObjectIdsByName
) -> list[str]:
    """Return the warnings for flags that turned the spec ``old``, or None for a new service, into ``new``."""
    warnings = [*find_unset_variables(flags.env_add), *_find_inactive_settings(new, flags)]
    warnings += _find_repeated_fields(flags)
    for label, name, value, alone in _isolate_flags(flags):
        if not name.endswith("-rm"):
            if _has_effect(new, alone, known):
                warnings.append(f"{label} is overridden by another argument")
        elif old is not None and not _has_effect(old, alone, known):
            warnings.append(format_missing_removal(name, value))
    if old is not None:
        warnings += _find_mismatched_port_removals(old, flags)
    return list(dict.fromkeys(warnings))


def find_flags_ignored_by_rollback(flags: argparse.Namespace) -> list[str]:
    given = (each.name for dest, each in flags.given.items() if dest not in _COMMAND_OPTIONS)
    return [f"{name} has no effect with --rollback" for name in given]


def _isolate_flags(flags: argparse.Namespace) -> Iterator[tuple[str, str, str, argparse.Namespace]]:
    """Yield each typed value: its description, its flag, the value, and the flags of a command with only that value."""
    blank = {**vars(flags), **{dest: each.default for dest, each in flags.given.items()}, "words": [], "dashed": None}
    if flags.words or flags.dashed:
        command = {"words": flags.words, "dashed": flags.dashed, "image": flags.image}
        yield "the command", "", "", argparse.Namespace(**blank | command)
    for dest, given in flags.given.items():
        value = getattr(flags, dest)
        if dest in _NOT_REAPPLIED:
            continue
        if not isinstance(value, list):
            yield given.name, given.name, "", argparse.Namespace(**blank | {dest: value})
            continue
        # Skip a seccomp profile, because reading its file again could block.
        for each in (each for each in value if not each.startswith("seccomp")):
            label = f"{given.name} {each.partition('=')[0]}" if "," not in each else given.name
            yield label, given.name, each, argparse.Namespace(**blank | {dest: [each]})


def _has_effect(spec: ServiceSpec, flags: argparse.Namespace, known: ObjectIdsByName) -> bool:
    changed = apply_flags_unchecked(ErrorCollector(), spec, flags, known)
    return changed != spec and _sort_lists(to_json_value(changed)) != _sort_lists(to_json_value(spec))


def _sort_lists(value: Any) -> Any:
    """Sort the lists in a JSON value, because adding an existing item can move it to the end."""
    if isinstance(value, dict):
        return {key: _sort_lists(each) for key, each in value.items()}
    return sorted(map(_sort_lists, value), key=repr) if isinstance(value, list) else value


def _find_inactive_settings(spec: ServiceSpec, flags: argparse.Namespace) -> Iterator[str]:
    for given in flags.given.values():
        for names, is_inactive, reason in _INACTIVE_SETTINGS:
            matches = any(given.name.startswith(each) if each.endswith("-") else given.name == each for each in names)
            if matches and is_inactive(spec):
                yield f"{given.name} has no effect {reason}"
                break


def _find_repeated_fields(flags: argparse.Namespace) -> Iterator[str]:
    for given in (flags.given[dest] for dest in _STRUCTURED_FLAGS if dest in flags.given):
        for value in given.values:
            keys = [part.partition("=")[0] for part in dict.fromkeys(value.split(","))]
            for key in (key for key in keys if key in _SINGLE_FIELDS and keys.count(key) > 1):
                yield f"{given.name} sets {key!r} more than once, so only the last value is used"


def _find_mismatched_port_removals(old: ServiceSpec, flags: argparse.Namespace) -> Iterator[str]:
    for removed in ErrorCollector().parse_each(parsing.port, flags.publish_rm, "--publish-rm"):
        if not removed.published_port:
            continue
        for port in old.endpoint.ports:
            is_removed = (port.target_port, port.protocol) == (removed.target_port, removed.protocol)
            if is_removed and port.published_port not in {0, removed.published_port}:
                yield f"--publish-rm matches only the target port, so it removes {port.published_port}:{port.target_port}"
