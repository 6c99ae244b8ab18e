"""Limits the length of every list and mapping in a spec. A new field gets the default limit automatically.

Invariant: the cost of this check is linear in the size of the spec, so it can run before any other validation.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Final, NamedTuple

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.networking.ingress import LABELS, effective_port, list_hostnames
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.value import Value

ITEMS_MAX: Final = 1000
LONG_LISTS: Final = dict.fromkeys(("ports", "env", "command", "args", "labels"), 5000)
STRICT_LISTS: Final[Mapping[str, int]] = {
    **dict.fromkeys(("constraints", "affinity", "anti_affinity", "generic", "nodes", "allow", "trusted_proxies"), 1000),
    **dict.fromkeys(("request_headers", "response_headers", "forward_auth_headers", "no_wake"), 32),
    **dict.fromkeys(("targets", "metrics", "ipam"), 16),
    "mounts": 100,
    "preferences": 50,
    "canary": 20,
}
"""The limits, by field name, that also apply to stored specs, because the scheduler and gateways rely on them."""
NESTED_ITEMS_MAX: Final = 20_000
"""The limit for one field across all items of a list, such as the hosts of all ports."""
COMBINATIONS_MAX: Final = 100_000
LABEL_CHARACTERS: Final = 10
"""The number of characters in a port label's value that cost as much to apply as one more label."""
FREE_KEY_LENGTH: Final = 200
REFERRING_PORTS_MAX: Final = 100
_CONTAINERS: Final = (tuple, list, dict, Value)


class _Count(NamedTuple):
    path: str
    noun: str
    found: int
    limit: int
    is_strict: bool = False


def list_limit_problems(spec: Value, before: Value | None = None) -> tuple[Problem, ...]:
    """Return a problem for the first list that exceeds its limit, unless it was as long in the stored spec ``before``."""
    stored: dict[tuple[str, str], int] = {}
    previous = iter(()) if before is None else _count_items(before)
    for path, noun, found, limit, is_strict in _count_items(spec):
        if found <= limit or (before is spec and not is_strict):
            continue
        if not is_strict:
            for each in previous:
                stored[each.path, each.noun] = max(each.found, stored.get((each.path, each.noun), 0))
        if is_strict or found > stored.get((path, noun), 0):
            hint = "remove some of them; see docs/reference/limits.md"
            return (Problem(path=path, reason=f"must have at most {limit} {noun}", value=str(found), hint=hint),)
    return ()


def _count_items(spec: Value) -> Iterator[_Count]:
    """Yield a spec's counts. Each one is cheap to compute if the earlier ones are within their limits."""
    yield from _count_fields("", [spec])
    if not isinstance(spec, ServiceSpec) or not spec.endpoint.ports:
        return
    path, labels = "endpoint.ports", spec.annotations.labels
    lengths = (len(key[FREE_KEY_LENGTH:]) + len(value) for key, value in labels.items() if key.startswith(LABELS))
    work = len(labels) + sum(lengths) // LABEL_CHARACTERS
    if work:
        yield _Count(
            path, "ports with these labels", len(spec.endpoint.ports), COMBINATIONS_MAX // work, is_strict=True
        )
    options = [effective_port(port, labels).ingress for port in spec.endpoint.ports]
    yield from _count_fields(f"{path}[*].ingress.", options)
    certificates = sum(bool(each.tls_secret) for each in options)
    yield _Count(path, "ports with a certificate", certificates, REFERRING_PORTS_MAX, is_strict=True)
    policies = (each.http for each in options if each.http)
    referring = sum(bool(each.basic_auth_secret or each.forward_auth or each.error_page_config) for each in policies)
    yield _Count(path, "ports with a login or an error page", referring, REFERRING_PORTS_MAX)
    routes = sum(len(list_hostnames(each)) * len(each.http.paths) for each in options if each.http)
    yield _Count(path, "combinations of port, host, and path", routes, COMBINATIONS_MAX)


def _count_fields(prefix: str, values: Sequence[object]) -> Iterator[_Count]:
    """Yield the counts of all lists in and below some records of one type."""
    records = [each for each in values if isinstance(each, Value)]
    if not records:
        return
    for field in records[0].__struct_fields__:
        found = [value for each in records if isinstance(value := getattr(each, field), _CONTAINERS) and value != ()]
        if not found:
            continue
        path = prefix + field
        if lists := [each for each in found if not isinstance(each, Value) and each]:
            limit = STRICT_LISTS.get(field) or LONG_LISTS.get(field, ITEMS_MAX)
            yield _Count(path, "values", max(map(len, lists)), limit, field in STRICT_LISTS)
            yield _Count(path, "values in total", sum(map(len, lists)), NESTED_ITEMS_MAX)
            yield from _count_fields(f"{path}[*].", list(chain.from_iterable(lists)))
        else:
            yield from _count_fields(f"{path}.", found)
